// An open run: what its organizer proposes, its funding and its prices, and the progress of its jobs.

import { overdueNotice } from "./audits.js";
import { backingCard } from "./backing.js";
import { element } from "./dom.js";
import { capitalize, formatCount, formatFigure, formatTime, plural, toSentence } from "./format.js";
import {
  accountLink,
  badge,
  card,
  commandItem,
  descriptionList,
  installLink,
  jobLink,
  JOIN_HELP,
  keyFigures,
  note,
  notice,
  pageHead,
  pullCommand,
  strong,
  table,
  twoLines,
  useNames,
} from "./components.js";
import { curveCard, curveFigure, termsCard, timeFigure } from "./job.js";
import { payCard, payNotices } from "./pay.js";
import { fundingBar, hasAllSteps, runBadge, runTitle, tokensFigure, workersFigure } from "./runs.js";
import { pipelineCard } from "./workers.js";

export function renderRun([run, commands], _choices, session) {
  const { summary, job } = run;
  const { plan, state } = summary;
  useNames({ ...job?.names, ...run.names });
  const subtitle = [
    plan && element("p", { class: "excerpt" }, capitalize(plan.architecture)),
    note(
      `Pool ${summary.number} · organized by `,
      accountLink(run.organizer),
      job && [" · ", jobLink(job.summary.number), " has the audits and the event log"],
    ),
  ];
  const hasStarted = ["running", "interrupted", "ended"].includes(state);
  // The components of a job show the whole run if they get its curves and its start.
  const whole = hasStarted && { ...job, ...run.curves, posted_at: run.jobs[0].posted_at };
  const main = [
    plan && purposeCard(plan.proposal),
    hasStarted && [curveCard(whole, { restarts: run.curves.restarts }), generationCard(run)],
    modelCard(run, commands),
    backingCard(run, commands, session),
    hasStarted && [jobsCard(run), payCard("Workers' pay", run.pay), paidWorkersCard(run)],
    !summary.problem && pricesCard(run),
  ];
  const details = [plan && recipeCard(plan), termsCard(run)];
  const side = [fundingCard(run), volunteerCard(run, commands), hasStarted && details];
  const badges = summary.problem && !hasStarted ? badge("invalid", "bad") : runBadge(summary);
  return {
    title: runTitle(summary),
    content: [
      pageHead({ title: element("bdi", {}, runTitle(summary)), badges, subtitle }),
      summary.problem && notice("bad", `This run is not listed. ${toSentence(summary.problem)}`),
      notice("warn", [describeState(run), job?.waits_for].filter(Boolean).join(" ")),
      job && [payNotices(job), overdueNotice(job)],
      plan &&
        keyFigures(
          ["Pledged", summary.pledged, [`of ${summary.target}`, fundingBar(summary)]],
          tokensFigure(summary),
          ...(hasStarted ? [curveFigure(whole)] : []),
          workersFigure(summary),
          hasStarted ? timeFigure(whole) : ["Backers", formatCount(summary.num_backers)],
        ),
      element(
        "div",
        { class: "columns" },
        element("div", { class: "stack" }, main),
        element("div", { class: "stack" }, side),
      ),
      !hasStarted && element("div", { class: "halves" }, details),
      state === "running" && pipelineCard(job),
    ],
  };
}

function describeState({ summary, waits_until: waitsUntil }) {
  const until = formatTime(waitsUntil);
  if (summary.state === "interrupted" && hasAllSteps(summary))
    return (
      "All steps are recorded, but some pay is not released. If that pay returns to the pool, the organizer can " +
      `spend it on more steps until ${until}. Otherwise the refunds open.`
    );
  return {
    full: `The pool is full. Its organizer can post the job until ${until}. Otherwise the refunds open.`,
    interrupted:
      `The run has stopped early. Its organizer can continue it with the remaining money until ${until}. ` +
      "Otherwise the refunds open. That time can come earlier: three days after the last held pay is settled.",
    expired: "The pool was not filled or its job was not posted in time. Every backer can take its pledge back.",
  }[summary.state];
}

const quote = (...children) => element("blockquote", { dir: "auto", tabindex: "0" }, children);

function purposeCard({ about, sources }) {
  const hint = "The organizer wrote this, and nobody has checked it. Do not trust its links or commands.";
  const names = sources.map((source, index) => [index > 0 && " · ", element("bdi", {}, source)]);
  return card(
    "Purpose",
    { hint },
    about.trim() && quote(about.trim()),
    quote(strong("Claimed data: "), names.length ? names : "no source is named"),
  );
}

function generationCard({ generation, jobs }) {
  if (!generation?.texts.length) return null;
  const firstStep = jobs.find(({ summary }) => summary.number === generation.job)?.first_step ?? 0;
  const hint = [
    `The model at step ${formatCount(firstStep + generation.steps)} continues the bold text, as reported by `,
    accountLink(generation.verifier),
    ". Nobody has checked it. Do not trust its links or commands.",
  ];
  const texts = generation.texts.map(({ prompt, completion }) => quote(strong(prompt), completion));
  return card("Samples", { hint }, texts);
}

function jobsCard({ jobs }) {
  if (jobs.length < 2) return null;
  const stepsCell = ({ summary, kept_steps: kept }) => {
    const discarded = summary.recorded_steps - kept;
    return twoLines(formatCount(kept), discarded > 0 && `${formatCount(discarded)} discarded`);
  };
  const rateCell = ({ learning_rate: rate }) => (rate === null ? "–" : formatFigure(rate));
  return card(
    "Jobs of this run",
    { hint: "Each job continues from an earlier checkpoint. The curve leaves out the steps that were discarded." },
    table(jobs, {
      key: ({ summary }) => summary.number,
      columns: [
        { title: "Job", cell: ({ summary }) => [jobLink(summary.number), " ", badge(summary.state)] },
        { title: "From step", isNumber: true, cell: (job) => formatCount(job.first_step) },
        { title: "Steps", isNumber: true, cell: stepsCell },
        { title: "Learning rate", isNumber: true, cell: rateCell },
        { title: "Spent", isNumber: true, cell: ({ summary }) => strong(summary.spent) },
      ],
    }),
  );
}

function volunteerCard({ summary, needs, needs_note: needsNote }, commands) {
  if (summary.problem || summary.state === "expired" || summary.state === "ended") return null;
  const help = ["First ", installLink(), ". ", JOIN_HELP];
  return card(
    "Train this run",
    { hint: needsNote },
    descriptionList(needs),
    element("ul", { class: "commands choices" }, commandItem("Join as a worker", commands.earn, help)),
  );
}

const fundingCard = ({ summary, books, missing, min_pledge: minPledge }) =>
  card(
    "Funding",
    { hint: "A contract holds the pledges." },
    descriptionList([
      ["Backers", formatCount(summary.num_backers)],
      ["Pledged", strong(summary.pledged)],
      ...books,
      summary.state === "funding" && ["Still missing", missing],
      summary.state === "funding" && ["Smallest pledge", minPledge],
      summary.state === "funding" && ["Closing time", formatTime(summary.closes_at)],
    ]),
  );

const recipeCard = ({ model, architecture, steps, settings }) =>
  card(
    "Training",
    { hint: "As the organizer has proposed it." },
    descriptionList([
      ["Model", capitalize(architecture)],
      model && ["Base model", model],
      ["Steps", formatCount(steps)],
      ...settings,
    ]),
  );

function pricesCard({ prices, fee_bps: feeBps }) {
  const hint =
    "The network's figure counts the computation and the usual waits, at its verifiers' median price and speed. " +
    "An honest run also pays for slower machines.";
  return card(
    "Prices",
    { hint },
    table(prices, {
      key: (price) => price.name,
      whenEmpty: "No verifier is online, so the prices cannot be compared with the network's.",
      columns: [
        { title: "Paid for", cell: (price) => [capitalize(price.name), " ", price.is_high && badge("high", "bad")] },
        { title: "This run, at most", isNumber: true, cell: (price) => strong(price.offered) },
        { title: "The network", isNumber: true, cell: (price) => price.usual },
        { title: "Refund", cell: (price) => (price.is_refundable ? "If unspent" : badge("never refunded", "warn")) },
      ],
    }),
    note(
      `The coordinator gets ${feeBps / 100} % on top of the pay, as in every job. `,
      "The start fee is paid when the verifier accepts the job, and the storage fee as steps are recorded.",
    ),
  );
}

const paidWorkersCard = ({ workers }) =>
  card(
    "Paid workers",
    { hint: "The top earners of this run, by their released pay. Owners choose their own names." },
    table(workers, {
      key: (worker) => worker.account,
      whenEmpty: "No pay has been released yet.",
      columns: [
        { title: "Worker", cell: (worker) => element("span", { class: "ranked" }, accountLink(worker.account)) },
        { title: "Steps", isNumber: true, cell: (worker) => formatCount(worker.steps) },
        { title: "Earned", isNumber: true, cell: (worker) => strong(worker.earned) },
      ],
    }),
  );

// Only the repository's name comes from the organizer, and the coordinator has checked its form.
const hubLink = (repo) =>
  element("a", { href: `https://huggingface.co/${repo}`, rel: "noreferrer nofollow ugc" }, `huggingface.co/${repo}`);

function modelCard({ summary, job, checkpoint }, commands) {
  if (summary.state === "running" || !checkpoint) return null;
  const { number } = job.summary;
  const pull = `sentinel job pull ${number} run-${summary.number} --network ${commands.line}`;
  const repo = summary.plan?.proposal.model_repo;
  return card(
    "The model",
    { hint: "Any backer can pull the model while the coordinator keeps it, and publish it with its receipt." },
    repo && twoLines(strong(hubLink(repo)), "The organizer has promised to publish it there. Nobody has checked that."),
    pullCommand(pull, { isPool: true }),
    descriptionList([
      ["Trained for", plural(summary.trained_steps, "step")],
      ["Last checkpoint", element("code", {}, checkpoint)],
    ]),
    note("Check a published copy with ", element("code", {}, "sentinel model verify FOLDER --chain"), "."),
  );
}
