// An open run: what its organizer proposes, its funding and its prices, and the progress of its job.

import { overdueNotices } from "./audits.js";
import { element } from "./dom.js";
import { capitalize, formatCount, formatTime, plural, toSentence } from "./format.js";
import {
  accountLink,
  badge,
  card,
  commandItem,
  copyable,
  descriptionList,
  jobLink,
  keyFigures,
  note,
  notice,
  pageHead,
  strong,
  table,
  useNames,
} from "./components.js";
import { curveCard, curveFigure, termsCard, timeFigure, workersCard } from "./job.js";
import { payCard, payNotices } from "./pay.js";
import { fundingBar, runBadge, runTitle, tokensFigure, workersFigure } from "./runs.js";
import { isSwarm, swarmCard } from "./swarm.js";

const STATE_NOTICES = {
  full: "The pool is full, and waits for its organizer to post the job.",
  expired: "The pool was not filled or its job was not posted in time. Every backer can take its pledge back.",
};

export function renderRun([run, commands]) {
  const { summary, job } = run;
  const { plan } = summary;
  useNames({ ...job?.names, ...run.names });
  const subtitle = note(
    `Pool ${summary.number} · organized by `,
    accountLink(run.organizer),
    job && [" · ", jobLink(job.summary.number), " has the audits and the event log"],
  );
  const hasStarted = summary.state === "running" || summary.state === "ended";
  const main = [
    modelCard(run),
    plan && purposeCard(plan.proposal),
    hasStarted
      ? [curveCard(job), isSwarm(job) && payCard("Workers' pay", job.pay), paidWorkersCard(run)]
      : commandsCard(run, commands),
    !summary.problem && [pricesCard(run), limitsCard(run)],
  ];
  const side = [hasStarted && commandsCard(run, commands), fundingCard(run), plan && recipeCard(plan), termsCard(run)];
  const badges = summary.problem && !hasStarted ? badge("invalid", "bad") : runBadge(summary);
  const hasHighPrices = summary.state === "funding" && run.prices.some((price) => price.is_high);
  return {
    title: runTitle(summary),
    content: [
      pageHead({ title: element("bdi", {}, runTitle(summary)), badges, subtitle }),
      summary.problem && notice("bad", `This run is not listed. ${toSentence(summary.problem)}`),
      hasHighPrices && notice("bad", "Some prices of this run are far above the network's. See the prices below."),
      notice("warn", [STATE_NOTICES[summary.state], job?.waits_for].filter(Boolean).join(" ")),
      job && [payNotices(job), overdueNotices(job)],
      plan &&
        keyFigures(
          ["Pledged", summary.pledged, [`of ${summary.target}`, fundingBar(summary)]],
          tokensFigure(summary),
          ...(hasStarted ? [curveFigure(job)] : []),
          workersFigure(summary),
          hasStarted ? timeFigure(job) : ["Backers", formatCount(summary.num_backers)],
        ),
      element(
        "div",
        { class: "columns" },
        element("div", { class: "stack" }, main),
        element("div", { class: "stack" }, side),
      ),
      summary.state === "running" && (isSwarm(job) ? swarmCard(job) : workersCard(job)),
    ],
  };
}

function limitsCard({ limits }) {
  const items = limits.map((text) => element("li", {}, text));
  return card("What a backer should know", {}, element("ul", { class: "risks" }, items));
}

function purposeCard({ about, sources }) {
  const hint = "The organizer wrote this, and nobody has checked it. Do not trust its links or commands.";
  const names = sources.map((source, index) => [index > 0 && " · ", element("bdi", {}, source)]);
  const quote = (...children) => element("blockquote", { dir: "auto", tabindex: "0" }, children);
  return card(
    "Purpose",
    { hint },
    about.trim() && quote(about.trim()),
    quote(strong("Claimed data: "), names.length ? names : "no source is named"),
  );
}

function commandsCard({ summary, min_pledge: minPledge }, commands) {
  const { number, state, problem } = summary;
  const pledge = `sentinel job pledge ${number} AMOUNT --network ${commands.line}`;
  const refundHelp = {
    funding: "A backer can take its pledge back until the pool is full.",
    expired: "Each backer withdraws its own pledge.",
    ended: "Each backer withdraws its share of the unspent budget, and again if more pay is returned.",
  }[state];
  const items = [
    !problem && state === "funding" && commandItem("Pledge", pledge, `At least ${minPledge}. It asks before it pays.`),
    !problem &&
      state !== "expired" &&
      state !== "ended" &&
      commandItem("Join as a worker", commands.earn, "It shows the stake at risk, and asks before it bonds."),
    refundHelp && summary.num_backers > 0 && commandItem("Get a refund", `sentinel job refund ${number}`, refundHelp),
  ].filter(Boolean);
  return (
    items.length > 0 &&
    card(
      "Take part",
      { hint: ["First ", element("a", { href: "#/" }, "install the client"), "."] },
      element("ul", { class: "commands choices" }, items),
    )
  );
}

const fundingCard = ({ summary, job, min_pledge: minPledge }) =>
  card(
    "Funding",
    { hint: "A contract holds the pledges." },
    descriptionList([
      ["Pledged", `${summary.pledged} of ${summary.target}`],
      ["Backers", formatCount(summary.num_backers)],
      job ? ["Spent", job.summary.spent] : ["Smallest pledge", minPledge],
      !job && ["Closing time", formatTime(summary.closes_at)],
    ]),
  );

const recipeCard = (plan) =>
  card("Training", {}, descriptionList([["Model", plan.model], ["Steps", formatCount(plan.steps)], ...plan.settings]));

function pricesCard({ prices, fee_bps: feeBps }) {
  const hint =
    "The network's figure counts only the computation, at its verifiers' median price and speed. " +
    "An honest run also pays for waiting and for slower machines.";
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
      "The start fees are paid when the verifiers accept the job, and the storage fee as steps are recorded.",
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

function modelCard({ summary, job, checkpoint }) {
  if (summary.state !== "ended" || !checkpoint) return null;
  const { number, recorded_steps: steps } = job.summary;
  return card(
    "The model",
    { hint: "Any backer can pull the model while the coordinator keeps it, and publish it with its receipt." },
    copyable(`sentinel job pull ${number} run-${summary.number}`, "the command that downloads the model"),
    descriptionList([
      ["Trained by", [jobLink(number), `, in ${plural(steps, "step")}`]],
      ["Last checkpoint", element("code", {}, checkpoint)],
    ]),
    note("Check a published copy against the chain with ", element("code", {}, "sentinel model verify FOLDER"), "."),
  );
}
