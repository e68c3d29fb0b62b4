// A job: its pipeline, its loss and its throughput, its verification, and its event log.

import { overdueNotice, tallyCard } from "./audits.js";
import { chart } from "./chart.js";
import { element } from "./dom.js";
import { capitalize, formatCompact, formatCount, formatDuration, formatFigure, formatTime } from "./format.js";
import {
  accountLink,
  badge,
  card,
  caseLink,
  choiceButton,
  copyable,
  emptyState,
  eventItem,
  descriptionList,
  keyFigures,
  formatSteps,
  jobTitle,
  note,
  notice,
  pageHead,
  progressBar,
  pullCommand,
  runLink,
  table,
  useNames,
} from "./components.js";
import { payCard, payNotices } from "./pay.js";
import { pipelineCard, workerCard } from "./workers.js";

const SHOWN_EVENTS = 8;

// A worker can claim a loss of any size.
export const formatMetric = (value) => (value >= 0.01 && value < 1000 ? value.toFixed(3) : formatFigure(value));

export function renderJob([job, commands], choices) {
  const { summary } = job;
  const [pool, organizer] = job.pool ?? [];
  if (pool) useNames({ ...job.names, [job.submitter]: `Pool ${pool}` });
  const subtitle = note(
    summary.model && `${summary.model} · `,
    pool ? ["an ", runLink(pool, `open run of pool ${pool}`), " · posted by its organizer "] : "submitted by ",
    accountLink(organizer ?? job.submitter),
    ` on ${formatTime(job.posted_at)}`,
  );
  const trail = [element("a", { href: "#/jobs" }, "Jobs")];
  const main = [
    curveCard(job, { marks: job.marks }),
    payCard("Workers' pay", job.pay),
    job.findings.length > 0 && card("Findings", {}, findingsTable(job.findings)),
    tallyCard(job),
    eventsCard(job, choices),
  ];
  const side = [modelCard(job, commands), throughputCard(job), settingsCard(job), termsCard(job)];
  return {
    title: jobTitle(summary),
    content: [
      pageHead({ trail, title: jobTitle(summary), badges: badge(summary.state), subtitle }),
      notice(summary.state === "stalled" ? "bad" : "warn", job.waits_for),
      payNotices(job),
      overdueNotice(job),
      pipelineCard(job),
      workerCard(job),
      keyFigures(
        ["Recorded steps", formatSteps(summary), [progressBar(summary), describeReplays(job)]],
        curveFigure(job),
        throughputFigure(job),
        timeFigure(job),
        moneyFigure(job),
      ),
      element(
        "div",
        { class: "columns" },
        element("div", { class: "stack" }, main),
        element("div", { class: "stack" }, side),
      ),
    ],
  };
}

function describeReplays({ replayed_steps: replayed, summary, grid }) {
  if (replayed === null || !summary.recorded_steps) return null;
  const share = replayed / (summary.recorded_steps * grid[0].length);
  const format = { style: "percent", maximumSignificantDigits: 2, roundingMode: "floor" };
  return `${share.toLocaleString("en", format)} replayed by the verifier`;
}

export function curveFigure(job) {
  const title = "Validation loss";
  const curve = job.validation_curve;
  if (!curve.length) return [title, "–", "Not measured yet"];
  const [step, firstValue] = curve[0];
  const firstStep = formatCount(step);
  const detail = curve.length > 1 ? `From ${formatMetric(firstValue)} at step ${firstStep}` : `At step ${firstStep}`;
  return [title, formatMetric(curve.at(-1)[1]), `${detail}, on ${job.validation_coverage}`];
}

function throughputFigure({ tokens_per_second: rate }) {
  if (rate === null) return ["Throughput", "–", "Not measured yet"];
  return ["Throughput", `${formatCompact(rate)} tokens/s`, "Over the last rounds"];
}

function moneyFigure({ summary, pool, is_refunded: isRefunded, money_left: moneyLeft }) {
  const refunded = pool ? "returned to the pool" : "refunded";
  const earlierRefunds = !isRefunded && summary.refunded ? ` and ${summary.refunded} ${refunded}` : "";
  const detail = `${summary.spent} spent${earlierRefunds} of ${summary.budget}`;
  return [isRefunded ? capitalize(refunded) : "In escrow", moneyLeft, detail];
}

export function timeFigure(job) {
  if (job.ended_at !== null)
    return ["Duration", formatDuration(job.ended_at - job.posted_at), `Ended ${formatTime(job.ended_at)}`];
  const untilDeadline = formatDuration(job.seconds_to_deadline);
  if (job.seconds_left === null) return ["Deadline in", untilDeadline, formatTime(job.deadline)];
  return ["Time left", `≈ ${formatDuration(job.seconds_left)}`, `Deadline in ${untilDeadline}`];
}

/** Return the height of a curve at a step, which may lie between its points or beyond them. */
function interpolate(curve, step) {
  const index = curve.findIndex(([x]) => x >= step);
  if (index <= 0) return curve.at(index)[1];
  const [[x0, y0], [x1, y1]] = curve.slice(index - 1);
  return y0 + ((y1 - y0) * (step - x0)) / (x1 - x0);
}

/** Return the series of a job's flags, drops and slashes. Their sizes differ, so that all show at one step. */
function markSeries(job, { flags = [], drops = [], slashes = [] }) {
  const curve = job.training_curve.length ? job.training_curve : job.validation_curve;
  const place = (steps) => steps.map((step) => [step, interpolate(curve, step)]);
  return [
    { label: "Slashed step", color: "bad", dots: 18, points: place(slashes) },
    { label: "Drop", color: "ink", dots: 12, points: place(drops) },
    { label: "Flag", color: "flag", dots: 7, points: place(flags) },
  ].map((series) => ({ ...series, isScatter: true, isMark: true }));
}

/** Return the chart of a job with its `marks`, or of a run with the `restarts` from which successors have continued. */
export function curveCard(job, { marks = {}, restarts = [] }) {
  if (!job.training_curve.length && !job.validation_curve.length)
    return card("Loss", {}, emptyState("The loss curve appears with the first round."));
  const source = "The training loss is the mean of the updates that a round has recorded.";
  return card(
    "Loss",
    { hint: `${source} The verifier measures the validation loss on ${job.validation_coverage}.` },
    chart("The training and validation loss by step", {
      formatValue: formatMetric,
      series: [
        { label: "Training", color: "accent", points: job.training_curve },
        { label: "Validation", color: "second", points: job.validation_curve, dots: 7 },
        { label: "Continued here", color: "good", points: restarts, dots: 12, isScatter: true },
        ...markSeries(job, marks),
      ],
    }),
  );
}

function findingsTable(findings) {
  const cause = (finding) => capitalize(finding.cause ?? "–");
  const link = (finding) =>
    caseLink(finding.id, finding.status === "not reported" ? `Finding ${finding.id}` : undefined);
  return table(findings, {
    key: (finding) => finding.id,
    columns: [
      {
        title: "Finding",
        cell: (finding) => (finding.step === null ? "Reported step" : `Step ${formatCount(finding.step)} rejected`),
      },
      { title: "Worker", cell: (finding) => accountLink(finding.worker) },
      { title: "Detected by", cell: cause },
      { title: "Outcome", cell: (finding) => badge(finding.status) },
      { title: "Details", cell: link },
    ],
  });
}

function eventsCard({ events }, choices) {
  const shown = choices.events ? events : events.slice(0, SHOWN_EVENTS);
  const items = shown.map((event) => eventItem(event));
  const toggle = choices.events ? ["", "Show fewer events"] : ["all", `Show ${events.length} events`];
  return card(
    "Event log",
    { action: events.length > SHOWN_EVENTS && choiceButton("events", ...toggle) },
    events.length ? element("ol", { class: "events" }, items) : emptyState("No event is confirmed yet."),
  );
}

function modelCard(job, commands) {
  if (!job.summary.recorded_steps) return null;
  const checkpoint = job.ended_at === null ? "newest" : "final";
  const owner = job.pool ? "Any backer" : "The submitter";
  const pull = `${job.pull_command} --network ${commands.line}`;
  return card(
    "Download the model",
    { hint: `${owner} can pull the ${checkpoint} checkpoint, which is verified against the chain.` },
    pullCommand(pull, { isPool: job.pool !== null }),
    job.trusted?.record > 0 && [
      note(`Or pull the checkpoint after step ${formatCount(job.trusted.steps)}, before the first suspect update:`),
      copyable(`${pull} --record ${job.trusted.record}`, "the command for the trusted checkpoint"),
    ],
  );
}

const throughputCard = (job) =>
  job.throughput.length > 1 &&
  card(
    "Throughput",
    { hint: "Recorded tokens/s in each round" },
    chart("The throughput by step", {
      height: "low",
      startsAtZero: true,
      formatTick: formatCompact,
      series: [{ label: "Tokens/s", color: "accent", points: job.throughput, dots: 5 }],
    }),
  );

const settingsCard = (job) => job.settings.length > 0 && card("Training", {}, descriptionList(job.settings));

export const termsCard = ({ terms, verifier }) =>
  card("Terms", {}, descriptionList([...terms, ["Verifier", accountLink(verifier)]]));
