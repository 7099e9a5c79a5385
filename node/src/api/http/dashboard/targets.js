// The health of targets as each node reports it. A red row is a target that is down, a red column is an isolated node,
// and a single red cell is a network problem between one node and one target.

import { appLink, detail, empty, loaded, section, segmented, status, table } from "./components.js";
import { h } from "./dom.js";
import { compareNames, formatList, sortBy } from "./format.js";
import { List } from "./list.js";
import { isReporting, isStale, poll, render, state } from "./state.js";

/** Polls the targets of one app. Returns a function that renders them by pool. */
export function poolsSection(app, signal) {
  const resource = poll(`/v1/targets?${new URLSearchParams({ app })}`, signal, 1000);
  const list = new List();
  const view = (reply) => {
    const rows = allTargets(reply).flatMap((target) => (target.pools.length ? target.pools : ["–"]).map((pool) => ({ ...target, pool })));
    rows.sort((a, b) => compareNames(a.pool, b.pool));
    const leading = ({ pool, target, version, weight, backup, setting }) => [pool || "default", [target, versionBadge(version), backup && h("span.badge", null, "backup")], [weight, setting?.weight !== undefined && detail("overridden")]];
    return list.show(rows, (shown) => matrix(shown, ["Pool", "Target", "Weight"], leading, resource), "The app has no targets.");
  };
  return () => section("Pools", loaded(resource, view));
}

/** Polls the targets of all apps. Returns a function that renders them. */
export function targetsSection(signal) {
  let controller, resource, filter;
  const list = new List();
  const load = (selected) => {
    filter = selected;
    controller?.abort();
    controller = new AbortController();
    resource = poll(`/v1/targets?troubled=${filter === "failing"}`, controller.signal);
    render();
  };
  signal.addEventListener("abort", () => controller.abort());
  load("failing");
  const view = (reply) => {
    if (reply.unreported || isStale(resource)) return empty("The health of the targets is unknown.");
    const silent = state.cluster.nodes.map((node) => node.name).filter((name) => !isReporting(name));
    const emptyText = filter === "all" ? "There are no targets." : `No node reports a failing target.${silent.length ? ` There is no current report from ${formatList(silent, 5)}.` : ""}`;
    return list.show(allTargets(reply), (shown) => matrix(shown, ["App", "Target"], ({ app, target, version }) => [appLink(app), [target, versionBadge(version)]], resource), emptyText);
  };
  return () => section("Target health", loaded(resource, view), segmented("Targets", { failing: "Failing", all: "All" }, filter, load));
}

/** Returns the targets in a response of `/v1/targets`, once per version for an app that runs several versions. */
function allTargets({ targets, targetsByVersion = [] }) {
  const keyOf = ({ app, target }) => `${app} ${target}`;
  const covered = new Set(targetsByVersion.map(keyOf));
  return sortBy([...targetsByVersion, ...targets.filter((target) => !covered.has(keyOf(target)))], "app");
}

const versionBadge = (version) => version > 0 && h("span.badge", null, `version ${version}`);

/** A table with the columns `headings`, filled by `leading(target)`, followed by the health and a column for each node. */
function matrix(targets, headings, leading, resource) {
  const isUnknown = isStale(resource);
  const names = [...new Set(targets.flatMap(({ nodes, unknownNodes }) => [...nodes.map(({ node }) => node), ...unknownNodes]))].sort(compareNames);
  const row = (target) => {
    const reports = new Map(target.nodes.map((report) => [report.node, report]));
    const error = target.nodes.find((report) => report.detail)?.detail;
    const cell = (name) => (target.unknownNodes.includes(name) || (isUnknown && reports.has(name)) ? mark("neutral", "?", "unknown") : reportCell(reports.get(name)));
    return { key: `${target.app} ${target.pool} ${target.target} ${target.version}`, cells: [...leading(target), isUnknown ? status("unknown") : status(target.state, error), ...names.map(cell)] };
  };
  return table([...headings, "Health", ...names], targets.map(row), "stacked.matrix");
}

const mark = (tone, symbol, title) => h("span.cell", { "data-tone": tone, title, role: "img", "aria-label": title }, symbol);

function reportCell(report) {
  if (!report) return mark(null, "·", "not on this node");
  const { endpoints, ejected, failing, detail: error } = report;
  const title = `${endpoints ? `${report.available} of ${endpoints} endpoints pass their health checks` : "no address"}${ejected ? `, ${ejected} ejected` : ""}${error ? `: ${error}` : ""}`;
  const available = Math.min(report.available, endpoints - ejected - failing);
  if (available <= 0) return mark("bad", "✕", title);
  return available < endpoints ? mark("warning", `${available}/${endpoints}`, title) : mark("good", "✓", title);
}
