// Entry point of the dashboard: subscribes to the fleet's state and renders it.

import { setRole } from "./actions.js";
import { ApiError, onDisconnect, request, subscribe, token } from "./api.js";
import { openApp, startAppDetail } from "./app_detail.js";
import { appRow, nodeCard, rolloutCard } from "./components.js";
import { byId, h, renderList, setAttributes, setText, svg } from "./dom.js";
import { startFeed } from "./feed.js";
import { Traffic, filterApps, isActive, overallStatus, plural } from "./model.js";
import { startReachability } from "./reachability.js";
import { hasRegions, renderRegions, startRegions } from "./regions.js";

const APPS_SHOWN = 50;
/** More rollouts than this would push everything else off the screen. */
const ROLLOUTS_SHOWN = 3;
const ICONS = {
  ok: ["M22 4a18 18 0 1 0 0 36 18 18 0 0 0 0-36Z", "m14 22 6 6 11-12"],
  warning: ["M37 26A16 16 0 1 1 18 7a13 13 0 0 0 19 19Z"],
  critical: ["M22 5 41 38H3Z", "M22 17v10", "M22 32v.5"],
  lost: ["M22 4a18 18 0 1 0 0 36 18 18 0 0 0 0-36Z", "m15 15 14 14M29 15 15 29"],
};

const state = { cluster: null, apps: [], rollouts: [], traffic: new Traffic() };
let appsShown = APPS_SHOWN;
let leaderlessSince = 0;
let disconnectedSince = 0;
let isRendered = true;
let addEvents = () => {};

const HANDLERS = {
  "/v1/cluster": (value) => {
    state.cluster = value;
    leaderlessSince = value.leader ? 0 : leaderlessSince || Date.now();
  },
  "/v1/apps": ({ apps }) => (state.apps = apps),
  "/v1/rollouts": ({ rollouts }) => (state.rollouts = rollouts),
  "/v1/traffic": (value) => state.traffic.add(value),
  "/v1/events": ({ events }) => addEvents(events),
};

function handleMessage(path, value) {
  disconnectedSince = 0;
  if (value) HANDLERS[path](value);
  render();
}

function handleDisconnect(error) {
  if (error instanceof ApiError && error.needsToken) return void showSignIn(error);
  disconnectedSince ||= Date.now();
  render();
}

/** Coalesces updates into one render per animation frame. */
function render() {
  if (!isRendered) return;
  isRendered = false;
  requestAnimationFrame(() => {
    isRendered = true;
    renderStatus();
    if (state.cluster) renderPanels();
  });
}

function renderStatus() {
  const status = currentStatus();
  if (!status) return;
  const { level, headline, summary, reasons } = status;
  const banner = byId("verdict");
  if (banner.dataset.level !== level) {
    banner.dataset.level = level;
    const paths = ICONS[level].map((d) => svg("path", { d, fill: "none", stroke: "currentColor", "stroke-width": 3, "stroke-linecap": "round", "stroke-linejoin": "round" }));
    banner.querySelector(".sign").replaceChildren(svg("svg", { viewBox: "0 0 44 44" }, ...paths));
  }
  document.body.classList.toggle("stale", level === "lost");
  const name = state.cluster?.name ?? "Flotilla";
  document.title = level === "ok" ? name : `${headline} · ${name}`;
  setText(byId("headline"), hasRegions() ? `${name}: ${headline}` : headline);
  setText(byId("summary"), summary);
  renderList(byId("reasons"), reasons, (reason) => reason.text, reasonItem);
  renderRegions({ name, traffic: state.traffic, ...status });
}

function currentStatus() {
  if (disconnectedSince) {
    const others = state.cluster?.nodes.filter((node) => node.name !== state.cluster.answeredBy).map((node) => node.adminAddress) ?? [];
    const hint = others.length ? ` The dashboard is also available at ${others.join(", ")}.` : "";
    return { level: "lost", headline: "Node unreachable", summary: `Showing the last known state. Retrying every second.${hint}`, reasons: [] };
  }
  if (!state.cluster) return null;
  return overallStatus({ ...state, leaderlessMs: leaderlessSince ? Date.now() - leaderlessSince : 0 });
}

function reasonItem({ level, text, app }) {
  const content = app ? h("button.bare", { type: "button", onclick: () => openApp(app) }, text) : h("span", null, text);
  return { node: h("li", { "data-level": level }, content), update: () => {} };
}

function renderPanels() {
  const { cluster, apps, rollouts, traffic } = state;
  byId("panels").hidden = false;
  setText(byId("cluster"), cluster.name);
  setText(byId("answered"), `Served by ${cluster.answeredBy}`);
  renderList(byId("nodes"), cluster.nodes, (node) => node.name, nodeCard);

  const active = rollouts.filter(isActive);
  byId("rollouts-part").hidden = active.length === 0;
  setText(byId("rollouts-count"), active.length > ROLLOUTS_SHOWN ? `${ROLLOUTS_SHOWN} of ${active.length}` : "");
  renderList(byId("rollouts"), active.slice(0, ROLLOUTS_SHOWN), (rollout) => `${rollout.app} ${rollout.to}`, (rollout) => rolloutCard(rollout, openApp));

  const found = filterApps(apps, byId("apps-find").value, traffic);
  setText(byId("apps-count"), apps.length);
  renderList(byId("apps"), found.slice(0, appsShown), (app) => app.name, (app) => appRow(app, { open: openApp, traffic }));
  const more = byId("apps-more");
  more.hidden = found.length <= appsShown;
  setText(more, `${plural(found.length - appsShown, "more app")}`);
  const emptyText = apps.length ? "No matching apps." : "No apps yet. Create one with: flotilla app apply -f web.toml";
  setText(byId("apps-none"), emptyText).hidden = found.length > 0;
  if (byId("app-names").childElementCount !== apps.length) {
    byId("app-names").replaceChildren(...apps.map((app) => h("option", { value: app.name })));
  }
}

/** Shows the fleet, or the sign-in form if the node requires a token. */
async function start() {
  try {
    const { who, role } = await request("GET", "/v1/me");
    setRole(role);
    const signOut = token.get() && h("button.small", { type: "button", onclick: () => (token.forget(), location.reload()) }, "Sign out");
    byId("who").replaceChildren(h("span", null, `${who}, ${role}`), ...(signOut ? [signOut] : []));
  } catch (error) {
    if (error instanceof ApiError) return showSignIn(error);
    handleDisconnect(error);
    return void setTimeout(start, 1000);
  }
  byId("enter").hidden = true;
  byId("verdict").hidden = false;
  onDisconnect(handleDisconnect);
  for (const path of Object.keys(HANDLERS)) subscribe(path, null, (value) => handleMessage(path, value));
  startReachability();
  startRegions(render);
  startAppDetail();
}

function showSignIn(error) {
  token.forget();
  byId("verdict").hidden = byId("panels").hidden = true;
  byId("enter").hidden = false;
  setText(byId("who"), "");
  setText(byId("enter-why"), error.code === "E0704" ? "A token is required to view this fleet." : error.message);
  byId("token").focus();
}

byId("enter").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set(byId("token").value);
  byId("token").value = "";
  start();
});
byId("apps-find").addEventListener("input", () => ((appsShown = APPS_SHOWN), render()));
byId("apps-more").addEventListener("click", () => ((appsShown += 4 * APPS_SHOWN), render()));
addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input, select, textarea") || document.querySelector("dialog[open]");
  if (event.key === "/" && !isTyping) {
    event.preventDefault();
    byId("apps-find").focus();
  }
});
addEvents = startFeed();
start();
