// The audits that verifiers owe and have proven: in one job, and in all recent jobs.

import { formatCount, plural } from "./format.js";
import { accountLink, badge, card, notice, table } from "./components.js";

const HINT = "An audit's proof is signed with a key that only the replay of the step yields.";

const countColumn = (title, field) => ({ title, isNumber: true, cell: (row) => formatCount(row[field]) });
const overdueCell = ({ overdue }) => (overdue ? badge(formatCount(overdue), "bad") : "0");

const auditsTable = (rows, ...moreColumns) =>
  table(rows, {
    key: (row) => row.verifier,
    whenEmpty: "No verifier is admitted.",
    columns: [
      { title: "Verifier", cell: (row) => accountLink(row.verifier) },
      countColumn("Owed", "owed"),
      countColumn("Proven", "proven"),
      { title: "Overdue", isNumber: true, cell: overdueCell },
      ...moreColumns,
    ],
  });

/** Return a warning for each of a job's verifiers whose proofs are overdue. */
export function overdueNotices({ tallies }) {
  const warn = ({ verifier, overdue }) =>
    notice("bad", [
      "Verifier ",
      accountLink(verifier),
      ` has ${plural(overdue, "overdue audit")}. Nothing proves that it has replayed those steps.`,
    ]);
  return tallies.filter((tally) => tally.overdue > 0).map(warn);
}

export const talliesCard = ({ tallies }) =>
  tallies.length > 0 &&
  card("Verifiers' audits", { hint: HINT }, auditsTable(tallies, countColumn("Not due yet", "pending")));

export function totalsCard({ audits }) {
  const rows = Object.entries(audits).map(([verifier, totals]) => ({ verifier, ...totals }));
  return card(
    "Verifiers' audits",
    { hint: `In the jobs that are running or have ended within a week. ${HINT}` },
    auditsTable(rows),
  );
}
