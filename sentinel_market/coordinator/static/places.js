// The visitor's place in each entry of the browser's history: the scroll position, the focused link and the choices.
// The browser cannot restore it by itself, because a view is empty until its data arrives.

history.scrollRestoration = "manual";

const places = new Map();
let currentEntry = null;

const findLinks = (href) => [...document.querySelectorAll("main a")].filter((link) => link.href === href);

/** Store the place in the entry that the visitor has just left. Return the place in the new entry, if it has one. */
export function switchPlace(choices) {
  const { href } = document.activeElement;
  places.set(currentEntry, { top: scrollY, href, index: findLinks(href).indexOf(document.activeElement), choices });
  currentEntry = history.state ?? Math.random();
  history.replaceState(currentEntry, "");
  return places.get(currentEntry);
}

export function restorePlace({ top, href, index }) {
  findLinks(href)[index]?.focus({ preventScroll: true });
  scrollTo(0, top);
}
