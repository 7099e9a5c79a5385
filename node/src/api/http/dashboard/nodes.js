// The list of nodes, and the page of one node.

import { drain, hasRole, undrain } from "./actions.js";
import { trafficSection } from "./charts.js";
import { appLink, button, empty, lines, loaded, nodeLink, pageHeading, properties, section, status, table, toneOf } from "./components.js";
import { h } from "./dom.js";
import { eventList } from "./events.js";
import { formatBytes, formatDuration, formatNumber, formatTime, plural, sortBy } from "./format.js";
import { problemCard } from "./health.js";
import { List } from "./list.js";
import { appHealth, isReporting, nodeHealth, poll, state } from "./state.js";
import { targetsSection } from "./targets.js";

const EVENTS_SHOWN = 20;

const location = ({ region, zone }) => [region, zone].filter(Boolean).join(" / ");
/** Returns `text` if the node's measurements are current. */
const measured = ({ name }, text) => (isReporting(name) ? text : "unknown");

/** Says on which ports load balancers send a node clients, and why not. */
function readiness({ name }) {
  const describe = ({ ports, ready, reason }) => `${ready ? "yes" : "no"}${ports.length > 0 ? ` on ${ports.join(", ")}` : ""}: ${reason}`;
  const { ports = [] } = nodeHealth(name);
  return ports.length > 0 ? lines(ports.map(describe)) : measured({ name }, "yes");
}

function drainButton({ name, role, drain: progress }) {
  if (!hasRole("operator") || !isReporting(name) || progress?.leaves) return null;
  return progress ? button("Undrain", () => undrain(name), `Undrain ${name}`) : button("Drain", () => drain(name, role === "leader"), `Drain ${name}`);
}

export const nodeCards = () => h("ul.cards", null, state.cluster.nodes.map(nodeCard));

function nodeCard(node) {
  const { name, role, apps, connections, cpuPercent, version } = node;
  const health = nodeHealth(name);
  const load = isReporting(name) ? `${plural(apps, "app")} · ${formatNumber(connections)} connection${connections === 1 ? "" : "s"} · CPU ${cpuPercent} %` : "No current report";
  return h("li.card", { "data-key": name, "data-node": name, "data-border": toneOf(health.state) },
    h("header", null, nodeLink(name), role === "leader" && isReporting(name) && h("span.badge", null, "leader"), status(health.state)),
    h("p", null, load),
    h("div.foot", null, h("span.hint", null, node.drain?.waiting[0] ?? [location(node), version].filter(Boolean).join(" · ")), drainButton(node)));
}

export function nodesPage({ signal }) {
  const targets = targetsSection(signal);
  const row = (node) => {
    const health = nodeHealth(node.name);
    const cells = [nodeLink(node.name), status(health.state, health.reason), readiness(node), node.role, location(node), node.version, node.apps, measured(node, formatNumber(node.connections)), measured(node, `${node.cpuPercent} %`), drainButton(node)];
    return { key: node.name, cells };
  };
  return () => [
    pageHeading("Nodes", h("span.count", null, state.cluster.nodes.length)),
    table(["Node", "Health", "Ready", "Role", "Zone", "Version", "Apps", "Connections", "CPU", ""], state.cluster.nodes.map(row)),
    targets(),
  ];
}

export function nodePage({ segments: [name], signal }) {
  const traffic = trafficSection({ node: name }, signal);
  const ports = poll("/v1/ports", signal, 5000);
  const list = new List();
  const appsView = (value) => {
    const byApp = new Map();
    for (const port of sortBy(value.ports.filter(({ node }) => node === name), "app")) byApp.set(port.app, [...(byApp.get(port.app) ?? []), port]);
    const found = list.filter([...byApp], ([app, own]) => `${app} ${own.map(({ port }) => port).join(" ")}`);
    return list.show(found, (shown) => table(["App", "Health on this node", "Version", "Ports"], shown.map(([app, own]) => appRow(name, app, own))), "No app is placed on this node.");
  };
  return () => {
    const node = state.cluster.nodes.find((member) => member.name === name);
    if (!node) return [pageHeading(name), empty("The cluster has no node with this name.")];
    const events = state.events.filter((event) => event.node === name).slice(0, EVENTS_SHOWN);
    return [
      pageHeading(name, status(nodeHealth(name).state), drainButton(node)),
      problemCard(({ nodes }) => nodes.includes(name)),
      nodeProperties(node),
      node.drain && section("Drain", drainProperties(node.drain)),
      traffic(),
      section("Apps", loaded(ports, appsView), list.searchBox("Search by app or port")),
      events.length > 0 && section("Events", eventList(events)),
    ];
  };
}

function nodeProperties(node) {
  const labels = Object.entries(node.labels).map((label) => label.join("="));
  return properties([
    ["Ready", readiness(node)],
    ["Role", node.role],
    ["Zone", location(node)],
    ["Version", node.version],
    ["Cluster address", node.clusterAddress],
    ["Admin address", node.adminAddress],
    ["Weight", `${node.weight} %`],
    ["Connections", measured(node, formatNumber(node.connections))],
    ["CPU", measured(node, `${node.cpuPercent} %`)],
    ["Store size", measured(node, formatBytes(node.storeBytes))],
    ["Applied log index", measured(node, String(node.applied))],
    ["Last report", node.reportAgeMs === undefined || state.isDisconnected ? "unknown" : `${formatDuration(node.reportAgeMs)} ago`],
    ["Labels", labels.length > 0 && lines(labels)],
  ]);
}

function drainProperties({ phase, startedMs, deadlineMs, over, leaves, waiting, lastOf }) {
  return properties([
    ["Phase", phase],
    ["Started", formatTime(startedMs)],
    ["Deadline", !over && formatTime(deadlineMs)],
    ["Afterwards", leaves && "leaves the cluster"],
    ["Waiting for", waiting.length > 0 && lines(waiting)],
    ["Only node of", lastOf.length > 0 && lines(lastOf.map(appLink))],
  ]);
}

function appRow(node, app, ports) {
  const health = appHealth(app);
  // `/v1/health` lists only the nodes on which an app is not healthy.
  const isServing = ports.some(({ desired }) => desired === "serve");
  const fallback = !isReporting(node) || health.state === "unknown" ? "unknown" : isServing ? "healthy" : "not serving";
  const onNode = health.nodes.find((entry) => entry.node === node) ?? { state: fallback };
  const unique = (values) => [...new Set(values)].join(", ");
  const cells = [appLink(app), status(onNode.state, onNode.reason), unique(ports.map(({ version }) => version || "earlier")), unique(ports.map(({ port, protocol }) => `${port}/${protocol}`))];
  return { key: app, cells };
}
