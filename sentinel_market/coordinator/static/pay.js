// The state of workers' pay, and the verdict on a job that follows from it.

import { capitalize, formatCount, plural } from "./format.js";
import { card, notice, strong, table, twoLines } from "./components.js";

const STATES = {
  held: "It awaits the audit of its pay period.",
  released: "It belongs to the worker.",
  frozen: "Its pay period failed.",
  burnt: "An update did not arrive, as after a crash, or could not be confirmed.",
  returned: "A slash or the network's owner gave it back to the submitter.",
};
const HINT =
  "A worker's pay is held until its pay period has passed. By default, the verifier replays every update of the " +
  "period. In a job with sampled audits, it replays a random one.";
const TONES = { success: "good", settling: "warn", tainted: "warn", unfinished: "warn" };

export const payCard = (title, pay) =>
  card(
    title,
    { hint: HINT },
    table(Object.keys(STATES), {
      key: (state) => state,
      columns: [
        { title: "State", cell: (state) => twoLines(strong(capitalize(state)), STATES[state]) },
        { title: "Steps", isNumber: true, cell: (state) => formatCount(pay[state].steps) },
        { title: "Amount", isNumber: true, cell: (state) => strong(pay[state].amount) },
      ],
    }),
  );

function verdictNotice({ verdict: { state }, outcome, summary }) {
  return state !== "running" && summary.recorded_steps > 0 && notice(TONES[state] ?? "bad", outcome);
}

/** Return a job's verdict, and the warnings about its model, its deadline, late pay and unruled reports. */
export function payNotices(job) {
  const unruled = `No judge has ruled on ${plural(job.unruled_reports, "report")} yet. A slash needs a ruling.`;
  return [
    verdictNotice(job),
    job.doubts.map((doubt) => notice("warn", doubt)),
    notice("warn", job.deadline_warning),
    notice("warn", job.late_pay),
    job.unruled_reports > 0 && notice("warn", unruled),
  ];
}
