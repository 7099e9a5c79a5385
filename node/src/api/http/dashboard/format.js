// Formats numbers, times and messages for display.

export const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** Orders names as people do: n2 before n10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;
export const sortBy = (items, field) => [...items].sort((a, b) => compareNames(a[field], b[field]));

/** Joins the first `max` items, and counts the rest. */
export function formatList(items, max = Infinity) {
  return items.slice(0, max).join(", ") + (items.length > max ? ` and ${items.length - max} more` : "");
}

const round = (value, digits) => Number(value.toPrecision(digits));

export function formatNumber(value) {
  if (value >= 999_500) return `${round(value / 1e6, 3)} M`;
  if (value >= 9950) return `${round(value / 1000, 3)} k`;
  return String(value >= 100 ? Math.round(value) : round(value, value >= 1 ? 3 : 2));
}

export const formatPercent = (ratio) => (ratio > 0 && ratio < 0.001 ? "< 0.1 %" : `${round(100 * ratio, 2)} %`);

export function formatLatency(micros) {
  if (micros < 999.5) return `${Math.round(micros)} µs`;
  return micros < 995_000 ? `${round(micros / 1000, 2)} ms` : `${round(micros / 1e6, 2)} s`;
}

export function formatDuration(ms) {
  const seconds = Math.max(Math.round(ms / 1000), 0);
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} days`;
}

export const formatBytes = (bytes) => (bytes < 2 ** 20 ? `${Math.round(bytes / 2 ** 10)} KiB` : `${formatNumber(bytes / 2 ** 20)} MiB`);

const timeFormat = (options) => new Intl.DateTimeFormat([], { hourCycle: "h23", ...options }).format;
export const formatMinute = timeFormat({ hour: "2-digit", minute: "2-digit" });
export const formatSecond = timeFormat({ hour: "2-digit", minute: "2-digit", second: "2-digit" });
export const formatDate = timeFormat({ dateStyle: "medium" });
const formatDayAndMinute = timeFormat({ day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

/** Formats the time of day, with the date unless it is today. */
export const formatTime = (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? formatSecond(ms) : formatDayAndMinute(ms));
