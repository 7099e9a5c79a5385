// The tab with an app's listeners, routes, pools and policies, from its spec. The spec omits settings at their default.

import { selectedVersion } from "./app_versions.js";
import { code, detail, empty, lines, section, table } from "./components.js";
import { h } from "./dom.js";
import { capitalize, formatPercent } from "./format.js";
import { assignments, inline, sortedEntries } from "./toml.js";

/** Labels of spec fields. Other fields are labelled with their name. */
const LABELS = {
  access: "Access control", balance: "Load balancing", breaker: "Circuit breaker", cache: "Cache", check: "Health check", cors: "CORS",
  error_page: "Error pages", filter: "Filters", log: "Access log", outlier: "Outlier detection", probe: "Readiness probes",
  redirect_https: "Redirect to HTTPS", resolve: "DNS resolution", retry: "Retries", tls: "TLS", trace: "Tracing",
  upstream: "Upstream connections",
};

const label = (field) => LABELS[field] ?? capitalize(field.replaceAll("_", " "));
const settings = (fields) => (Object.keys(fields).length ? lines(assignments(fields).map(code)) : "–");
const asList = (value) => [value ?? []].flat();

export function configurationTab({ params }) {
  return (appDescription) => {
    const { entry, picker } = selectedVersion(appDescription, params);
    const heading = h("div.heading", { id: "shown-version" }, picker, !entry.error && h("span.hint", null, versionNote(appDescription.app, entry.version)));
    if (entry.error) return [heading, empty(entry.error)];
    const { name, description, labels, hosts, listen, route, targets, pool, ...policies } = entry.spec;
    const pools = [...(targets ? [["default", { targets }]] : []), ...Object.entries(pool ?? {})];
    const policyRows = sortedEntries(policies).map(([field, value]) => ({ key: field, cells: [label(field), policyValue(value)] }));
    return [
      heading,
      section("Listeners", table(["Listener", "Hosts", "Settings"], asList(listen).map(listenerRow))),
      section("Routes", route ? table(["Route", "Match", "Action", "Policies"], [...route.map(routeRow), ...fallbackRows(entry.spec)]) : empty("No routes. All traffic goes to the app's targets."), route && detail("The first matching route handles a request.")),
      pools.length > 0 && section("Pools", table(["Pool", "Targets", "Settings"], pools.map(poolRow))),
      section("Policies", policyRows.length ? table(["Policy", "Settings"], policyRows) : empty("All policies have their defaults."), policyRows.length > 0 && detail("Other settings have their defaults.")),
    ];
  };
}

/** Describes the role of the version that the tab shows. */
function versionNote({ version: newest, servingVersion, failedApply }, version) {
  const isRollingOut = newest !== servingVersion && !failedApply;
  if (version === servingVersion) return isRollingOut ? `This version serves the traffic that has not moved to version ${newest}.` : "This version is serving.";
  if (version !== newest || !isRollingOut) return "This version is not serving.";
  return `This version is being rolled out.${servingVersion ? ` Version ${servingVersion} serves the traffic that has not moved to it.` : ""}`;
}

function policyValue(value) {
  if (typeof value !== "object") return code(String(value));
  if (Array.isArray(value)) return lines(value.map((item) => code(inline(item))));
  return Object.keys(value).length ? settings(value) : "enabled";
}

function listenerRow(listener, index) {
  if (typeof listener !== "object") return { key: index, cells: [typeof listener === "number" ? `tcp:${listener}` : listener, "any", "–"] };
  const { port, protocol = "tcp", hosts, ...rest } = listener;
  const scheme = (rest.tls && { http: "https", tcp: "tls" }[protocol]) || protocol;
  return { key: index, cells: [`${scheme}:${port ?? 0}`, lines(hosts ?? ["any"]), settings(rest)] };
}

function routeRow({ name, match = {}, pool, split, respond, redirect, files, ...policies }, index) {
  const conditions = sortedEntries(match).flatMap(condition);
  return { key: index, cells: [name ?? `route-${index + 1}`, conditions.length ? lines(conditions) : "any request", action({ pool, split, respond, redirect, files }), settings(policies)] };
}

/** Returns a row for each pool that gets the HTTP requests which match no route; none if a route matches all requests. */
function fallbackRows({ listen, route, targets, pool: pools = {} }) {
  if (route.some(({ match = {}, files }) => !Object.keys(match).length && !files?.fall_through)) return [];
  const listeners = asList(listen).filter((listener) => /^http/.test(listener.protocol ?? listener));
  const poolOf = (listener) => listener.pool ?? "default";
  const names = [...new Set(listeners.map(poolOf))];
  return names.map((pool) => {
    const ports = listeners.filter((listener) => poolOf(listener) === pool).map((listener) => listener.port ?? String(listener).split(":").at(-1));
    const hasTargets = pool in pools || asList(targets).length > 0;
    return { key: `fallback ${pool}`, cells: ["–", `any other request${names.length > 1 ? ` on port ${ports.join(", ")}` : ""}`, hasTargets ? action({ pool }) : "Respond with 404", "–"] };
  });
}

function condition([field, value]) {
  if (field === "headers" || field === "query") return assignments(value).map((text) => [field === "query" ? "query " : "header ", code(text)]);
  return [[`${{ methods: "method", expr: "expression" }[field] ?? field.replaceAll("_", " ")} `, asList(value).map((item, index) => [index > 0 && " or ", code(item)])]];
}

function action({ pool, split, respond, redirect, files }) {
  if (files) return ["Serve files", settings(files)];
  if (respond?.close) return "Close the connection";
  if (respond) return `Respond with ${respond.status}`;
  if (redirect) {
    const { status = 302, ...location } = redirect;
    return [`Redirect with ${status}`, settings(location)];
  }
  if (!split) return `Forward to pool ${pool ?? "default"}`;
  const total = Object.values(split).reduce((sum, weight) => sum + weight, 0);
  return lines(Object.entries(split).map(([name, weight]) => `${formatPercent(weight / total)} to pool ${name}`));
}

function poolRow([name, { targets, ...rest }]) {
  const target = (value) => {
    const { address, ...options } = typeof value === "string" ? { address: value } : value;
    return [address, Object.keys(options).length > 0 && [" ", code(assignments(options).join(", "))]];
  };
  return { key: name, cells: [name, lines(asList(targets).map(target)), settings(rest)] };
}
