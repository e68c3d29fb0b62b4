// An account: its machine, its money and stake, its jobs and pools, and its cases.

import { chart } from "./chart.js";
import { element } from "./dom.js";
import {
  capitalize,
  formatCount,
  formatDay,
  formatDuration,
  formatFigure,
  formatQuantity,
  formatTime,
} from "./format.js";
import {
  accountLink,
  badge,
  card,
  caseLink,
  copyable,
  descriptionList,
  emptyState,
  eventItem,
  keyFigures,
  jobLink,
  note,
  notice,
  pageHead,
  runLink,
  strong,
  table,
  twoLines,
} from "./components.js";
import { jobCell, pager } from "./jobs.js";
import { payCard } from "./pay.js";
import { runBadge } from "./runs.js";

const MIN_DAYS = 7;

export function renderAccount([account, pools]) {
  const title = account.names[account.address] ?? (account.pool ? "Pool's contract" : "Account");
  const badges = [
    account.machines.length > 0 &&
      badge(account.machines.some((machine) => machine.offline_since === null) ? "online" : "offline"),
    account.is_banned && badge("banned"),
    account.is_verifier && badge("verifier"),
    account.is_owner && badge("owner"),
  ];
  const isUnbonding = account.unbonding_ends_at > account.time;
  const workedJobs = account.jobs.filter(({ roles }) => roles.some((role) => role !== "submitter"));
  const main = [
    earningsCard(account),
    Object.values(account.pay).some(({ steps }) => steps > 0) && payCard("Pay as a worker", account.pay),
    account.submitted.length > 0 && submittedCard(account),
    !pools && notice("warn", "The pools of this account cannot be loaded. The page keeps trying."),
    (pools?.pools.length > 0 || pools?.num_pages > 1) && poolsCard(account, pools),
    (workedJobs.length > 0 || (!account.jobs.length && pools?.pools.length === 0)) && jobsCard(workedJobs),
    account.reservations.length > 0 && reservationsCard(account),
    account.drops.length > 0 && dropsCard(account),
    account.reports.length > 0 && reportsCard(account),
    account.events.length > 0 && transactionsCard(account),
  ];
  const side = [
    moneyCard(account),
    account.machines.map(machineCard),
    !account.machines.length && card("Machine", {}, emptyState("This account lists no machine.")),
    account.unbonding_ends_at !== null && unbondingCard(account),
  ];
  return {
    title: `${title} ${account.address.slice(0, 6)}`,
    content: [
      pageHead({ title, badges, subtitle: copyable(account.address, "the address") }),
      notice(
        "bad",
        account.is_banned && "This account was slashed, and cannot claim slots. It can withdraw its remaining funds.",
      ),
      account.pool && notice("accent", ["This contract holds the pledges of ", runLink(account.pool), "."]),
      pools?.pools.filter((pool) => pool.due).map(refundNotice),
      Object.entries(account.late_pay).map(([job, reason]) => notice("warn", [jobLink(job), `. ${reason}`])),
      keyFigures(
        ["Total earnings", account.earned, "Released pay, rewards and fees"],
        ["Withdrawable", account.balance, "Earnings, its jobs' refunds and unbonded stake"],
        ["Stake", account.stake, `${account.reserved_stake} reserved for jobs`],
        ...(isUnbonding ? [["Unbonding", account.unbonding, `Until ${formatTime(account.unbonding_ends_at)}`]] : []),
        ["Slashed stake", account.slashed, "For a proven false step"],
        ["Burnt deposits", account.burnt_deposits, "For a faulty step, or a drop before any work"],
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

const refundNotice = ({ number, due }) =>
  notice("accent", [
    runLink(number),
    ` owes this account a refund of ${due}. To get it, run `,
    element("code", {}, `sentinel job refund ${number}`),
    ", or see the pool's page.",
  ]);

function earningsCard({ daily_earnings: days, symbol }) {
  const firstPaid = days.findIndex(([, amount]) => amount > 0);
  if (firstPaid < 0) return null;
  const shown = days.slice(Math.min(firstPaid, days.length - MIN_DAYS));
  return card(
    "Earnings by day",
    { hint: `${symbol} per day (UTC), over the last ${shown.length} days` },
    chart("The earnings by day", {
      startsAtZero: true,
      x: { formatTick: formatDay, formatValue: formatDay },
      formatValue: (amount) => `${formatFigure(amount)} ${symbol}`,
      series: [{ label: "Earned", color: "accent", bars: true, points: shown }],
    }),
  );
}

const moneyCard = (account) =>
  card(
    "Money in and out",
    { hint: "A contract keeps earnings, refunds and unbonded stake until they are withdrawn. A worker withdraws between jobs." },
    descriptionList([
      ["Earnings", account.earned],
      ["Refunds of its jobs", account.refunded],
      ["Withdrawn", twoLines(account.withdrawn, "Includes unbonded stake")],
      ["Withdrawals go to", account.recipient === account.address ? "Its own wallet" : accountLink(account.recipient)],
      ["In its wallet", strong(account.wallet)],
    ]),
  );

const submittedCard = ({ submitted }) =>
  card(
    "Submitted jobs",
    { hint: ["If a job has ended with money in escrow, run ", element("code", {}, "sentinel job close JOB"), "."] },
    table(submitted, {
      key: (job) => job.number,
      columns: [
        { title: "Job", cell: jobCell },
        { title: "State", cell: (job) => badge(job.state) },
        { title: "Paid in", isNumber: true, cell: (job) => job.budget },
        { title: "Spent", isNumber: true, cell: (job) => job.spent },
        { title: "In escrow", isNumber: true, cell: (job) => job.in_escrow },
        { title: "Refunded", isNumber: true, cell: (job) => strong(job.refunded ?? "–") },
      ],
    }),
  );

function poolsCard({ address }, { pools, page, num_pages: numPages }) {
  const isBacker = (pool) => pool.pledge || pool.taken_back;
  const roles = (pool) => [pool.is_organizer && "organizer", isBacker(pool) && "backer"].filter(Boolean).join(", ");
  const refundCell = (pool) => [strong(pool.refunded ?? "–"), pool.due && note(`${pool.due} is due`)];
  const hint = "Pledges and refunds go through the wallet. In an old pool, a pledge that was taken back may be missing.";
  return card(
    "Open runs",
    { hint, action: numPages > 1 && pager(`#/account/${address}/pools`, page, numPages) },
    table(pools, {
      key: (pool) => pool.number,
      whenEmpty: `This account has no part in the pools on page ${page} of ${numPages}.`,
      columns: [
        { title: "Pool", cell: (pool) => [strong(runLink(pool.number)), " ", runBadge(pool)] },
        { title: "Role", cell: (pool) => capitalize(roles(pool)) },
        { title: "Pool's total", isNumber: true, cell: (pool) => pool.pledged },
        { title: "Its pledge", isNumber: true, cell: (pool) => pool.pledge ?? "–" },
        { title: "Refunded", isNumber: true, cell: refundCell },
        { title: "Taken back", isNumber: true, cell: (pool) => strong(pool.taken_back ?? "–") },
      ],
    }),
  );
}

function machineCard({ listing, offline_since: offlineSince }) {
  const isOnline = offlineSince === null;
  const state = listing.is_busy ? "busy" : "available";
  return card(
    `${capitalize(listing.role)} machine`,
    { hint: "Self-reported", action: badge(isOnline ? state : "offline") },
    descriptionList([
      ["Device", strong(listing.device)],
      [listing.has_gpu ? "Free VRAM" : "Free RAM", formatQuantity(listing.memory_bytes, "B")],
      ["Compute", formatQuantity(listing.flops, "FLOP/s")],
      ["Uplink", formatQuantity(listing.uplink, "bit/s")],
      ["Asks per hour", listing.hourly_price],
      ["Compute classes", listing.classes.map((name) => element("div", { class: "entry" }, name))],
      isOnline && listing.skip_reason !== "" && ["Why it is idle", listing.skip_reason],
      !isOnline && ["Offline since", formatTime(offlineSince)],
    ]),
  );
}

function unbondingCard(account) {
  const seconds = account.unbonding_ends_at - account.time;
  const when = seconds > 0 ? `${formatTime(account.unbonding_ends_at)}, in ${formatDuration(seconds)}` : "Now";
  return card(
    "Unbonding",
    { hint: "Stake can still be slashed while it unbonds." },
    descriptionList([
      ["Amount", account.unbonding],
      ["Can be withdrawn", when],
    ]),
  );
}

function reservationsCard(account) {
  const until = (row) => `Until ${formatTime(row.until)}`;
  const hint =
    "A job reserves stake for its slots, for held pay, and for the slashable period after a fault. " +
    "A drop burns a deposit only for a false or malformed step, or before the first recorded step.";
  return card(
    "Reserved stake",
    { hint },
    table(account.reservations, {
      key: (row) => row.job,
      columns: [
        { title: "Job", cell: (row) => strong(jobLink(row.job)) },
        { title: "Reserved", cell: (row) => (row.until === null ? "While pay is held" : until(row)) },
        { title: "Deposit", isNumber: true, cell: (row) => row.deposit },
        { title: "Amount", isNumber: true, cell: (row) => strong(row.amount) },
      ],
    }),
  );
}

function jobsCard(jobs) {
  const lost = (job) => Object.entries(job.lost).map(([state, amount]) => `${amount} ${state}`);
  return card(
    "Recent jobs",
    {},
    table(jobs, {
      key: (job) => job.number,
      whenEmpty: "This account has not taken part in a job.",
      columns: [
        { title: "Job", cell: (job) => strong(jobLink(job.number)) },
        { title: "Role", cell: (job) => capitalize(job.roles.join(", ")) },
        { title: "Paid steps", isNumber: true, cell: (job) => (job.steps ? formatCount(job.steps) : "–") },
        { title: "Held", isNumber: true, cell: (job) => job.held ?? "–" },
        { title: "Earned", isNumber: true, cell: (job) => twoLines(strong(job.earned), lost(job).join(", ")) },
      ],
    }),
  );
}

function dropsCard(account) {
  return card(
    "Recent drops",
    {},
    table(account.drops, {
      key: (drop, index) => index,
      columns: [
        { title: "Job", cell: (drop) => strong(jobLink(drop.job)) },
        { title: "Time", cell: (drop) => formatTime(drop.time) },
        { title: "Reason", cell: (drop) => capitalize(drop.reason || "no longer stored") },
        { title: "Burnt", isNumber: true, cell: (drop) => strong(drop.burnt) },
      ],
    }),
  );
}

function transactionsCard({ events }) {
  const items = events.map(([job, event]) => eventItem(event, jobLink(job)));
  return card("Transactions", { hint: "The newest ones in its recent jobs" }, element("ol", { class: "events" }, items));
}

function reportsCard(account) {
  const party = (address) => (address === account.address ? "This account" : accountLink(address));
  return card(
    "Cases",
    {},
    table(account.reports, {
      key: (report) => report.id,
      columns: [
        { title: "Case", cell: (report) => strong(caseLink(report.id)) },
        { title: "Job", cell: (report) => jobLink(report.job) },
        { title: "Reporter", cell: (report) => party(report.reporter) },
        { title: "Accused", cell: (report) => party(report.worker) },
        { title: "Judges", cell: (report) => report.judges.map((judge) => element("div", {}, party(judge))) },
        { title: "Outcome", cell: (report) => badge(report.status) },
      ],
    }),
  );
}
