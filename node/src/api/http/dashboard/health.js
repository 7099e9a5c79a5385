// Shows the response of `/v1/health`: the banner and lists of problems.

import { appLinks, code, href, toneOf } from "./components.js";
import { h, svg } from "./dom.js";
import { capitalize, formatTime, plural } from "./format.js";
import { render, state } from "./state.js";

/** Number of problems that are listed until the user expands the list. */
const PROBLEMS_SHOWN = 5;
const CIRCLE = "M22 4a18 18 0 1 0 0 36 18 18 0 0 0 0-36Z";
const ICONS = {
  healthy: `${CIRCLE}M14 22l6 6 11-12`,
  degraded: `${CIRCLE}M22 13v11M22 30v.5`,
  critical: "M22 5 41 38H3ZM22 17v10M22 32v.5",
  unknown: `${CIRCLE}M17 17a5 5 0 1 1 8 4c-2 1.5-3 2-3 4M22 31v.5`,
};
const SUBJECT_LINKS = {
  node: (name) => href("nodes", name),
  app: (name) => href("apps", name),
  certificate: (name) => `${href("certificates")}?${new URLSearchParams({ q: name })}`,
  balancer: () => href("balancers"),
};

let isExpanded = false;

export const fleetState = () => state.health?.state ?? "unknown";
export const headline = (healthState) => (healthState === "unknown" ? "Status unknown" : capitalize(healthState));

export function banner() {
  const level = fleetState();
  const icon = svg("svg", { viewBox: "0 0 44 44", "aria-hidden": "true" }, svg("path", { d: ICONS[level] ?? ICONS.unknown }));
  const isLoading = !state.health && !state.healthError;
  const title = isLoading ? "Loading …" : `${state.regions.length && state.cluster ? `${state.cluster.name}: ` : ""}${headline(level)}`;
  const text = h("div", null, h("h1", { id: "headline" }, title), h("p", { id: "summary" }, summary()), problemList(state.health?.problems ?? []));
  return h("div.banner", { "data-tone": toneOf(level) }, icon, text);
}

function summary() {
  const { cluster, health, healthError, apps, isDisconnected } = state;
  if (isDisconnected) {
    const others = cluster?.nodes.map((node) => node.adminAddress).filter((address) => address !== location.host) ?? [];
    const hint = others.length ? ` The dashboard is also available at ${others.join(", ")}.` : "";
    return `The connection to ${location.host} was lost. Reconnecting …${hint}`;
  }
  if (!health) return healthError && `Failed to get the health of the fleet: ${healthError}.`;
  if (!cluster || !apps) return "";
  const size = `${plural(cluster.nodes.length, "node")}, ${plural(apps.size, "app")}.`;
  if (health.source !== "leader" || !cluster.leaderName) return size;
  return `${size} ${cluster.leaderName} is the leader, and the cluster tolerates ${cluster.tolerates ? plural(cluster.tolerates, "voter failure") : "no voter failure"}.`;
}

/** Lists problems from `/v1/health`, each with a link to its subject. */
export function problemList(problems) {
  const shown = isExpanded ? problems : problems.slice(0, PROBLEMS_SHOWN);
  const onclick = () => {
    isExpanded = !isExpanded;
    render();
  };
  const toggle = problems.length > PROBLEMS_SHOWN && h("button.small", { type: "button", onclick }, isExpanded ? "Show fewer" : `Show all ${problems.length} problems`);
  return problems.length > 0 && h("div.problems", null, h("ul", null, shown.map(problemItem)), toggle);
}

function problemItem({ kind, severity, subject, subjectType, message, hint, apps, sinceMs }) {
  const link = (subject && SUBJECT_LINKS[subjectType]?.(subject)) || (apps.length > 0 && href("apps", apps[0]));
  const facts = [
    sinceMs > 0 && `Since ${formatTime(sinceMs)}`,
    (subjectType === "app" ? !subject : subjectType !== "node") && apps.length > 0 && ["Affects ", appLinks(apps)],
    hint && (hint.startsWith("flotilla ") ? code(hint) : hint),
  ];
  return h("li", { "data-key": `${kind} ${subject}`, "data-tone": toneOf(severity) },
    h("span.visually-hidden", null, `${severity}: `),
    link ? h("a.message", { href: link, title: message }, message) : h("span.message", { title: message }, message),
    h("div.facts", null, facts.filter(Boolean).map((fact) => h("span", null, fact))));
}

/** A card with the problems for which `matches(problem)` is true, if there are any. */
export function problemCard(matches) {
  const list = problemList(state.health?.problems.filter(matches) ?? []);
  return list && h("div.card.problem-card", { id: "problems" }, list);
}
