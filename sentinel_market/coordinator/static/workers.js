// A job's pipeline: its workers by replica and stage, who of them has lied, and the metrics of the chosen one.

import { element } from "./dom.js";
import { capitalize, formatCount, formatDuration, plural } from "./format.js";
import {
  accountLink,
  accountName,
  badge,
  card,
  caseLink,
  emptyState,
  linkAccounts,
  note,
  notice,
} from "./components.js";
import { emaChart, metricName, tensorName } from "./ema.js";

const SHOWN_STORIES = 3;
const SHOWN_FORMER_WORKERS = 2;

const STRIKES_HELP = "Honest workers get a strike now and then. Only a failed replay proves a lie.";

const OUTCOMES = {
  merged: "Merged",
  audited: "Merged and audited",
  flagged: "Flagged and merged",
  left_out: "Recorded, but left out of the merge because it raised the loss",
  struck: "Recorded, but left out of the merge because its pipeline was stopped",
  missing: "Recorded without the worker's update",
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

/** Return the link that opens a worker's metrics, with its name, its state and its strikes. */
function workerLink(job, { id, account, state }) {
  const strikes = job.strikes[id];
  return element(
    "a",
    {
      class: `worker account ${state.replace(" ", "-")}`,
      href: `#/job/${job.summary.number}/worker/${id}`,
      "aria-current": id === job.inspected?.id && "true",
      "data-key": id,
    },
    accountName(account),
    element("span", { class: "state" }, state === "joining" ? "Catching up" : capitalize(state)),
    strikes && element("span", { class: "strikes" }, plural(strikes, "strike")),
  );
}

/** Return a slot with its worker, and the suspects that have held it before. */
function slotCell(job, { slot, state, worker: account, worker_id: id }, mostSteps) {
  const suspects = job.suspects.filter((suspect) => suspect.slot === slot);
  const holder = suspects.find((suspect) => suspect.id === id) ?? { id, account, state };
  const former = suspects.filter((suspect) => suspect.id !== id).slice(0, SHOWN_FORMER_WORKERS);
  return element(
    "div",
    { class: `slot ${state}`, title: `Slot ${slot}`, "data-key": slot },
    account ? workerLink(job, holder) : element("span", { class: "worker" }, "No worker"),
    former.map((suspect) => workerLink(job, suspect)),
    job.rounds.length > 0 && outcomeStrip(job.rounds, slot, mostSteps),
  );
}

function storyNotice({ state, story, case_id: caseId }) {
  const link = caseId && [" ", caseLink(caseId, "See the evidence")];
  return notice(state === "struck out" ? "warn" : "bad", [linkAccounts(story), link]);
}

export function pipelineCard(job) {
  const { grid, rounds, suspects } = job;
  const numStages = grid[0].length;
  const mostSteps = Math.max(1, ...rounds.flatMap((round) => Object.values(round.recorded_steps)));
  const cells = (slots) => slots.map((slot) => slotCell(job, slot, mostSteps));
  // Rows with a suspect come first. Each record numbers the replicas anew, so the others follow their first slots.
  const hasSuspect = (row) => row.some(({ slot }) => suspects.some((suspect) => suspect.slot === slot));
  const replicas = [...grid].sort((a, b) => hasSuspect(b) - hasSuspect(a) || a[0].slot - b[0].slot);
  const headings = grid[0].map((_, stage) => element("div", { class: "note" }, `Stage ${stage}`));
  const rows =
    numStages > 1
      ? [headings, ...replicas.map(cells)].map((row) => element("div", { class: "stages" }, row))
      : element("div", { class: "slots" }, cells(replicas.flat()));
  const hint = [
    `${plural(numStages, "stage")} × ${plural(grid.length, "replica")}. Choose a worker to see its metrics.`,
    rounds.length > 0 && `The bars are a slot's steps in the last ${plural(rounds.length, "round")}.`,
    Object.keys(job.strikes).some((id) => !suspects.some((suspect) => suspect.id === id)) && STRIKES_HELP,
    job.skip_reasons,
  ];
  const keys = Object.entries(OUTCOMES)
    .filter(([name]) => rounds.some(({ outcomes }) => Object.values(outcomes).includes(name)))
    .map(([name, text]) => element("span", {}, element("span", { class: `outcome ${name}` }), text));
  const numUntold = suspects.length - SHOWN_STORIES;
  return card(
    "Pipeline",
    { hint: hint.filter(Boolean).join(" ") },
    suspects.slice(0, SHOWN_STORIES).map(storyNotice),
    numUntold > 0 && note(`The job has ${plural(numUntold, "more suspect")}.`),
    element("div", { class: "replicas", role: "group", "aria-label": "Workers", tabindex: "0" }, rows),
    keys.length > 0 && element("div", { class: "legend start" }, keys),
  );
}

/** Return sentences on the work of a slot's newest worker. The worker reports its computing time itself. */
function describeWork({ rounds, slot_times: times }, slot) {
  const steps = rounds.at(-1)?.recorded_steps[slot];
  const [computing, waiting] = (times[slot] ?? []).map((milliseconds) => formatDuration(milliseconds / 1000));
  return [
    steps !== undefined && `Its slot had ${plural(steps, "step")} in the newest round.`,
    computing && `It reports ${computing} computing, which leaves ${waiting} waiting.`,
  ];
}

export function workerCard(job) {
  if (!job.inspected) return null;
  const { id, slot, account, curves, hourly_pay: hourlyPay } = job.inspected;
  const isInGrid = job.grid.flat().some((cell) => cell.worker_id === id);
  const facts = [
    `Stage ${slot % job.grid[0].length}, slot ${slot}.`,
    job.strikes[id] && `It had ${plural(job.strikes[id], "strike")} after its newest round.`,
    hourlyPay && `Its held and released pay comes to ${hourlyPay} an hour.`,
    isInGrid && describeWork(job, slot),
  ];
  const suspect = job.suspects.find((candidate) => candidate.id === id);
  const plot = (ema) =>
    element("div", {}, element("h3", {}, `${tensorName(ema)}: ${metricName(ema)}`), emaChart(ema, "low"));
  const content = card(
    "Worker",
    { hint: "The verifier reports these metrics with each record. They have no thresholds while it warms up." },
    element(
      "p",
      {},
      accountLink(account),
      suspect && [" ", badge(suspect.state)],
      " ",
      facts.flat().filter(Boolean).join(" "),
    ),
    curves.length
      ? element("div", { class: "curves", "data-key": id }, curves.map(plot))
      : emptyState("The recent rounds have no metrics of this worker."),
  );
  content.id = "worker";
  return content;
}
