// The market: the open runs, what this is, how to join, the jobs, the leaderboard, and who is online.

import { totalsCard } from "./audits.js";
import { element } from "./dom.js";
import { formatCount, formatDuration, formatQuantity, plural } from "./format.js";
import {
  accountLink,
  badge,
  card,
  commandItem,
  descriptionList,
  JOIN_HELP,
  keyFigures,
  note,
  strong,
  table,
  tabs,
  twoLines,
} from "./components.js";
import { jobCell, jobsTable } from "./jobs.js";
import { runsSection } from "./runs.js";

export function renderMarket([market, commands, runs], choices) {
  return {
    title: "Market",
    content: [
      runsSection(runs),
      element("div", { class: "hero" }, introduction(market), joinCard(market, commands, choices)),
      keyFigures(
        ["Workers online", formatCount(market.num_workers), `${formatCount(market.num_free_workers)} idle`],
        ["Verifiers online", formatCount(market.num_verifiers), `${formatCount(market.verifiers.length)} admitted`],
        ["Jobs", formatCount(market.num_jobs), `${formatCount(market.num_open_jobs)} with a vacant slot`],
        ["Coordinator fee", `${market.fee_bps / 100} %`, "Paid by the submitter"],
      ),
      openJobsCard(market),
      recentJobsCard(market),
      element("div", { class: "halves" }, leaderboardCard(market), classesCard(market)),
      listingsCard(market),
      totalsCard(market),
      element("div", { class: "halves" }, risksCard(market), contractsCard(market)),
    ],
  };
}

const bulletPoint = (title, text) => element("li", {}, strong(title), " ", text);

function introduction(market) {
  return element(
    "div",
    { class: "introduction" },
    element("h1", {}, "Train LLMs on untrusted GPUs, with bit-exact audits."),
    element("p", { class: "lead" }, "An open market for pretraining and fine-tuning, settled on chain."),
    element(
      "ul",
      { class: "points" },
      bulletPoint("The budget is held in escrow,", "and the remainder is refunded."),
      bulletPoint(
        "The verifier replays every update bit for bit.",
        "A job can choose sampling instead, which replays random updates and the outliers of the EMA check.",
      ),
      bulletPoint(
        "Fraud is slashed.",
        `Workers stake at least ${market.min_stake}, which takes ${formatDuration(market.slashable_seconds)} to unbond.`,
      ),
    ),
  );
}

// Debian's pip installs nothing outside a virtual environment.
const ACTIVATE = ". ~/sentinel-env/bin/activate";
const INSTALL_HELP =
  "It needs Linux or WSL2. With Python 3.15, change the first word. The hash pins the wheel. " +
  `In a new terminal, repeat "${ACTIVATE}".`;
const TUNE_HELP =
  "First save your conversations in train.jsonl, one on each line, such as " +
  '{"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}. ' +
  "You can name another model or dataset of the Hugging Face Hub. It quotes a price, and asks before it pays.";
const ROLES = {
  earn: { label: "Earn", action: "Join as a worker", help: JOIN_HELP },
  tune: { label: "Train", action: "Submit a job", help: TUNE_HELP },
  verify: { label: "Verify", action: "Join as a verifier", help: "The network's owner must admit your account." },
};

function joinCard(market, commands, { role = "earn" }) {
  const labels = Object.entries(ROLES).map(([value, { label }]) => [value, label]);
  const install = `python3.14 -m venv ~/sentinel-env && ${ACTIVATE} && ${commands.install}`;
  return card(
    "Get started",
    { action: tabs("role", labels, role) },
    element(
      "ol",
      { id: "install", class: "commands" },
      commandItem("Install the client", install, INSTALL_HELP),
      commandItem(ROLES[role].action, commands[role], ROLES[role].help),
    ),
    note(
      market.has_faucet && `This is a testnet: joining gives you free ${market.symbol}, which has no value. `,
      "If your browser warned about this page's certificate, get both lines from the operator instead.",
    ),
  );
}

function openJobsCard(market) {
  if (!market.open_jobs.length) return null;
  const unlisted = market.num_open_jobs - market.open_jobs.length;
  return card(
    "Jobs that need workers",
    { hint: "Jobs pay per step. The hourly pay is the job's plan, until its records show what its median worker gets." },
    table(market.open_jobs, {
      key: (job) => job.summary.number,
      columns: [
        { title: "Job", cell: (job) => jobCell(job.summary) },
        { title: "Compute class", cell: (job) => note(job.compute_class) },
        {
          title: "Vacant slots",
          isNumber: true,
          cell: (job) => twoLines(`${job.vacant_slots} of ${job.slots}`, job.is_invite_only && "By invitation"),
        },
        {
          title: "Steps left",
          isNumber: true,
          cell: (job) => formatCount(job.summary.steps - job.summary.recorded_steps),
        },
        { title: "Stake", isNumber: true, cell: (job) => job.stake },
        { title: "Per step", isNumber: true, cell: (job) => job.step_price },
        { title: "Per hour", isNumber: true, cell: (job) => strong(job.hourly_pay) },
      ],
    }),
    unlisted > 0 && note(`${formatCount(unlisted)} older jobs are open too.`),
  );
}

function recentJobsCard(market) {
  const action = market.num_jobs > 0 && element("a", { href: "#/jobs" }, "All jobs");
  return card("Recent jobs", { action }, jobsTable(market.recent_jobs));
}

function leaderboardCard(market) {
  const worker = (leader) => element("span", { class: "ranked" }, accountLink(leader.account));
  return card(
    "Leaderboard",
    { hint: "Workers by their released pay. Owners choose their own names." },
    table(market.leaderboard, {
      key: (leader) => leader.account,
      whenEmpty: "No step has been paid yet.",
      columns: [
        { title: "Worker", cell: worker },
        { title: "Steps", isNumber: true, cell: (leader) => formatCount(leader.steps) },
        { title: "Earned", isNumber: true, cell: (leader) => strong(leader.earned) },
      ],
    }),
  );
}

function classesCard(market) {
  const verifiers = ({ verifiers: count }) => (count ? badge(`${count} online`, "good") : badge("none", "warn"));
  return card(
    "Compute classes",
    { hint: "Machines of one class compute the same bits, so a job needs a verifier of its class." },
    table(market.classes, {
      key: (row) => row.name,
      whenEmpty: "No machine is listed.",
      columns: [
        { title: "Class", cell: (row) => row.name },
        { title: "Workers", isNumber: true, cell: (row) => formatCount(row.workers) },
        { title: "Verifiers", isNumber: true, cell: verifiers },
      ],
    }),
  );
}

function listingsCard(market) {
  const memory = (listing) =>
    `${formatQuantity(listing.memory_bytes, "B")} of free ${listing.has_gpu ? "VRAM" : "RAM"}`;
  const unlisted = market.num_workers + market.num_verifiers - market.listings.length;
  return card(
    "Machines online",
    { hint: "Hardware and prices are self-reported." },
    table(market.listings, {
      key: (listing) => listing.role + listing.account,
      whenEmpty: "Nobody is online. A machine appears here a moment after it joins.",
      columns: [
        { title: "Device", cell: (listing) => twoLines(strong(listing.device), memory(listing)) },
        { title: "Account", cell: (listing) => accountLink(listing.account) },
        { title: "Role", cell: (listing) => (listing.role === "worker" ? "Worker" : "Verifier") },
        { title: "State", cell: (listing) => badge(listing.is_busy ? "busy" : "available") },
        { title: "Compute", isNumber: true, cell: (listing) => formatQuantity(listing.flops, "FLOP/s") },
        { title: "Uplink", isNumber: true, cell: (listing) => formatQuantity(listing.uplink, "bit/s") },
        { title: "Asks per hour", isNumber: true, cell: (listing) => strong(listing.hourly_price) },
      ],
    }),
    unlisted > 0 && note(`${formatCount(unlisted)} more are online. These are the cheapest.`),
  );
}

function risksCard(market) {
  const signers = plural(market.countersignatures + 1, "verifier");
  return card(
    "Trust assumptions",
    { hint: "The contracts and the protocol have had no external security audit. Use test tokens only." },
    element(
      "ul",
      { class: "risks" },
      bulletPoint(
        "Training data is not private.",
        "The coordinator, your verifier and your workers read it, and so do the judges after a report. You can restrict a job to workers that you name.",
      ),
      bulletPoint(
        "A submitter or backer trusts the job's verifier with the budget.",
        "It alone releases the escrow. Payments are final.",
      ),
      bulletPoint(
        "Workers trust the admitted verifiers.",
        `A report signed by ${signers} slashes half of a worker's stake in a job, even if faulty hardware was the cause. A timeout burns the slot's deposit only before its first recorded step.`,
      ),
      bulletPoint("Sampled audits can miss a backdoor.", "The default rules that out, for twice the compute."),
    ),
  );
}

function contractsCard(market) {
  return card(
    "Smart contracts",
    { hint: "The operator runs this page. You can check its amounts on the blockchain." },
    descriptionList([
      ["Chain id", String(market.chain_id)],
      ...Object.entries(market.contracts).map(([name, address]) => [name, element("code", {}, address)]),
      ["Owner", accountLink(market.owner)],
      ["Admitted verifiers", element("div", { class: "links" }, market.verifiers.map(accountLink))],
    ]),
  );
}
