// Small elements that several pages share.

import { h } from "./dom.js";
import { capitalize } from "./format.js";

/** The colour of each state that the API reports. Other states, such as `unknown`, are grey. */
const TONES = {
  good: ["healthy", "up", "in sync", "ready", "completed", "done", "valid", "active"],
  warning: ["degraded", "warning", "partly up", "drifting", "paused", "maintenance", "rolled back", "failed but kept", "expiring"],
  bad: ["critical", "down", "failing", "failed", "rolling back", "expired", "error"],
  info: ["info", "pending", "deleting", "draining", "progressing", "awaiting promotion", "queued", "in progress", "waiting", "waiting for DNS", "ordering"],
};

export const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "neutral";

/** A state with a coloured marker, and optionally its reason below. */
export const status = (state, reason) => [h("span.status", { "data-tone": toneOf(state) }, state), reason && h("span.detail", { title: reason }, reason)];

/** Returns the URL fragment of a page: `href("apps", "web")` is `#/apps/web`. */
export const href = (...segments) => `#/${segments.map(encodeURIComponent).join("/")}`;
export const appLink = (name) => h("a.name", { href: href("apps", name) }, name);
export const nodeLink = (name) => h("a.name", { href: href("nodes", name) }, name);

/** The first `max` apps as links, and the number of the others. */
export function appLinks(names, max = 3) {
  const links = names.slice(0, max).map((name, index) => [index > 0 && ", ", appLink(name)]);
  return [links, names.length > max && ` and ${names.length - max} more`];
}

export const empty = (...content) => h("p.card.empty", null, content);
export const code = (text) => h("code", null, text);
/** A message in which the parts between backticks are shown as code. */
export const withCode = (message) => message.split(/`([^`]+)`/).map((part, index) => (index % 2 ? code(part) : part));
export const detail = (...content) => h("span.detail", null, content);
export const lines = (items) => items.map((item) => h("div", null, item));
export const button = (label, onclick, description) => h("button.small", { type: "button", onclick, "aria-label": description }, label);

/** The heading of a page. `extras` follow the title, and `controls` are aligned to the right. */
export const pageHeading = (title, extras, controls) => h("div.heading", { id: "page-heading" }, h("h1", null, title), extras, controls && h("div.controls", null, controls));

export function section(title, content, controls) {
  const heading = h("div.heading", null, h("h2", null, title), controls && h("div.controls", null, controls));
  return h("section", { id: title.toLowerCase().replaceAll(" ", "-") }, heading, content);
}

/** A table. Each row is `{ key, cells }`. On a narrow screen, each row becomes a block of labelled values. */
export function table(headings, rows, className = "stacked") {
  const head = h("tr", null, headings.map((heading) => h("th", { scope: "col" }, heading)));
  const row = ({ key, cells }) => h("tr", { "data-key": key }, cells.map((cell, index) => h("td", { "data-label": headings[index] }, h("div", null, cell))));
  return h(`div.card.table.${className}`, null, h("table", null, h("thead", null, head), h("tbody", null, rows.map(row))));
}

/** A list of labelled values, from pairs. Pairs without a value are left out. */
export function properties(pairs) {
  return h("dl.card.properties", null, pairs.filter(([, value]) => value).map(([label, value]) => h("div", null, h("dt", null, label), h("dd", null, value))));
}

/** Renders a resource from `poll` with `view(value)`, below its error if it has one. */
export function loaded(resource, view) {
  const error = resource.error && h("p.callout", { "data-key": "error", "data-tone": "warning" }, `${capitalize(resource.error)}.`);
  return [error, resource.value ? view(resource.value) : !error && empty("Loading …")];
}

/** A group of buttons of which one is selected. `options` maps each value to its label. */
export function segmented(label, options, selected, onSelect) {
  const option = ([value, text]) => h("button", { type: "button", "data-key": value, "aria-pressed": String(value === selected), onclick: () => onSelect(value) }, text);
  return h("div.segmented", { role: "group", "aria-label": label }, Object.entries(options).map(option));
}

/** A drop-down list. `options` is a list of pairs of a value and its label. */
export function select(id, label, options, selected, onSelect) {
  const option = ([value, text]) => h("option", { value, "data-key": value, selected: String(value) === String(selected) && "" }, text);
  return h("select", { id, "aria-label": label, onchange: (event) => onSelect(event.target.value) }, options.map(option));
}
