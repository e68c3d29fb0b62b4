// The search: the addresses that a query names by itself, and the matches that the coordinator finds for the others.

import { element } from "./dom.js";
import { accountLink, card, caseLink, emptyState, jobLink, pageHead, runLink } from "./components.js";

const LINKS = { account: accountLink, case: caseLink, job: jobLink, run: runLink };
const MAX_QUERY = 100; // A link may be longer, but the coordinator refuses a longer query.
const NO_MATCH =
  "Nothing has this id or name. Type a job's number, a name, or the start of an address, a case's id or a job's " +
  'transaction. For a pool, type "pool 7".';

export function findHashForQuery(query) {
  if (query.startsWith(`${location.origin}/`)) return new URL(query).hash || "#/";
  // A heading has a name after its number. A number without a word may be a name, so the coordinator decides.
  const job = query.match(/^(?:job ?#?|#)([1-9]\d{0,14})(?: · .*)?$/i);
  if (job) return `#/job/${job[1]}`;
  const pool = query.match(/^(?:pool|run) ?([1-9]\d{0,14})(?: · .*)?$/i);
  if (pool) return `#/run/${pool[1]}`;
  const finding = query.match(/^(?:finding )?([1-9]\d{0,14}-[1-9]\d{0,2})$/i);
  if (finding) return `#/case/${finding[1]}`;
  if (/^0x[0-9a-f]{40}$/i.test(query)) return `#/account/${query.toLowerCase()}`;
  return `#/search/${encodeURIComponent([...query].slice(0, MAX_QUERY).join(""))}`;
}

export function renderSearch([{ query, matches }]) {
  const item = ({ kind, id, name }) => element("li", {}, LINKS[kind](id), name && [" · ", element("bdi", {}, name)]);
  const links = matches.map(item);
  return {
    title: "Search",
    redirect: matches.length === 1 && `#/${matches[0].kind}/${matches[0].id}`,
    content: [
      pageHead({ title: "Search", subtitle: element("bdi", {}, query) }),
      card("Matches", {}, links.length ? element("ul", { class: "risks" }, links) : emptyState(NO_MATCH)),
    ],
  };
}
