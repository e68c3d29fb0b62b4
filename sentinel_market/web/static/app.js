"use strict";
// This script reads the coordinator's JSON and draws it. Text from elsewhere is only ever inserted as a text node.

const POLL_MS = 2000;
const TIMEOUT_MS = 10000;
const BADGE_COLORS = {
  training: "good", finished: "good", "on the roster": "good", dismissed: "good",
  waiting: "warn", closing: "warn", vacant: "warn", open: "warn",
  upheld: "bad",
};

const query = new URLSearchParams(location.search);
const byId = (id) => document.getElementById(id);
let chart = null;
let lastRead = null;

function element(name, attributes = {}, ...children) {
  const created = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) created.setAttribute(key, value);
  created.append(...children);
  return created;
}

const formatCount = (value) => value.toLocaleString("en");
const formatSteps = (job) => `${formatCount(job.recorded_steps)} of ${formatCount(job.steps)}`;
const jobTitle = (job) => (job.name ? `Job ${job.number}: ${job.name}` : `Job ${job.number}`);
const badge = (text) => element("span", { class: `badge ${BADGE_COLORS[text] ?? ""}` }, text);
const address = (text) => element("code", { title: text }, `${text.slice(0, 8)}…${text.slice(-4)}`);
const muted = (...children) => element("div", { class: "muted" }, ...children);

// An element is replaced only if its content has changed, so that focus and selected text survive a poll.
function setChildren(parent, ...children) {
  const wanted = element(parent.tagName, {}, ...children);
  if (wanted.innerHTML !== parent.innerHTML) parent.replaceChildren(...wanted.childNodes);
}

function showText(id, text) {
  setChildren(byId(id), text);
  byId(id).hidden = !text;
}

function fillTable(id, rows, emptyText) {
  const columns = byId(id).tHead.rows[0].cells;
  const cell = (content, index) =>
    element("td", { class: columns[index].className, "data-label": columns[index].textContent }, content);
  const lines = rows.map((row) => element("tr", {}, ...row.map(cell)));
  if (!lines.length) lines.push(element("tr", {}, element("td", { colspan: columns.length, class: "empty" }, emptyText)));
  setChildren(byId(id).tBodies[0], ...lines);
}

function drawList(jobs) {
  byId("list-view").hidden = false;
  showText("title", "Jobs");
  const rows = jobs.map((job) => [
    element("a", { href: `/?job=${job.number}` }, jobTitle(job)), job.model, badge(job.state), formatSteps(job), job.paid, job.budget,
  ]);
  fillTable("jobs", rows, "No job has been posted yet.");
  const oldest = jobs.at(-1)?.number ?? 1;
  byId("older").hidden = oldest === 1;
  byId("older").href = `/?before=${oldest}`;
}

function createChart() {
  const color = (name) => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);
  const size = () => ({ width: byId("chart").clientWidth, height: 280 });
  const axis = { stroke: color("muted"), grid: { stroke: color("line"), width: 1 }, ticks: { show: false } };
  const line = (label, name) => ({ label, stroke: color(name), width: 2, spanGaps: true, value: (_, loss) => loss?.toFixed(4) ?? "–" });
  const wholeSteps = [1, 10, 100, 1e3, 1e4, 1e5, 1e6].flatMap((power) => [power, 2 * power, 5 * power]);
  // A single held-out loss makes no line, so a few of them get dots.
  const hasFewPoints = (plot, index) => plot.data[index].filter((loss) => loss != null).length <= 60;
  const created = new uPlot({
    ...size(),
    scales: { x: { time: false } },
    axes: [{ ...axis, space: 80, incrs: wholeSteps, size: 30 }, axis],
    series: [{ label: "Step" }, line("Training", "train"), { ...line("Held-out", "held-out"), points: { show: hasFewPoints } }],
    cursor: { drag: { x: false } },
  }, [[], [], []], byId("chart"));
  addEventListener("resize", () => created.setSize(size()));
  return created;
}

function drawChart(job) {
  if (!window.uPlot) return showText("chart", "The chart library is missing. Run `make setup` on the coordinator's machine.");
  const curves = [new Map(job.training_loss), new Map(job.held_out_loss)];
  const steps = [...new Set(curves.flatMap((curve) => [...curve.keys()]))].sort((a, b) => a - b);
  chart ??= createChart();
  chart.setData([steps, ...curves.map((curve) => steps.map((step) => curve.get(step) ?? null))]);
}

function drawTiles(job) {
  const newest = (curve) => curve.at(-1)?.[1].toFixed(3) ?? "–";
  const tiles = [
    ["Recorded steps", formatSteps(job.summary)],
    ["Rounds", formatCount(job.rounds)],
    ["Training loss", newest(job.training_loss)],
    ["Held-out loss", newest(job.held_out_loss)],
    ["Paid", job.summary.paid],
    ["Budget", job.summary.budget],
  ];
  setChildren(byId("tiles"), ...tiles.map(([name, value]) => element("div", { class: "tile" }, muted(name), element("b", {}, value))));
}

function drawGrid(grid) {
  const headings = ["Replica", ...grid[0].map((_, stage) => `Stage ${stage}`)];
  setChildren(byId("grid").tHead.rows[0], ...headings.map((text) => element("th", { scope: "col" }, text)));
  const cell = (slot) => element("div", {}, badge(slot.state), " ", slot.worker ? address(slot.worker) : "", muted(`${slot.price} a step`));
  fillTable("grid", grid.map((slots, replica) => [String(replica), ...slots.map(cell)]), "");
}

function drawFindings(job) {
  const verifiers = job.verifiers.flatMap((verifier) => [" ", address(verifier)]);
  setChildren(byId("verifiers"), `A record needs ${job.threshold} of these verifiers:`, ...verifiers);
  const rows = job.findings.map((finding) => [
    element("div", {}, address(finding.worker), muted(`slot ${finding.slot}`)),
    finding.cursor === null ? "" : formatCount(finding.cursor + 1),
    element("div", {}, finding.cause, muted(finding.details)),
    finding.reason,
    address(finding.reporter),
    badge(finding.case),
  ]);
  fillTable("findings", rows, "No step has failed an audit.");
}

function drawJob(job) {
  byId("job-view").hidden = false;
  document.title = `${jobTitle(job.summary)} · Sentinel Market`;
  showText("title", jobTitle(job.summary));
  setChildren(byId("subtitle"), badge(job.summary.state), ` ${job.summary.model} · posted by `, address(job.submitter));
  showText("waits-for", job.waits_for);
  drawTiles(job);
  drawChart(job);
  drawGrid(job.grid);
  drawFindings(job);
}

async function fetchJson(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

async function refresh() {
  try {
    if (query.has("job")) drawJob(await fetchJson(`/api/jobs/${Number(query.get("job"))}`));
    else drawList(await fetchJson(query.has("before") ? `/api/jobs?before=${Number(query.get("before"))}` : "/api/jobs"));
    lastRead = new Date();
    showText("error", "");
  } catch (error) {
    const age = lastRead ? ` These figures are from ${lastRead.toLocaleString()}.` : "";
    showText("error", `The page cannot be updated: ${error.message}.${age}`);
  }
  byId("tiles").classList.toggle("stale", !byId("error").hidden);
}

// A page that nobody sees asks for nothing, so it costs no reads of the chain.
async function poll() {
  if (!document.hidden || lastRead === null) await refresh();
  setTimeout(poll, POLL_MS);
}

poll();
