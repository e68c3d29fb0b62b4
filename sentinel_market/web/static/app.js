"use strict";
// The live page: reads the coordinator's JSON and draws it. Text from elsewhere is only ever set as textContent.

const POLL_MS = 2000;
const TIMEOUT_MS = 10000;
// `zoom`: the query of the steps that were selected in the chart. `read`: when the figures were last read whole.
const state = { decimals: 18, job: null, names: new Map(), zoom: "", chart: null, marks: [], read: null, timer: null, generation: 0 };
const $ = (id) => document.getElementById(id);

async function get(path) {
  const response = await fetch(path, { headers: { Accept: "application/json" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const body = await response.json();
  if (!response.ok && path !== "/healthz") throw new Error(body.error ? body.error.message : `status ${response.status}`);
  return body;
}

function node(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

const whole = (value) => Math.round(value).toLocaleString("en");
const short = (address) => `${address.slice(0, 8)}…${address.slice(-4)}`;
const account = (address) => node("span", { title: address, class: "name" }, state.names.get(address.toLowerCase()) ?? short(address));

// Base units (a decimal string) as `show_amount` of the Python side shows them; exact in the title.
function tokens(units) {
  const exact = `${units}e-${state.decimals}`, tiny = Number(exact) > 0 && Number(exact) < 0.01;
  const digits = tiny ? { minimumSignificantDigits: 2, maximumSignificantDigits: 2 } : { minimumFractionDigits: 2, maximumFractionDigits: 2 };
  const shown = new Intl.NumberFormat("en", { ...digits, useGrouping: false, roundingMode: "halfEven" }).format(exact);
  return node("span", { title: `${units} base units` }, shown);
}

const money = (units) => `${tokens(units).textContent} tokens`;

// Keeps the children that have not changed, and with them focus, selected text and opened numbers.
const drawnAs = new WeakMap();
function update(parent, children) {
  const old = new Map([...parent.children].map((one) => [drawnAs.get(one), one]));
  const wanted = children.map((one) => {
    const html = one.outerHTML, kept = old.get(html) ?? one;
    old.delete(html);
    drawnAs.set(kept, html);
    return kept;
  });
  for (const one of [...parent.children]) if (!wanted.includes(one)) one.remove();
  wanted.forEach((one, index) => {
    if (parent.children[index] !== one) parent.insertBefore(one, parent.children[index] ?? null);
  });
}

function rows(id, lines, empty) {
  const body = $(id).tBodies[0];
  const columns = $(id).tHead.rows[0].cells;
  const made = lines.map((cells) => {
    const row = node("tr");
    cells.forEach((cell, index) => row.append(node("td", { class: columns[index].className, "data-label": columns[index].textContent }, cell)));
    return row;
  });
  if (!made.length) made.push(node("tr", {}, node("td", { colspan: columns.length, class: "empty" }, empty)));
  update(body, made);
}

const badge = (text, kind) => node("span", { class: `badge ${kind}` }, text);

function workerState(worker) {
  if (worker.banned) return badge("banned", "bad");
  if (worker.state === "terminated") return badge("terminated", "bad");
  if (worker.quarantine_seats) return badge("quarantined", "warn");
  return badge(worker.state, worker.state === "claimed" || worker.state === "active" ? "good" : "");
}

const KINDS = { violation: "bad", quarantine: "bad", suspect: "warn", cleared: "good", "false-alarm": "warn", inconclusive: "" };

function verdict(sentence, numbers) {
  return sentence && node("div", {}, sentence, numbers ? node("details", {}, node("summary", {}, "Numbers"), numbers) : "");
}

function drawTiles(job, workers, curve) {
  const newest = (values) => values.findLast((one) => one !== null)?.toFixed(3) ?? "–";
  const rate = curve.tokens_per_second;
  const suspects = workers.reduce((sum, one) => sum + one.suspects, 0);
  const quarantined = workers.filter((one) => one.quarantine_seats > 0).length;
  const banned = workers.filter((one) => one.banned).length;
  const tiles = [
    [job.steps ? `Steps of ${whole(job.steps)}` : "Steps", whole((job.last_step ?? -1) + 1)],
    ["Loss", newest(curve.loss)],
    ["Validation loss", newest(curve.validation_loss)],
    ["Tokens a second", rate === null ? "–" : whole(rate)],
    ["Suspect frames", whole(suspects)],
    ["Quarantined", String(quarantined)],
    ["Banned", String(banned)],
  ];
  $("tiles").replaceChildren(...tiles.map(([name, value]) => node("div", { class: "tile" }, node("span", { class: "muted" }, name), node("b", {}, value))));
}

const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);
const chartSize = () => ({ width: $("chart").clientWidth, height: 280 });

function drawMarks(chart) {
  const { ctx, bbox, scales } = chart;
  ctx.save();
  ctx.fillStyle = colour("bad")();
  for (const step of state.marks.filter((one) => one >= scales.x.min && one <= scales.x.max)) {
    ctx.fillRect(Math.round(chart.valToPos(step, "x", true)), bbox.top, devicePixelRatio, bbox.height);
  }
  ctx.restore();
}

function zoomToSelection(chart) {
  const { left, width } = chart.select;
  if (!width) return;
  const first = Math.max(0, Math.floor(chart.posToVal(left, "x"))), last = Math.ceil(chart.posToVal(left + width, "x"));
  chart.setSelect({ width: 0, height: 0 }, false);
  show({ zoom: `?first=${first}&last=${last}` });
}

function newChart() {
  const axis = { stroke: colour("muted"), grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
  const line = (label, name) => ({ label, stroke: colour(name), width: 2, spanGaps: true, value: (_, loss) => loss?.toFixed(4) ?? "–" });
  const wholeSteps = [1, 10, 100, 1e3, 1e4, 1e5, 1e6].flatMap((one) => [one, 2 * one, 5 * one]);
  // A single validation loss makes no line, so a few of them get dots.
  const few = (chart, index) => chart.data[index].filter((one) => one !== null).length <= 60;
  const chart = new uPlot({
    ...chartSize(),
    scales: { x: { time: false } },
    axes: [{ ...axis, space: 80, incrs: wholeSteps, size: 30 }, axis],
    series: [{ label: "Step" }, line("Training", "train"), { ...line("Validation", "held"), points: { show: few } }],
    cursor: { drag: { setScale: false, dist: 5 } },
    hooks: { draw: [drawMarks], setSelect: [zoomToSelection] },
  }, [[], [], []], $("chart"));
  addEventListener("resize", () => chart.setSize(chartSize()));
  return chart;
}

function drawChart(workers, curve) {
  if (!window.uPlot) return say("readout", "The chart library is missing. On the coordinator's machine, run `make setup`.");
  state.marks = workers.map((one) => one.quarantined_at_step).filter((one) => one !== null);
  state.chart ??= newChart();
  state.chart.setData([curve.steps, curve.loss, curve.validation_loss]);
  const shown = curve.every > 1 ? `One step in ${whole(curve.every)} is shown.` : "Every step is shown.";
  const marks = state.marks.length ? " A red line marks a worker that was caught." : "";
  say("readout", curve.steps.length ? `${shown} Drag over the chart to zoom in.${marks}` : "No step to show.");
  $("unzoom").hidden = !state.zoom;
}

// One word a kind of fault, with how often; what not all reporters list, with how many say so.
function faults(seat, reporters) {
  const counts = new Map(Object.entries(seat.earlier));
  for (const one of seat.faults) {
    const kind = one.said_by === reporters ? one.kind : `${one.kind}, said by ${one.said_by} of ${reporters}`;
    counts.set(kind, (counts.get(kind) || 0) + 1);
  }
  return [...counts].map(([kind, count]) => `${count} × ${kind}`).join("; ");
}

function drawSeats(record) {
  $("record").textContent = record.step === null ? "" : `Cross-audits up to step ${record.step}, as ${record.reporters} of ${record.num_seats} seats report them. Voided: microbatches not paid; charged: recomputes taken off.`;
  rows("seats", record.seats.map((one) => [
    account(one.account), String(one.drawn), `${one.audits_done} / ${one.audits_due}`, faults(one, record.reporters),
    String(one.voided), String(one.charged), `${one.agree} of ${record.reporters}`,
  ]), "No seat has published a record yet.");
}

function draw(job, workers, verdicts, record, ledger, health, curve, zoomed) {
  state.decimals = health.decimals;
  state.names = new Map([
    [job.submitter.toLowerCase(), "Submitter"],
    ...job.seats.map((one) => [one.account.toLowerCase(), `Verifier ${one.seat}`]),
    ...workers.map((one) => [one.account.toLowerCase(), `Worker ${one.slot}`]),
  ]);
  say("status", [...(job.status.kind === "running" ? [] : [job.status.text]), ...job.status.away].join(" "));
  $("status").className = job.status.kind;
  $("tiles").classList.toggle("old", job.status.kind === "silent");
  document.title = `${job.name || `Job ${job.job_id}`} · Sentinel Market`;
  $("title").textContent = job.name || `Job ${job.job_id}`;
  const shapeText = job.stages ? `${job.stages} stages × ${job.replicas} replicas` : "spec not stored here yet";
  const seats = `${job.seats.filter((one) => !one.released).length} seats${job.quorum ? `, quorum ${job.quorum}` : ""}`;
  $("subtitle").replaceChildren(badge(job.state, job.state === "Active" ? "good" : ""), ` ${shapeText} · ${seats}${job.policy ? ` · policy ${job.policy}` : ""} · submitted by `, node("code", { title: job.submitter }, short(job.submitter)));
  drawTiles(job, workers, curve);
  drawChart(workers, zoomed || curve);
  rows("workers", workers.map((one) => [
    one.stage === null ? "–" : String(one.stage),
    one.replica === null ? `slot ${one.slot}` : String(one.replica),
    node("span", {}, account(one.account), " ", node("code", { class: "muted" }, short(one.account))), workerState(one), String(one.suspects),
    verdict(one.sentence, one.quarantine_reason),
  ]), "No slot is claimed yet.");
  rows("verdicts", verdicts.map(({ event, verifier, sentence, numbers }) => [
    String(event.step), `Worker ${event.slot}`, badge(event.kind, KINDS[event.kind] || ""), verdict(sentence, numbers), account(verifier),
  ]), "No verdict to show: nothing was held, nobody was accused.");
  drawSeats(record);
  const purse = ledger.money;
  const parts = [`Budget ${money(purse.budget)}`, `promised ${money(purse.promised)}`, `claimed ${money(purse.claimed)}`];
  if (purse.settled) parts.push(`paid ${money(purse.paid)}`, `fee ${money(purse.fee)}`, `refund ${money(purse.refund)}`);
  $("money").textContent = parts.join(" · ");
  rows("ledger", ledger.rows.map((one) => [
    account(one.account), one.role, tokens(one.earned), tokens(one.pending), tokens(one.claimable), tokens(one.claimed),
    tokens(String(BigInt(one.bonded) + BigInt(one.unbonding))), one.slashed === "0" ? "" : tokens(one.slashed),
  ]), "No money has moved yet.");
  $("health").textContent = `chain ${health.chain_id}, block ${health.indexed_block ?? "–"}`;
  const behind = health.problem && `Money and bans may be old: ${health.problem}. Check the network: \`sentinel doctor\`.`;
  say("trouble", [behind, ...ledger.problems].filter(Boolean).join(" "));
}

// Text between backticks is a command.
function say(id, text) {
  update($(id), text.split("`").map((part, index) => node(index % 2 ? "code" : "span", {}, part)));
  $(id).hidden = !text;
}

async function refresh() {
  const generation = state.generation;
  try {
    const list = await get("/jobs?limit=50");
    if (!list.jobs.length) {
      $("title").textContent = "No job yet";
      $("subtitle").textContent = "Post one with `sentinel job post FILE`.";
      say("trouble", "");
      return;
    }
    if (state.job === null) state.job = list.jobs[0].job_id;
    fillPicker(list.jobs);
    const id = state.job, path = `/jobs/${id}`;
    const [job, workers, verdicts, record, ledger, health, curve, zoomed] = await Promise.all([
      get(path), get(`${path}/workers`), get(`${path}/verdicts?limit=100`), get(`${path}/seats/record`), get(`${path}/ledger`), get("/healthz"),
      get(`${path}/curve`), state.zoom && get(`${path}/curve${state.zoom}`),
    ]);
    if (generation !== state.generation) return;
    draw(job, workers, verdicts, record, ledger, health, curve, zoomed);
    state.read = new Date();
  } catch (error) {
    if (generation !== state.generation) return;
    const old = state.read ? ` These figures are old: they are from ${state.read.toLocaleString()}.` : "";
    say("trouble", `The coordinator cannot be read (${error.message}).${old} Check the network: \`sentinel doctor\`.`);
    $("tiles").classList.add("old");
  } finally {
    if (generation === state.generation) state.timer = setTimeout(refresh, POLL_MS);
  }
}

function fillPicker(jobs) {
  const picker = $("job"), wanted = jobs.map((one) => `${one.job_id}`).join();
  if (picker.dataset.jobs === wanted) return;
  picker.dataset.jobs = wanted;
  picker.replaceChildren(...jobs.map((one) => node("option", { value: one.job_id }, `${one.job_id}: ${one.name || "unnamed"}`)));
  picker.value = String(state.job);
}

function show(changes) {
  clearTimeout(state.timer);
  Object.assign(state, changes, { generation: state.generation + 1 });
  history.replaceState(null, "", `?job=${state.job}`);
  refresh();
}

$("job").addEventListener("change", (event) => show({ job: Number(event.target.value), zoom: "" }));
$("unzoom").addEventListener("click", () => show({ zoom: "" }));
const asked = Number(new URLSearchParams(location.search).get("job"));
if (Number.isSafeInteger(asked) && asked > 0) state.job = asked;
refresh();
