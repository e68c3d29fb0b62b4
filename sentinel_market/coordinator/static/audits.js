// The audits that verifiers owe and have proven: in one job, and in all recent jobs.

import { formatCount, plural } from "./format.js";
import { accountLink, badge, card, notice, table } from "./components.js";

const HINT = "An audit's proof is signed with a key that only the replay of the update yields.";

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

/** Return a warning if the proofs of a job's verifier are overdue. */
export const overdueNotice = ({ verifier, tally }) =>
  tally?.overdue > 0 &&
  notice("bad", [
    "Verifier ",
    accountLink(verifier),
    ` has ${plural(tally.overdue, "overdue audit")}. Nothing proves that it has replayed those steps.`,
  ]);

export const tallyCard = ({ verifier, tally }) =>
  tally &&
  card(
    "The verifier's audits",
    { hint: HINT },
    auditsTable([{ verifier, ...tally }], countColumn("Not due yet", "pending")),
  );

export function totalsCard({ audits }) {
  const rows = Object.entries(audits).map(([verifier, totals]) => ({ verifier, ...totals }));
  return card(
    "Verifiers' audits",
    { hint: `In the jobs that are running or have ended within a week. ${HINT}` },
    auditsTable(rows),
  );
}
