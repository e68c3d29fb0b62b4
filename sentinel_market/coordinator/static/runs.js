// The open runs on the front page, and the figures that a run's own page shares with them.

import { element } from "./dom.js";
import { capitalize, formatCompact, formatCount, formatTime, plural } from "./format.js";
import { badge, keyFigures, note, runLink } from "./components.js";
import { formatMetric } from "./job.js";

/** Return the organizer's title, unless it has nothing to read. */
export const runTitle = ({ number, plan }) =>
  /[\p{L}\p{N}]/u.test(plan?.proposal.title ?? "") ? plan.proposal.title : `Pool ${number}`;

export const hasAllSteps = ({ job }) => job !== null && job.recorded_steps === job.steps;

/** Return the state of a run. Once a job is posted, its state says more than the pool's. */
export const runBadge = (run) =>
  badge(run.state === "running" || run.state === "ended" || hasAllSteps(run) ? run.job.state : run.state);

export const fundingBar = (run) =>
  element("progress", { value: run.percent, max: 100, "aria-label": `Funding of pool ${run.number}` });

export function tokensFigure({ plan, trained_steps: trained, planned_steps: planned }) {
  const format = (steps) => formatCompact(steps * plan.step_tokens);
  return ["Tokens", format(trained), `of ${format(planned)}`];
}

export function workersFigure({ state, plan, job, num_workers: numWorkers }) {
  const fewest = plan.min_replicas * plan.stages;
  const slots = plural(plan.replicas * plan.stages, "slot");
  const range = plan.min_replicas < plan.replicas ? `${fewest} to ${slots}` : slots;
  if (state === "ended") return ["Workers", "–", slots];
  if (state !== "running") return ["Workers", "–", range];
  const isShort = numWorkers < fewest && job.state !== "finished" && job.state !== "closing";
  return ["Workers", formatCount(numWorkers), isShort ? `${fewest - numWorkers} more needed` : `of ${slots}`];
}

function runCard(run) {
  const title = element("h3", { dir: "auto" }, runLink(run.number, runTitle(run)));
  const about = element("p", { class: "excerpt", dir: "auto" }, run.plan.proposal.about.slice(0, 400));
  const funding = `${run.pledged} of ${run.target}, from ${plural(run.num_backers, "backer")}`;
  const closing = run.state === "funding" && `Closes ${formatTime(run.closes_at)}`;
  const action = { funding: "Pledge", interrupted: "See the run", ended: "Get the model" }[run.state];
  const loss =
    run.loss === null
      ? ["Validation loss", "–"]
      : ["Validation loss", formatMetric(run.loss), `On ${run.plan.validation_coverage}`];
  const model = element("p", { class: "note excerpt" }, capitalize(run.plan.architecture));
  const head = element("div", { class: "run-head" }, title, runBadge(run));
  return element(
    "article",
    { class: "card run", "data-key": run.number },
    element("div", {}, head, model, about),
    element(
      "div",
      { class: "stack" },
      element("div", {}, funding, fundingBar(run)),
      keyFigures(tokensFigure(run), loss, workersFigure(run)),
      element(
        "div",
        { class: "card-head" },
        note(`Pool ${run.number}`, closing && ` · ${closing}`),
        element("a", { class: "button", href: `#/run/${run.number}` }, action ?? "Join as a worker"),
      ),
    ),
  );
}

export function runsSection(runs) {
  if (!runs.length) return null;
  const hint = "Many pay, anybody trains, and every backer gets the model. Nobody checks what organizers write.";
  const endedLast = [...runs].sort((a, b) => (a.state === "ended") - (b.state === "ended"));
  return element(
    "section",
    { class: "stack", "aria-label": "Open runs", "data-key": "runs" },
    element("div", {}, element("h2", {}, "Open runs"), note(hint)),
    element("div", { class: "runs" }, endedLast.map(runCard)),
  );
}
