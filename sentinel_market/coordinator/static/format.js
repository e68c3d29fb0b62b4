// Numbers as people read them. Amounts of money arrive as text, because they do not fit in a float.

export const formatCount = (value) => value.toLocaleString("en");
export const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
export const formatCompact = (value) =>
  value.toLocaleString("en", { maximumSignificantDigits: 3, notation: "compact" });
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const toSentence = (text) => capitalize(text).replace(/\.?$/, ".");

/** Return a text without controls that reorder it, piles of accents, or runs of empty lines. */
export const toPlainText = (text) =>
  text
    .replace(/\p{Bidi_Control}|(?![\n\t])\p{Cc}/gu, "")
    .replace(/(\p{M}{4})\p{M}+/gu, "$1")
    .replace(/\n\s*\n/g, "\n\n");

export function formatFigure(value) {
  const isExtreme = value !== 0 && (Math.abs(value) < 1e-4 || Math.abs(value) >= 1e6);
  const notation = isExtreme ? "scientific" : "standard";
  return value.toLocaleString("en", { maximumSignificantDigits: 3, notation }).replace("E", "e");
}

/** Return a value with a decimal prefix, such as `31.5 TFLOP/s`. */
export function formatQuantity(value, unit) {
  const prefixes = ["", "k", "M", "G", "T", "P"];
  const power = Math.min(Math.floor(Math.log10(Math.max(value, 1)) / 3), prefixes.length - 1);
  return `${formatFigure(value / 1000 ** power)} ${prefixes[power]}${unit}`;
}

export function formatDuration(seconds) {
  const minutes = Math.round(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (seconds < 60) return `${Math.max(0, Math.round(seconds))} s`;
  if (hours < 1) return `${minutes} min`;
  if (hours < 48) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return plural(Math.round(hours / 24), "day");
}

const formatDate = (seconds, options) => new Date(1000 * seconds).toLocaleString("en-GB", options);
export const formatTime = (seconds) => formatDate(seconds, { dateStyle: "medium", timeStyle: "short" });
export const formatClock = (seconds) =>
  `${formatDate(seconds, { day: "numeric", month: "short" })} ${formatDate(seconds, { timeStyle: "medium" })}`;
/** Return the date of a day that is counted from 1970, in UTC. */
export const formatDay = (day) => formatDate(86400 * day, { day: "numeric", month: "short", timeZone: "UTC" });
