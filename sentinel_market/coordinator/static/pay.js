// The state of workers' pay, and the verdict on a job that follows from it.

import { capitalize, formatCount, plural } from "./format.js";
import { card, notice, strong, table, twoLines } from "./components.js";

const STATES = {
  held: "It awaits the audit of its pay period.",
  released: "It belongs to the worker.",
  frozen: "Its pay period failed.",
  burnt: "Its update was missing, or another stage of its pipeline was false.",
  returned: "A slash or the network's owner gave it back to the submitter.",
};
const FAILURES = ["untrained", "damaged", "unfinished", "unreleased"];

export const payCard = (title, pay) =>
  card(
    title,
    { hint: "A worker's pay is held until a random update of its pay period has passed its replay." },
    table(Object.keys(STATES), {
      key: (state) => state,
      columns: [
        { title: "State", cell: (state) => twoLines(strong(capitalize(state)), STATES[state]) },
        { title: "Steps", isNumber: true, cell: (state) => formatCount(pay[state].steps) },
        { title: "Amount", isNumber: true, cell: (state) => strong(pay[state].amount) },
      ],
    }),
  );

function verdictNotice({ verdict: { state, reason }, best_steps: bestSteps, summary }, subject) {
  if (state === "tainted") return notice("warn", `${subject} is finished but tainted.`); // Its doubts say why.
  if (state === "success") return notice("good", `${subject} is a success, because ${reason}.`);
  if (state === "settling") return notice("warn", `${subject} is settling, because ${reason}.`);
  if (!FAILURES.includes(state) || !summary.recorded_steps) return null;
  const best = bestSteps === null ? "" : ` Its best checkpoint is at its step ${formatCount(bestSteps)}.`;
  return notice(state === "unfinished" ? "warn" : "bad", `${subject} is no success, because ${reason}.${best}`);
}

/** Return a job's verdict, and the warnings about its model, its deadline, late pay and unruled reports. */
export function payNotices(job, subject = "The job") {
  const unruled = `No judge has ruled on ${plural(job.unruled_reports, "report")} yet. A slash needs a ruling.`;
  return [
    verdictNotice(job, subject),
    notice("warn", job.doubts.join(" ")),
    notice("warn", job.deadline_warning),
    notice("warn", job.late_pay),
    job.unruled_reports > 0 && notice("warn", unruled),
  ];
}
