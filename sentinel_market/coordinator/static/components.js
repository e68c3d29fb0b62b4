// The components that all views share. Each function returns DOM elements.

import { element } from "./dom.js";
import { capitalize, formatClock, formatCount, formatTime } from "./format.js";

const TONES = {
  good: ["training", "running", "finished", "available", "online"],
  accent: ["funding", "full", "verifier", "owner", "busy", "joining"],
  warn: [
    "unaccepted",
    "waiting",
    "closing",
    "interrupted",
    "settling",
    "tainted",
    "vacant",
    "struck out",
    "open",
    "refused",
    "undecided",
  ],
  bad: ["stalled", "untrained", "damaged", "failed", "rejected", "slashed", "banned"],
};
const getTone = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "";

export const badge = (state, tone = getTone(state)) => element("span", { class: `badge ${tone}` }, capitalize(state));
export const note = (...children) => element("p", { class: "note" }, children);
export const paragraph = (...children) => element("p", {}, children);
export const emptyState = (...children) => element("p", { class: "empty" }, children);
export const strong = (...children) => element("strong", {}, children);
export const twoLines = (first, second) => element("div", {}, element("div", {}, first), second && note(second));

/** Return the parts of a text, with a code element for each `command`. */
const markCommands = (text) =>
  text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? element("code", {}, part) : part));

/** Return a coloured box with a text or with elements, unless the content is empty. */
export function notice(tone, content) {
  const children = [content].flat().map((part) => (typeof part === "string" ? markCommands(part) : part));
  return content && element("p", { class: `notice ${tone}`, "data-key": "notice" }, children);
}

let names = {};
/** Set the names that owners have chosen, by address, for the view that is rendered next. */
export function useNames(chosen = {}) {
  names = chosen;
}

/** Return the parts of a sentence, with a link in place of each address. The odd parts of the split are addresses. */
export const linkAccounts = (sentence) =>
  sentence.split(/\b(0x[0-9a-fA-F]{40})\b/).map((part, index) => (index % 2 === 1 ? accountLink(part) : part));

const shortHex = (hex) => element("span", { class: "hex" }, `${hex.slice(0, 6)}…${hex.slice(-4)}`);

/** Return the name of an account. Anybody can take any name, so the address always stands beside it. */
export const accountName = (address) => [
  names[address] && [element("span", { class: "name" }, names[address]), " "],
  shortHex(address),
];
export const accountLink = (address) =>
  element("a", { class: "account", href: `#/account/${address}`, title: address }, accountName(address));

/** Return the hash of a transaction, as a link if its chain has a block explorer. */
export const transactionLink = ({ hash, url }) =>
  element(url ? "a" : "span", { href: url, rel: url && "noreferrer", title: `Transaction ${hash}` }, shortHex(hash));
export const caseLink = (id, text = `Case ${id.slice(0, 8)}`) => element("a", { href: `#/case/${id}` }, text);
export const jobLink = (number, text = `Job ${number}`) => element("a", { href: `#/job/${number}` }, text);
export const runLink = (pool, text = `Pool ${pool}`) => element("a", { href: `#/run/${pool}` }, text);
export const installLink = () => element("a", { href: "#/install" }, "install the client");
export const jobTitle = (job) => (job.name ? `Job ${job.number} · ${job.name}` : `Job ${job.number}`);

export function card(title, { hint, action }, ...children) {
  const heading = element("div", {}, element("h2", {}, title), hint && note(hint));
  const head = element("div", { class: "card-head" }, heading, action);
  return element("section", { class: "card", "aria-label": title, "data-key": title }, head, children);
}

// These controls store their value under `name` in the choices that `app.js` passes to the view.
export const choiceButton = (name, value, label, attributes = { class: "button" }) =>
  element("button", { type: "button", name, value, ...attributes }, label);

export function tabs(name, options, chosen) {
  const tab = ([value, label]) => choiceButton(name, value, label, { "aria-pressed": String(value === chosen) });
  return element("div", { class: "tabs", role: "group", "aria-label": capitalize(name) }, options.map(tab));
}

/** Return the top of a view below the market. `trail` has the links that lead to it. */
export function pageHead({ trail = [], title, badges, subtitle }) {
  const links = [element("a", { href: "#/" }, "Market"), ...trail];
  return element(
    "div",
    { class: "page-head", "data-key": "head" },
    element(
      "nav",
      { "aria-label": "Breadcrumb" },
      links.map((link) => [link, element("span", { "aria-hidden": "true" }, "/")]),
    ),
    element("div", { class: "title" }, element("h1", {}, title), badges),
    subtitle,
  );
}

/** Return a row of large figures. Each is a label, a value, and what stands below it. */
export function keyFigures(...entries) {
  const figure = ([label, value, detail]) =>
    element(
      "div",
      {},
      element("dt", {}, label),
      element("dd", { class: "value" }, value),
      detail && element("dd", { class: "note" }, detail),
    );
  return element("dl", { class: "figures" }, entries.map(figure));
}

/** Return a list of labels with their values. */
export function descriptionList(entries) {
  const fact = ([label, value]) => element("div", {}, element("dt", {}, label), element("dd", {}, value));
  return element("dl", { class: "facts" }, entries.filter(Boolean).map(fact));
}

/** Return an item of a list of `events`. Further links may follow its sentence. */
export const eventItem = (event, ...links) =>
  element(
    "li",
    { class: event.kind },
    element("time", { title: formatTime(event.time) }, formatClock(event.time)),
    element(
      "p",
      {},
      linkAccounts(event.text),
      [event.case_id && caseLink(event.case_id), ...links].map((link) => link && [" ", link]),
    ),
    transactionLink(event.transaction),
  );

export const progressBar = (job) =>
  element("progress", { value: job.recorded_steps, max: job.steps, "aria-label": `Steps of job ${job.number}` });
export const formatSteps = (job) => `${formatCount(job.recorded_steps)} of ${formatCount(job.steps)}`;
export const stepsCell = (job) => element("div", { class: "steps" }, formatSteps(job), progressBar(job));

/** Return a table with a row for each item. A column has a `title`, a `cell` function, and perhaps `isNumber`. */
export function table(items, { key, columns, whenEmpty }) {
  if (!items.length) return emptyState(whenEmpty);
  const style = (column) => column.isNumber && "number";
  const heading = (column) => element("th", { scope: "col", class: style(column) }, column.title);
  const row = (item, index) =>
    element(
      "tr",
      { "data-key": key(item, index) },
      columns.map((column) => element("td", { class: style(column), "data-label": column.title }, column.cell(item))),
    );
  return element(
    "table",
    {},
    element("thead", {}, element("tr", {}, columns.map(heading))),
    element("tbody", {}, items.map(row)),
  );
}

/** Return a text with a button that copies it. A line breaks between words, and not inside an option. */
export const copyable = (text, name) =>
  element(
    "div",
    { class: "copyable" },
    element(
      "code",
      {},
      text.split(" ").map((word, index) => [index > 0 && " ", element("span", {}, word)]),
    ),
    element("button", { type: "button", class: "copy", "aria-label": `Copy ${name}` }, "Copy"),
  );

/** Return an item of a list of `commands`. */
export const commandItem = (title, command, help) =>
  element("li", { "data-key": title }, element("h3", {}, title), copyable(command, title), help && note(help));

export const JOIN_HELP = "It shows the stake at risk, and asks before it starts to work or stakes your own money.";

/** Return the command that downloads a model, and what its user must do first. */
export function pullCommand(command, { isPool }) {
  const walletHelp = isPool && [
    " For a wallet's pledge, run ",
    element("code", {}, "sentinel key import backer"),
    ", and add ",
    element("code", {}, "--key backer"),
    " when you pull.",
  ];
  return [copyable(command, "the command that downloads the model"), note("First ", installLink(), ".", walletHelp)];
}
