// The external load balancers, each with the desired and observed state of its servers.

import { appLink, appLinks, code, empty, lines, loaded, nodeLink, pageHeading, properties, status, table } from "./components.js";
import { h } from "./dom.js";
import { compareNames, formatDuration } from "./format.js";
import { List } from "./list.js";
import { isStale, poll } from "./state.js";

const KINDS = { haproxy: "HAProxy runtime API", agentCheck: "HAProxy agent check", tcpCheck: "TCP health check", envoy: "Envoy (xDS)", nginx: "nginx", exported: "Exported file" };

export function balancersPage({ signal }) {
  const resource = poll("/v1/balancers", signal);
  const lists = new Map();
  const listOf = (name) => lists.get(name) ?? lists.set(name, new List()).get(name);
  const view = ({ balancers }) => {
    if (!balancers.length) return empty("No load balancers are registered. Add one with ", code("flotilla balancer add"));
    return balancers.map((entry) => balancerSection(entry, listOf(entry.balancer.name), isStale(resource)));
  };
  return () => [pageHeading("Balancers", h("span.count", null, resource.value?.balancers.length)), loaded(resource, view)];
}

function balancerSection({ balancer, state, problems, pushedAgeMs, observedAgeMs, servers, clients, by }, list, isUnknown) {
  const kind = Object.keys(KINDS).find((field) => balancer[field]);
  const { address, port } = balancer[kind] ?? {};
  // A balancer in the state `asks` polls the nodes, so the fleet neither updates nor observes it.
  const isPolling = state === "asks";
  const age = (ms) => !isPolling && (isUnknown ? "unknown" : ms === undefined ? "never" : `${formatDuration(ms)} ago`);
  const differs = ({ wanted, seen }) => wanted !== seen;
  const sorted = [...servers].sort((a, b) => (!isPolling && differs(b) - differs(a)) || compareNames(a.service, b.service) || compareNames(a.node, b.node));
  const serverRow = ({ service, app, node, address: server, wanted, seen }) => ({
    key: `${service} ${node} ${server}`,
    cells: [service, appLink(app), nodeLink(node), server, ...(isPolling ? [wanted] : [wanted, seen]).map((value) => status(isUnknown ? "unknown" : value))],
  });
  const headings = ["Service", "App", "Node", "Address", "Desired", ...(isPolling ? [] : ["Observed"])];
  const clientRow = (client) => ({ key: `${client.id} ${client.by} ${client.type}`, cells: [client.id, nodeLink(client.by), client.sent, client.acknowledged, client.error || "–"] });
  return h("section.balancer", { "data-key": balancer.name },
    h("div.heading", null, h("h2", null, balancer.name), status(isUnknown ? "unknown" : isPolling ? "polls the nodes" : state)),
    problems.length > 0 && h("div.callout", { "data-tone": "warning" }, lines(problems)),
    properties([
      ["Type", KINDS[kind]],
      ["Address", address ?? (port && `port ${port} of each node`)],
      ["Apps", balancer.apps.length ? appLinks(balancer.apps) : "all"],
      ["Updated by", by && nodeLink(by)],
      ["Last update", age(pushedAgeMs)],
      ["Last observed", age(observedAgeMs)],
    ]),
    servers.length > 0 && list.show(sorted, (shown) => table(headings, shown.map(serverRow))),
    clients.length > 0 && table(["xDS client", "Node", "Sent", "Acknowledged", "Error"], clients.map(clientRow)));
}
