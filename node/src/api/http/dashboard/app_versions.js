// The tabs with an app's spec, and with its versions and the difference between any two of them.

import { hasRole, rollBack } from "./actions.js";
import { button, detail, empty, href, section, select, status, table } from "./components.js";
import { h } from "./dom.js";
import { formatTime } from "./format.js";
import { render } from "./state.js";
import { diffLines, specLines } from "./toml.js";

/** Number of unchanged lines that are shown around a change. */
const CONTEXT_LINES = 3;

const newestFirst = (history) => [...history].sort((a, b) => b.version - a.version);
const versionOptions = (entries) => entries.map(({ version }) => [version, `Version ${version}`]);

/** Sets query parameters of the current page without reloading it. */
function setParams(params, values) {
  for (const [name, value] of Object.entries(values)) params.set(name, value);
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${params}`);
  render();
}

/** Returns the entry of the version that the parameter `name` selects, `fallback` without the parameter, or a message. */
function selected(entries, params, name, fallback) {
  if (!params.has(name)) return fallback;
  return entries.find(({ version }) => String(version) === params.get(name)) ?? { error: `Version ${params.get(name)} is not in the history.` };
}

/** Returns the version of an app that the parameter `version` selects, by default the one whose spec is in effect, as an
 *  `entry` with its `spec` or an `error`, and a `picker` that selects another version. */
export function selectedVersion({ app, spec, history }, params) {
  const entries = newestFirst(history);
  const entry = selected(entries, params, "version", { spec, version: (app.failedApply && app.servingVersion) || app.version });
  return { entry, picker: select("spec-version", "Version", versionOptions(entries), entry.version, (version) => setParams(params, { version })) };
}

export function specTab({ params }) {
  return (description) => {
    const { entry, picker } = selectedVersion(description, params);
    return section("Spec", entry.error ? empty(entry.error) : h("pre.card.source", { tabindex: 0 }, specLines(entry.spec).join("\n")), picker);
  };
}

export function versionsTab({ app: name, params }) {
  let cache = { key: "", lines: [] };
  const diff = (from, to) => {
    if (from.error || to.error) return empty(from.error ?? to.error);
    const key = `${from.generation} ${to.generation}`;
    if (cache.key !== key) cache = { key, lines: diffLines(specLines(from.spec), specLines(to.spec)) };
    return diffView(cache.lines);
  };
  return ({ app, history }) => {
    const entries = newestFirst(history);
    const to = selected(entries, params, "to", entries[0]);
    // A version that never took effect is not what `to` replaced.
    const earlier = entries.slice(entries.indexOf(to) + 1);
    const from = selected(entries, params, "from", earlier.find(({ outcome }) => outcome === "completed") ?? earlier[0] ?? to);
    const picker = (side, label, entry) => select(`diff-${side}`, label, versionOptions(entries), entry.version, (version) => setParams(params, { from: from.version ?? version, to: to.version ?? version, [side]: version }));
    const row = ({ version, timeMs, cause, outcome, keptAfterFailure }, index) => {
      const previous = entries[index + 1];
      const hasFailed = outcome === "failed" || outcome === "rolled back";
      const canRollBack = hasRole("deployer") && !app.isOutOfScope && !hasFailed && version !== app.version && !(app.failedApply && version === app.servingVersion);
      const actions = h("div.actions", null,
        previous && h("a", { href: `${href("apps", name, "versions")}?from=${previous.version}&to=${version}` }, "Changes"),
        h("a", { href: `${href("apps", name, "spec")}?version=${version}` }, "Spec"),
        canRollBack && button("Roll back", () => rollBack(name, version, app.version), `Roll back to version ${version}`));
      const title = [h("strong", null, `Version ${version}`), version === app.servingVersion && h("span.badge", null, "serving")];
      return { key: version, cells: [title, formatTime(timeMs), cause, status(keptAfterFailure ? "failed but kept" : outcome), actions] };
    };
    return [
      entries.length > 1 && section("Changes", diff(from, to), [picker("from", "Compare from", from), detail("→"), picker("to", "Compare to", to)]),
      section("History", table(["Version", "Created", "Cause", "Rollout", ""], entries.map(row))),
    ];
  };
}

/** Shows the changed lines with their context and the headers of the tables that contain them. */
function diffView(lines) {
  const visible = new Set();
  let headers = [];
  lines.forEach(({ sign, text }, index) => {
    // The line after the header of a list entry, such as a route, has its name.
    if (text.startsWith("[[")) headers = [index, index + 1];
    else if (text.startsWith("[")) headers = text.startsWith(`${lines[headers[0]]?.text.slice(1, -2)}.`) ? [...headers.slice(0, 2), index] : [index];
    if (sign === " ") return;
    for (const header of headers) visible.add(header);
    for (let near = index - CONTEXT_LINES; near <= index + CONTEXT_LINES; near++) visible.add(near);
  });
  if (!visible.size) return empty("The specs are identical.");
  const line = ({ sign, text }, index) => {
    if (!visible.has(index)) return (index === 0 || visible.has(index - 1)) && h("span.skipped", null, "  ⋯\n");
    return h({ "+": "ins", "-": "del", " ": "span" }[sign], null, `${sign} ${text}\n`);
  };
  return h("pre.card.source.diff", { tabindex: 0 }, lines.map(line));
}
