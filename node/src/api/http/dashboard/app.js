// The page of one app, and its first tab.

import { configurationTab } from "./app_configuration.js";
import { specTab, versionsTab } from "./app_versions.js";
import { nodesText, versionText } from "./apps.js";
import { banTable } from "./bans.js";
import { trafficSection } from "./charts.js";
import { detail, empty, href, lines, loaded, nodeLink, pageHeading, properties, section, status, table } from "./components.js";
import { h } from "./dom.js";
import { eventsTab, requestsTab } from "./events.js";
import { capitalize, formatDuration, formatList, formatTime, sortBy } from "./format.js";
import { problemCard } from "./health.js";
import { limitsSection } from "./limits.js";
import { isActive, rolloutCard } from "./rollouts.js";
import { appHealth, isReporting, isStale, poll, state } from "./state.js";
import { poolsSection } from "./targets.js";

const BANS_SHOWN = 10;

/** The tabs by URL segment, each with its label and a function like that of a page. Its view gets the app's description. */
const TABS = new Map([
  ["", ["Status", statusTab]],
  ["configuration", ["Routes and policies", configurationTab]],
  ["spec", ["Spec", specTab]],
  ["versions", ["Versions", versionsTab]],
  ["events", ["Events", eventsTab]],
  ["requests", ["Requests", requestsTab]],
]);

export function appPage({ segments: [name, requested = ""], params, signal }) {
  const tab = TABS.has(requested) ? requested : "";
  const description = poll(`/v1/apps/${encodeURIComponent(name)}`, signal, 1000);
  const view = TABS.get(tab)[1]({ app: name, params, signal });
  const tabLink = ([segment, [label]]) => h("a", { href: segment ? href("apps", name, segment) : href("apps", name), "aria-current": segment === tab && "page" }, label);
  return () => [
    pageHeading(name, description.value && status(appHealth(name).state)),
    loaded(description, (value) => [
      value.spec.description && h("p.hint", null, value.spec.description),
      suspensionNotes(value.app.suspension ?? {}),
      h("nav.tabs", { "aria-label": `Pages of ${name}` }, [...TABS].map(tabLink)),
      view(value),
    ]),
  ];
}

function suspensionNotes({ pause, maintenance }) {
  const note = (key, title, { by, sinceMs }, ...text) => h("p.callout", { id: key, "data-tone": "warning" }, h("strong", null, title), ` since ${formatTime(sinceMs)}, by ${by}. `, text);
  return [
    pause && note("pause", "Paused", pause, `New requests and sessions are held, up to ${pause.queueMax} per node. The app resumes in ${formatDuration(pause.remainingMs)} at the latest.`),
    maintenance && note("maintenance", "In maintenance", maintenance,
      `Requests get status 503 and new sessions are rejected${maintenance.allow.length ? `, except from ${formatList(maintenance.allow, 5)}` : ""}.`,
      maintenance.message && [" Message: ", h("q", null, maintenance.message)]),
  ];
}

function statusTab({ app: name, signal }) {
  const query = new URLSearchParams({ app: name });
  const traffic = trafficSection({ app: name }, signal);
  const pools = poolsSection(name, signal);
  const limits = limitsSection(name, signal);
  const health = poll(`/v1/health?${query}`, signal, 1000);
  const certificates = poll(`/v1/certificates?${query}`, signal, 5000);
  const bans = poll(`/v1/bans?${query}&limit=${BANS_SHOWN}`, signal, 5000);
  return (description) => {
    const { app, rollout } = description;
    const hosts = certificates.value?.hosts ?? [];
    const total = bans.value?.total;
    const ahead = state.rollouts.filter((other) => other.app === name && other.toVersion < rollout?.toVersion && isActive(other));
    return [
      // A pause and maintenance are described above the tabs.
      problemCard(({ apps, kind }) => apps.includes(name) && kind !== "app_paused" && kind !== "app_maintenance"),
      properties([
        ["Hosts", app.hosts.length > 0 && lines(app.hosts)],
        ["Listeners", lines(app.listen)],
        ["Version", [versionText(app)]],
        ["Nodes", [nodesText(appHealth(name)), app.scaledTo !== undefined && detail(`scaled to ${app.scaledTo || "all"}`)]],
        ["Team", app.team],
        ["Labels", Object.keys(app.labels).length > 0 && lines(Object.entries(app.labels).map((label) => label.join("=")))],
      ]),
      rollout && (isActive(rollout) || app.failedApply || rollout.keptAfterFailure) && section("Rollout", [rollout, ...ahead].map(rolloutCard)),
      traffic(),
      pools(),
      section("Nodes", nodeTable(description, isStale(health) ? [] : (health.value?.apps[0]?.nodes ?? []))),
      hosts.length > 0 && section("Certificates", table(["Host", "Certificate", "Details"], hosts.map(certificateRow))),
      limits(),
      total > 0 && section("Bans", banTable(bans.value.bans), total > BANS_SHOWN && h("a", { href: href("bans") }, `All ${total} bans`)),
    ];
  };
}

function nodeTable({ app, nodes, history }, healthByNode) {
  const versions = Object.fromEntries(history.map(({ generation, version }) => [generation, version]));
  const names = [...new Set(sortBy(nodes, "node").map(({ node }) => node))];
  const row = (name) => {
    const health = healthByNode.find(({ node }) => node === name);
    const assigned = nodes.filter(({ node }) => node === name);
    const version = ({ generation, readiness }) => `${versions[generation] ?? "earlier"} (${state.isDisconnected || !isReporting(name) ? "unknown" : readiness})`;
    const reason = health?.reason;
    const ports = [...new Set(assigned.flatMap((entry) => entry.ports))];
    return { key: name, cells: [nodeLink(name), status(health?.state ?? "unknown", reason), lines(assigned.map(version)), ports.join(", ")] };
  };
  return names.length ? table(["Node", "Health", "Version", "Ports"], names.map(row)) : empty("The app is not placed on any node.");
}

function certificateRow({ host, certificate, reason, hasProblem }) {
  const link = certificate ? h("a.name", { href: `${href("certificates")}?${new URLSearchParams({ q: certificate })}` }, certificate) : "none";
  return { key: host, cells: [host, link, h("span", { "data-tone": hasProblem && "bad" }, capitalize(reason))] };
}
