// The dashboard: hears what the fleet says, and shows it.

import { Refused, ask, follow, token, whenLost } from "./api.js";
import { mayBe } from "./ask.js";
import { at, h, keyed, put, say, svg } from "./dom.js";
import { startFeed } from "./feed.js";
import { Traffic, isGoing, plural, sorted, verdict } from "./model.js";
import { appPart, nodePart, rolloutPart } from "./parts.js";
import { startReach } from "./reach.js";
import { drawRegions, hasRegions, startRegions } from "./regions.js";
import { openApp, startSheet } from "./sheet.js";

const APPS_SHOWN = 50;
/** More of them would push everything else off the screen. */
const ROLLOUTS_SHOWN = 3;
const SIGNS = {
  calm: ["M22 4a18 18 0 1 0 0 36 18 18 0 0 0 0-36Z", "m14 22 6 6 11-12"],
  morning: ["M37 26A16 16 0 1 1 18 7a13 13 0 0 0 19 19Z"],
  now: ["M22 5 41 38H3Z", "M22 17v10", "M22 32v.5"],
  lost: ["M22 4a18 18 0 1 0 0 36 18 18 0 0 0 0-36Z", "m15 15 14 14M29 15 15 29"],
};

const heard = { cluster: null, apps: [], rollouts: [], traffic: new Traffic() };
let shown = APPS_SHOWN;
let leaderlessSince = 0;
let lostSince = 0;
let isDrawn = true;
let addEvents = () => {};

const TAKES = {
  "/v1/cluster": (value) => {
    heard.cluster = value;
    leaderlessSince = value.leader ? 0 : leaderlessSince || Date.now();
  },
  "/v1/apps": ({ apps }) => (heard.apps = apps),
  "/v1/rollouts": ({ rollouts }) => (heard.rollouts = rollouts),
  "/v1/traffic": (value) => heard.traffic.add(value),
  "/v1/events": ({ events }) => addEvents(events),
};

function take(path, value) {
  lostSince = 0;
  if (value) TAKES[path](value);
  draw();
}

function lose(error) {
  if (error instanceof Refused && error.asksWho) return void whoIsIt(error);
  lostSince ||= Date.now();
  draw();
}

/** Many answers come at once: they are drawn once. */
function draw() {
  if (!isDrawn) return;
  isDrawn = false;
  requestAnimationFrame(() => {
    isDrawn = true;
    drawVerdict();
    if (heard.cluster) drawPanels();
  });
}

function drawVerdict() {
  const said = judge();
  if (!said) return;
  const { level, headline, summary, reasons } = said;
  const part = at("verdict");
  if (part.dataset.level !== level) {
    part.dataset.level = level;
    const paths = SIGNS[level].map((d) => svg("path", { d, fill: "none", stroke: "currentColor", "stroke-width": 3, "stroke-linecap": "round", "stroke-linejoin": "round" }));
    part.querySelector(".sign").replaceChildren(svg("svg", { viewBox: "0 0 44 44" }, ...paths));
  }
  document.body.classList.toggle("stale", level === "lost");
  const name = heard.cluster?.name ?? "Flotilla";
  document.title = level === "calm" ? name : `${headline} · ${name}`;
  say(at("headline"), hasRegions() ? `${name}: ${headline}` : headline);
  say(at("summary"), summary);
  keyed(at("reasons"), reasons, (reason) => reason.text, reasonPart);
  drawRegions({ name, traffic: heard.traffic, ...said });
}

function judge() {
  if (lostSince) {
    const others = heard.cluster?.nodes.filter((node) => node.name !== heard.cluster.answeredBy).map((node) => node.adminAddress) ?? [];
    const ask = others.length ? ` The other nodes show this page, too: ${others.join(", ")}.` : "";
    return { level: "lost", headline: "This node does not answer", summary: `What is below is of the time before. It is asked again every second.${ask}`, reasons: [] };
  }
  if (!heard.cluster) return null;
  return verdict({ ...heard, leaderlessMs: leaderlessSince ? Date.now() - leaderlessSince : 0 });
}

function reasonPart({ level, text, app }) {
  const words = app ? h("button.bare", { type: "button", onclick: () => openApp(app) }, text) : h("span", null, text);
  return { node: h("li", { "data-level": level }, words), show: () => {} };
}

function drawPanels() {
  const { cluster, apps, rollouts, traffic } = heard;
  at("panels").hidden = false;
  say(at("cluster"), cluster.name);
  say(at("answered"), `Answered by ${cluster.answeredBy}`);
  keyed(at("nodes"), cluster.nodes, (node) => node.name, nodePart);

  const going = rollouts.filter(isGoing);
  at("rollouts-part").hidden = going.length === 0;
  say(at("rollouts-count"), going.length > ROLLOUTS_SHOWN ? `${ROLLOUTS_SHOWN} of ${going.length}` : "");
  keyed(at("rollouts"), going.slice(0, ROLLOUTS_SHOWN), (rollout) => `${rollout.app} ${rollout.to}`, (rollout) => rolloutPart(rollout, openApp));

  const found = sorted(apps, at("apps-find").value, traffic);
  say(at("apps-count"), apps.length);
  keyed(at("apps"), found.slice(0, shown), (app) => app.name, (app) => appPart(app, { open: openApp, traffic }));
  const more = at("apps-more");
  more.hidden = found.length <= shown;
  say(more, `${plural(found.length - shown, "more app")}`);
  const none = apps.length ? "No app fits." : "There is no app yet: flotilla app apply -f web.toml";
  say(at("apps-none"), none).hidden = found.length > 0;
  if (at("app-names").childElementCount !== apps.length) {
    at("app-names").replaceChildren(...apps.map((app) => h("option", { value: app.name })));
  }
}

/** Asks for a token when this node wants one, and shows the fleet when it does not. */
async function begin() {
  try {
    const { who, role } = await ask("GET", "/v1/me");
    mayBe(role);
    const leave = token.get() && h("button.small", { type: "button", onclick: () => (token.forget(), location.reload()) }, "Forget the token");
    at("who").replaceChildren(h("span", null, `${who}, ${role}`), ...(leave ? [leave] : []));
  } catch (error) {
    if (error instanceof Refused) return whoIsIt(error);
    lose(error);
    return void setTimeout(begin, 1000);
  }
  at("enter").hidden = true;
  at("verdict").hidden = false;
  whenLost(lose);
  for (const path of Object.keys(TAKES)) follow(path, null, (value) => take(path, value));
  startReach();
  startRegions(draw);
  startSheet();
}

function whoIsIt(error) {
  token.forget();
  at("verdict").hidden = at("panels").hidden = true;
  at("enter").hidden = false;
  say(at("who"), "");
  say(at("enter-why"), error.code === "E0704" ? "This fleet is shown to those who have a token." : error.message);
  at("token").focus();
}

at("enter").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set(at("token").value);
  at("token").value = "";
  begin();
});
at("apps-find").addEventListener("input", () => ((shown = APPS_SHOWN), draw()));
at("apps-more").addEventListener("click", () => ((shown += 4 * APPS_SHOWN), draw()));
addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input, select, textarea") || document.querySelector("dialog[open]");
  if (event.key === "/" && !isTyping) {
    event.preventDefault();
    at("apps-find").focus();
  }
});
addEvents = startFeed();
begin();
