// The first page: regions, rollouts in progress, traffic, nodes, apps and the latest events.

import { NO_APPS, appTable, sortedApps } from "./apps.js";
import { trafficSection } from "./charts.js";
import { empty, href, section, status } from "./components.js";
import { h } from "./dom.js";
import { eventList } from "./events.js";
import { formatNumber, formatPercent, plural } from "./format.js";
import { headline } from "./health.js";
import { nodeCards } from "./nodes.js";
import { isActive, rolloutCard } from "./rollouts.js";
import { state } from "./state.js";
import { Traffic } from "./traffic.js";

const ROLLOUTS_SHOWN = 3;
const APPS_SHOWN = 8;
const EVENTS_SHOWN = 6;

export function overviewPage({ signal }) {
  const traffic = trafficSection({}, signal);
  const link = (page, text) => h("a", { href: href(page) }, text);
  return () => {
    const active = state.rollouts.filter(isActive);
    const apps = sortedApps();
    return [
      state.regions.length > 0 && section("Regions", h("ul.cards", null, [localRegion(), ...state.regions.map(remoteRegion)].map(regionCard))),
      active.length > 0 && section("Rollouts", active.slice(0, ROLLOUTS_SHOWN).map(rolloutCard), active.length > ROLLOUTS_SHOWN && link("rollouts", `All ${active.length} rollouts`)),
      apps.length > 0 && traffic(),
      section("Nodes", nodeCards()),
      section("Apps", apps.length ? appTable(apps.slice(0, APPS_SHOWN)) : empty(NO_APPS()), apps.length > APPS_SHOWN && link("apps", `All ${apps.length} apps`)),
      section("Events", state.events.length ? eventList(state.events.slice(0, EVENTS_SHOWN)) : empty("No events."), link("events", "All events")),
    ];
  };
}

const localRegion = () => ({ name: state.cluster.name, health: state.health, apps: state.apps.size, traffic: !state.isDisconnected && state.traffic });

function remoteRegion({ name, url, problem, health, apps, traffic }) {
  if (problem || state.isDisconnected) return { name, url, problem };
  try {
    const sum = new Traffic();
    sum.add(traffic);
    return { name, url, health: health.state && health, apps: apps.apps.length, traffic: sum };
  } catch {
    return { name, url, problem: "the server is not a Flotilla dashboard" };
  }
}

function regionCard({ name, url, health, apps, traffic, problem }) {
  return h("li.card", { "data-key": `${name} ${url}`, "data-region": name },
    h("header", null, url ? h("a.name", { href: url }, name) : [h("strong", null, name), h("span.badge", null, "this region")], status(health?.state ?? "unknown")),
    h("p", null, problem || health?.summary || headline("unknown")),
    h("p.hint", null, traffic ? `${plural(apps, "app")}, ${trafficSummary(traffic)}` : url));
}

function trafficSummary(traffic) {
  const apps = [...traffic.apps.keys()].map((app) => traffic.of(app));
  const rate = apps.reduce((all, app) => all + app.rate, 0);
  const failing = apps.reduce((all, app) => all + app.rate * app.errorRate, 0);
  return rate ? `${formatNumber(rate)} requests/s, ${formatPercent(failing / rate)} errors` : "no requests";
}
