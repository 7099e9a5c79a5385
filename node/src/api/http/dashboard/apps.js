// The list of apps.

import { sparkline } from "./charts.js";
import { appLink, code, detail, pageHeading, status, table, toneOf } from "./components.js";
import { h } from "./dom.js";
import { formatLatency, formatList, formatNumber, formatPercent, plural } from "./format.js";
import { List } from "./list.js";
import { appHealth, state } from "./state.js";

/** Error rate at the top of a sparkline, so that lower rates look as small as they are. */
const ERROR_RATE_TOP = 0.05;
const TONE_ORDER = ["bad", "warning", "info", "neutral", "good"];

export const NO_APPS = () => ["No apps yet. Create one with ", code("flotilla app apply -f web.toml")];

/** Returns all apps: unhealthy ones first, then by name. */
export function sortedApps() {
  const ranked = [...state.apps.values()].map((app) => ({ app, rank: TONE_ORDER.indexOf(toneOf(appHealth(app.name).state)) }));
  return ranked.sort((a, b) => a.rank - b.rank).map(({ app }) => app);
}

export function appsPage({ params }) {
  const list = new List(params);
  const searchText = ({ name, hosts, listen, targets, poolTargets, labels, team }) => {
    return [name, appHealth(name).state, team, hosts, listen, targets, poolTargets, Object.entries(labels).map((label) => label.join("="))].flat().join(" ");
  };
  return () => {
    const found = list.filter(sortedApps(), searchText);
    const count = found.length < state.apps.size ? `${found.length} of ${state.apps.size}` : found.length;
    const view = (apps) => appTable(apps, list.query.trim().toLowerCase());
    return [pageHeading("Apps", h("span.count", null, count), list.searchBox("Search by name, host or target")), list.show(found, view, NO_APPS())];
  };
}

/** A table of apps. Each row shows the first host, or one that contains `query`. */
export function appTable(apps, query = "") {
  return table(["App", "Hosts and listeners", "Health", "Version", "Nodes", "Requests", "Errors", "p99"], apps.map((app) => appRow(app, query)), "apps");
}

function appRow(app, query) {
  const health = appHealth(app.name);
  const hosts = [...app.hosts].sort((a, b) => b.includes(query) - a.includes(query));
  const listeners = formatList(app.listen, 3);
  const stats = !state.isDisconnected && state.traffic.of(app.name);
  const cells = [
    appLink(app.name),
    hosts.length ? [h("div.host", { title: hosts.join("\n") }, hosts[0]), detail(listeners, hosts.length > 1 && ` · ${plural(hosts.length - 1, "more host")}`)] : listeners,
    status(health.state, health.reason),
    versionText(app),
    nodesText(health),
    stats ? sparkline(stats.rates, `${formatNumber(stats.rate)}/s`) : "–",
    stats ? sparkline(stats.errorRates, formatPercent(stats.errorRate), ERROR_RATE_TOP) : "–",
    stats?.p99Us ? sparkline(stats.latencies, formatLatency(stats.p99Us)) : "–",
  ];
  return { key: app.name, cells };
}

/** The version that serves, and a note on a newer one that is rolling out or has failed. */
export function versionText({ version, servingVersion, failedApply, state: appState }) {
  if (failedApply) return [servingVersion || "–", h("span.detail", { "data-tone": "warning" }, `version ${failedApply.version} failed`)];
  const note = { "rolling out": "rolling out", paused: "rollout paused", "rolling back": "rolling back" }[appState];
  return note ? [servingVersion ? `${servingVersion} → ${version}` : version, detail(note)] : version;
}

export function nodesText({ state: healthState, nodesServing, nodesUnknown, nodesDesired }) {
  return healthState === "unknown" ? "–" : [`${nodesServing} of ${nodesDesired}`, nodesUnknown > 0 && detail(`${nodesUnknown} unknown`)];
}
