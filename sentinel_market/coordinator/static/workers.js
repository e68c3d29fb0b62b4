// A job's workers by replica and stage, each with the steps and the outcome of its slot in the recent rounds.

import { element } from "./dom.js";
import { capitalize, formatCount, formatDuration, plural } from "./format.js";
import { accountLink, badge, card } from "./components.js";

const OUTCOMES = {
  merged: "Merged",
  audited: "Merged and audited",
  flagged: "Flagged and merged",
  left_out: "Recorded, but left out of the merge",
  missing: "Recorded, but its update was missing",
  late: "Its replica was late",
  voided: "Another stage was rejected",
  rejected: "Rejected",
  slashed: "Rejected and slashed",
};

/** Return a bar for each round, as high as the slot's steps. The text alternative has the steps and outcomes. */
function outcomeStrip(rounds, slot, mostSteps) {
  const mark = ({ steps, outcomes, recorded_steps: recordedSteps }) => {
    const count = recordedSteps[slot] ?? 0;
    const bar = element("span", {
      class: `outcome ${outcomes[slot] ?? ""}`,
      title: `Up to step ${formatCount(steps)}: ${plural(count, "step")}. ${OUTCOMES[outcomes[slot]] ?? "No work"}.`,
    });
    bar.style.height = `${(100 * count) / mostSteps}%`;
    return bar;
  };
  const counts = Object.keys(OUTCOMES).flatMap((name) => {
    const count = rounds.filter(({ outcomes }) => outcomes[slot] === name).length;
    return count ? `${count} ${name.replace("_", " ")}` : [];
  });
  const steps = rounds.map((round) => round.recorded_steps[slot] ?? 0).join(", ");
  const label = `${capitalize(counts.join(", ") || "no work")}. Steps by round: ${steps}`;
  return element("div", { class: "outcomes", role: "img", "aria-label": label }, rounds.map(mark));
}

/** Return a slot's computing and waiting time, or nothing before its worker's first update. */
function slotTime(times) {
  if (!times) return null;
  const [computing, waiting] = times.map((milliseconds) => formatDuration(milliseconds / 1000));
  return element(
    "div",
    { class: "slot-time", title: "Since the claim. The worker reports its computing time, and nobody checks it." },
    element("div", {}, `${computing} computing`),
    element("div", {}, `${waiting} waiting`),
  );
}

export function workersCard({ grid, slot_times: times, rounds, skip_reasons: skipReasons }) {
  const numStages = grid[0].length;
  const mostSteps = Math.max(1, ...rounds.flatMap((round) => Object.values(round.recorded_steps)));
  const cell = ({ slot, state, worker }) =>
    element(
      "div",
      { class: `slot ${state}`, title: `Slot ${slot}, stage ${slot % numStages}` },
      element(
        "div",
        { class: "slot-head" },
        worker ? accountLink(worker) : "No worker",
        state === "joining" && badge("catching up", "accent"),
        state === "waiting" && badge(state),
      ),
      rounds.length > 0 && outcomeStrip(rounds, slot, mostSteps),
      mostSteps > 1 && element("div", { class: "slot-head" }, plural(rounds.at(-1).recorded_steps[slot] ?? 0, "step")),
      worker && slotTime(times[slot]),
    );
  const row = (slots) => element("div", { class: "slots" }, slots.map(cell));
  // Each record numbers the replicas anew, so the rows keep the order of their first slots instead.
  const replicas = [...grid].sort(([a], [b]) => a.slot - b.slot);
  const hint = [
    `${plural(numStages, "pipeline stage")} × ${plural(grid.length, "replica")}.`,
    numStages > 1 && "Each row is a replica of the current round, with its stages in order.",
    rounds.length > 0 && `The bars show a slot's steps in the last ${plural(rounds.length, "round")}, by any worker.`,
    mostSteps > 1 && "The number is for the newest round.",
    skipReasons,
  ];
  const keys = Object.entries(OUTCOMES)
    .filter(([name]) => rounds.some(({ outcomes }) => Object.values(outcomes).includes(name)))
    .map(([name, text]) => element("span", {}, element("span", { class: `outcome ${name}` }), text));
  return card(
    "Workers",
    { hint: hint.filter(Boolean).join(" ") },
    element("div", { class: "replicas" }, numStages > 1 ? replicas.map(row) : row(replicas.flat())),
    keys.length > 0 && element("div", { class: "legend start" }, keys),
  );
}
