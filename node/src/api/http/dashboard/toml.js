// Formats specs as TOML, and compares two texts line by line.

/** Keys that come first in a table. The API sorts keys alphabetically. */
const KEY_ORDER = ["name", "description", "labels", "address", "port", "protocol", "hosts", "listen", "match", "targets"];
/** Maximum length of an array or table that is written on one line. */
const INLINE_MAX = 72;
/** Maximum size of the table that finds the shortest diff. Beyond it, all differing lines are shown as replaced. */
const DIFF_CELLS_MAX = 4_000_000;

const isTable = (value) => typeof value === "object" && !Array.isArray(value);
const formatKey = (key) => (/^[\w-]+$/.test(key) ? key : inline(key));

export function sortedEntries(table) {
  const rank = (key) => (KEY_ORDER.includes(key) ? KEY_ORDER.indexOf(key) : KEY_ORDER.length);
  return Object.entries(table).filter(([, value]) => value !== null).sort(([a], [b]) => rank(a) - rank(b));
}

/** Formats a value on one line. Control and direction characters are escaped, so that they cannot disguise a change. */
export function inline(value) {
  if (Array.isArray(value)) return `[${value.map(inline).join(", ")}]`;
  if (isTable(value)) return Object.keys(value).length ? `{ ${assignments(value).join(", ")} }` : "{}";
  return JSON.stringify(value).replace(/[\u007f-\u009f\u061c\u200b-\u200f\u2028-\u202e\u2066-\u2069]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Returns `key = value` for each entry of a table. */
export const assignments = (table) => sortedEntries(table).map(([key, value]) => `${formatKey(key)} = ${inline(value)}`);

/** Returns the lines of a spec file with this app. */
export const specLines = (spec) => ["[[app]]", ...tableLines(spec, ["app"])];

function tableLines(table, path) {
  const [values, sections] = [[], []];
  for (const [key, value] of sortedEntries(table)) {
    const inner = [...path, formatKey(key)];
    const isLong = inline(value).length > INLINE_MAX;
    // The layout of the app's own tables does not depend on their length, so that a small change has a small diff.
    const isSection = path.length === 1 || path.at(-1) === "pool" || isLong;
    if (isTable(value) && isSection) {
      const content = tableLines(value, inner);
      sections.push(...(content[0] === "" ? [] : ["", `[${inner.join(".")}]`]), ...content);
    } else if (Array.isArray(value) && value.length && value.every(isTable) && isSection && key !== "targets") {
      for (const item of value) sections.push("", `[[${inner.join(".")}]]`, ...tableLines(item, inner));
    } else if (Array.isArray(value) && (isLong || key === "targets")) {
      values.push(`${formatKey(key)} = [`, ...value.map((item) => `  ${inline(item)},`), "]");
    } else {
      values.push(`${formatKey(key)} = ${inline(value)}`);
    }
  }
  return [...values, ...sections];
}

/** Returns the lines of both texts as `{ sign, text }`, where `sign` is "-" (removed), "+" (added) or " " (unchanged). */
export function diffLines(before, after) {
  const marked = (sign, lines) => lines.map((text) => ({ sign, text }));
  let [head, tail] = [0, 0];
  const shorter = Math.min(before.length, after.length);
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [old, fresh] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  const middle = old.length * fresh.length > DIFF_CELLS_MAX ? [...marked("-", old), ...marked("+", fresh)] : shortestDiff(old, fresh);
  return [...marked(" ", before.slice(0, head)), ...middle, ...marked(" ", before.slice(before.length - tail))];
}

function shortestDiff(before, after) {
  // `common[i][j]` is the length of the longest common subsequence of `before.slice(i)` and `after.slice(j)`.
  const common = Array.from({ length: before.length + 1 }, () => new Uint16Array(after.length + 1));
  for (let i = before.length - 1; i >= 0; i--) {
    for (let j = after.length - 1; j >= 0; j--) {
      common[i][j] = before[i] === after[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  for (let [i, j] = [0, 0]; i < before.length || j < after.length; ) {
    if (before[i] === after[j]) lines.push({ sign: " ", text: before[i++] }), j++;
    else if (j === after.length || (i < before.length && common[i + 1][j] >= common[i][j + 1])) lines.push({ sign: "-", text: before[i++] });
    else lines.push({ sign: "+", text: after[j++] });
  }
  return lines;
}
