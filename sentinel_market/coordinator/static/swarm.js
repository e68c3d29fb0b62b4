// A swarm's workers by replica and stage, each with the outcome of its slot in the recent rounds.

import { element } from "./dom.js";
import { capitalize, formatCount, plural } from "./format.js";
import { accountLink, badge, card } from "./components.js";

const OUTCOMES = {
  merged: "Merged",
  audited: "Audited and merged",
  flagged: "Flagged, audited and merged",
  late: "Its replica was late",
  voided: "Another stage was rejected",
  rejected: "Rejected",
  slashed: "Rejected and slashed",
};

export const isSwarm = (job) => job.grid.length > 1;

/** Return a mark for each round. Its text alternative counts the outcomes. */
function outcomeStrip(rounds, slot) {
  const mark = ({ steps, outcomes }) =>
    element("span", {
      class: `outcome ${outcomes[slot] ?? ""}`,
      title: `Up to step ${formatCount(steps)}: ${OUTCOMES[outcomes[slot]] ?? "No work"}`,
    });
  const counts = Object.keys(OUTCOMES).flatMap((name) => {
    const count = rounds.filter(({ outcomes }) => outcomes[slot] === name).length;
    return count ? `${count} ${name}` : [];
  });
  const label = capitalize(counts.join(", ") || "no work");
  return element("div", { class: "outcomes", role: "img", "aria-label": label }, rounds.map(mark));
}

export function swarmCard({ grid, swarm_rounds: rounds }) {
  const numStages = grid[0].length;
  const cell = ({ slot, state, worker, price }) =>
    element(
      "div",
      { class: `slot ${state}`, title: `Slot ${slot}, stage ${slot % numStages}, at ${price} per step` },
      element(
        "div",
        { class: "slot-head" },
        worker ? accountLink(worker) : "No worker",
        state === "joining" && badge("catching up", "accent"),
        state === "waiting" && badge(state),
      ),
      rounds.length > 0 && outcomeStrip(rounds, slot),
    );
  const row = (slots) => element("div", { class: "slots" }, slots.map(cell));
  // Each record numbers the replicas anew, so the rows keep the order of their first slots instead.
  const replicas = [...grid].sort(([a], [b]) => a.slot - b.slot);
  const hint = [
    `${plural(numStages, "pipeline stage")} × ${plural(grid.length, "replica")}.`,
    numStages > 1 && "Each row is a replica of the current round, with its stages in order.",
    rounds.length > 0 && `The marks show each slot's last ${plural(rounds.length, "round")}, under all its workers.`,
  ];
  const keys = Object.entries(OUTCOMES)
    .filter(([name]) => rounds.some(({ outcomes }) => Object.values(outcomes).includes(name)))
    .map(([name, text]) => element("span", {}, element("span", { class: `outcome ${name}` }), text));
  return card(
    "Swarm",
    { hint: hint.filter(Boolean).join(" ") },
    element("div", { class: "swarm" }, numStages > 1 ? replicas.map(row) : row(replicas.flat())),
    keys.length > 0 && element("div", { class: "legend start" }, keys),
  );
}
