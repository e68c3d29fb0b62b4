// This module chooses the view by the address, polls the coordinator for it, and handles the page's few controls.

import { renderAccount } from "./account.js";
import { runWalletAction } from "./backing.js";
import { renderCase } from "./case.js";
import { element, patch } from "./dom.js";
import { toPlainText, toSentence } from "./format.js";
import { renderJob } from "./job.js";
import { renderJobs } from "./jobs.js";
import { renderMarket } from "./market.js";
import { restorePlace, switchPlace } from "./places.js";
import { renderRun } from "./run.js";
import { findHashForQuery, renderSearch } from "./search.js";
import { notice, paragraph, useNames } from "./components.js";
import { discoverWallets } from "./wallet.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 15000;
const JOIN_PATH = `/api/join?origin=${encodeURIComponent(location.origin)}`;
const ROUTES = [
  // A join line opens the market too.
  {
    pattern: /^(#\/?|#\/install|#[0-9a-f]{32})?$/,
    paths: () => ["/api/market", JOIN_PATH, "/api/runs"],
    render: renderMarket,
  },
  { pattern: /^#\/run\/([1-9]\d{0,14})$/, paths: (pool) => [`/api/runs/${pool}`, JOIN_PATH], render: renderRun },
  { pattern: /^#\/jobs(?:\/([1-9]\d{0,8}))?$/, paths: (page = 1) => [`/api/jobs?page=${page}`], render: renderJobs },
  {
    pattern: /^#\/job\/([1-9]\d{0,14})(?:\/worker\/(\d{1,3}-\d{1,9}))?$/,
    paths: (number, worker) => [`/api/jobs/${number}${worker ? `?worker=${worker}` : ""}`, JOIN_PATH],
    render: renderJob,
  },
  {
    pattern: /^#\/account\/(0x[0-9a-fA-F]{40})(?:\/pools\/([1-9]\d{0,8}))?$/,
    paths: (address, page = 1) => [`/api/accounts/${address}`, `/api/accounts/${address}/pools?page=${page}`],
    render: renderAccount,
    optionalPath: 1, // The pools need many calls of the chain, so the coordinator refuses them first when it is busy.
  },
  {
    pattern: /^#\/case\/([0-9a-f]{64}|[1-9]\d{0,14}-[1-9]\d{0,2})$/,
    paths: (id) => [`/api/cases/${id}`],
    render: renderCase,
  },
  {
    pattern: /^#\/search\/([^&#]+)$/,
    paths: (query) => [`/api/search?query=${query}`],
    render: renderSearch,
    isReadOnce: true, // A search scans the coordinator's index.
  },
];

const main = document.querySelector("main");
// The view in the address bar: its route, its API paths, their newest responses, the visitor's choices, and the session
// with a wallet.
let activeView = null;
// The sessions by address. A pledge goes on while its backer visits another view, and must not be forgotten.
const sessions = new Map();

class RefusedError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

// Strangers have written many of the strings, so all of them are cleaned here.
const cleanString = (_, value) => (typeof value === "string" ? toPlainText(value) : value);

async function fetchJson(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.ok) return JSON.parse(await response.text(), cleanString);
  // The coordinator refuses with a sentence. Anything else comes from a proxy in front of it.
  if (!response.headers.get("Content-Type")?.startsWith("text/plain")) throw new Error(response.statusText);
  throw new RefusedError(response.status, await response.text());
}

function showMessage(title, text) {
  document.title = `${title} · Sentinel Market`;
  patch(
    main,
    element(
      "div",
      { class: "message", "data-key": "message" },
      element("h1", {}, title),
      paragraph(text),
      activeView.route !== ROUTES[0] && paragraph(element("a", { href: "#/" }, "Go to the market")),
    ),
  );
}

function showConnection(state, outage = "") {
  const indicator = document.getElementById("connection");
  indicator.className = `connection ${state.toLowerCase()}`;
  patch(indicator, state);
  patch(document.getElementById("outage"), notice("bad", outage));
}

function showView() {
  const { route, responses, choices, session } = activeView;
  useNames(responses[0].names);
  const { title, content, redirect } = route.render(responses, choices, session);
  if (redirect) return location.replace(redirect);
  document.title = `${title} · Sentinel Market`;
  patch(main, content);
}

function showFailure(error) {
  const reason = error instanceof RefusedError ? toSentence(error.message) : "The coordinator does not answer.";
  if (error.status === 404) {
    showConnection("Live");
    showMessage("Not found", reason);
  } else if (activeView.responses) {
    showConnection(
      "Offline",
      `${reason} These figures are from ${activeView.readAt.toLocaleTimeString("en-GB")}. The page keeps trying.`,
    );
  } else {
    showConnection("Offline");
    showMessage("This view cannot be loaded", `${reason} The page keeps trying.`);
  }
}

async function refresh(view) {
  const read = (path, index) =>
    index === view.route.optionalPath ? fetchJson(path).catch(() => null) : fetchJson(path);
  try {
    view.responses = await Promise.all(view.paths.map(read));
    view.readAt = new Date();
  } catch (error) {
    if (view === activeView) showFailure(error);
    return;
  }
  if (view !== activeView) return;
  showConnection("Live");
  showView();
  // A refund can open at any time. The wallet's node may fail or hang, so nothing waits for it.
  view.session.backer?.readFunds().then(redraw, () => {});
}

async function navigate() {
  const route = ROUTES.find(({ pattern }) => pattern.test(location.hash));
  // `part` is a job's worker, or the page of an account's pools.
  const [, id, part] = route?.pattern.exec(location.hash) ?? [];
  if (!sessions.has(location.hash)) sessions.set(location.hash, {});
  const session = sessions.get(location.hash);
  const place = switchPlace(activeView?.choices);
  const choices = place?.choices ?? {};
  const view = { route, id, paths: route?.paths(id, part), responses: null, readAt: null, choices, session };
  if (activeView?.responses && activeView.route === route && activeView.id === id) {
    // A job or an account stays on the screen, and keeps the focus, while another of its parts loads.
    Object.assign(view, { responses: activeView.responses, readAt: activeView.readAt, choices: activeView.choices });
  } else {
    main.replaceChildren(element("div", { class: "loading", role: "status", "data-key": "loading" }, "Loading…"));
    scrollTo(0, 0);
    if (activeView) main.focus({ preventScroll: true });
  }
  activeView = view;
  if (!route) return showMessage("Not found", "This address names no run, job, account or case.");
  await refresh(view);
  if (view !== activeView) return;
  if (place) restorePlace(place);
  else if (id === "#/install") document.getElementById("install")?.scrollIntoView();
  else if (part) document.getElementById("worker")?.scrollIntoView({ block: "nearest" });
  while (view === activeView && !(route.isReadOnce && view.responses)) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    // A page that nobody sees asks for nothing.
    if (view === activeView && (!document.hidden || !view.responses)) await refresh(view);
  }
}

async function copyToClipboard(button) {
  const code = button.previousElementSibling;
  let outcome = "Copied";
  try {
    await navigator.clipboard.writeText(code.textContent);
  } catch {
    getSelection().selectAllChildren(code); // Without HTTPS a page may not use the clipboard.
    outcome = "Selected";
  }
  patch(button, outcome);
  button.ariaLabel = button.ariaLabel.replace(/^\w+/, outcome); // A screen reader must say what the button shows.
}

function choose({ name, value }) {
  activeView.choices[name] = value;
  showView();
}

// A wallet can answer while another view is loading.
const redraw = () => activeView.responses && showView();

function useWallet({ target }) {
  const button = target.closest("[data-action]");
  if (button) runWalletAction(button.dataset, { run: activeView.responses[0], session: activeView.session, redraw });
}

const search = document.getElementById("search");
search.addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = findHashForQuery(search.query.value.trim());
  search.reset();
});
main.addEventListener("click", ({ target }) => target.matches(".copy") && copyToClipboard(target));
main.addEventListener("click", ({ target }) => target.matches("button[name]") && choose(target));
main.addEventListener("click", useWallet);
main.addEventListener("submit", (event) => event.preventDefault()); // Enter has clicked the form's button already.
addEventListener("hashchange", navigate);
navigate();
discoverWallets(redraw);
