// Everything about one app: the place to look when it is in trouble. Its address is `#app=NAME`.

import { follow } from "./api.js";
import { may, rollBack } from "./ask.js";
import { at, h, keyed, put, say } from "./dom.js";
import { followLogs, show as showLines } from "./feed.js";
import { appTone, clock, isGoing, plural } from "./model.js";
import { cell, rolloutPart } from "./parts.js";

let stop = new AbortController();

export function openApp(name) {
  location.hash = `app=${encodeURIComponent(name)}`;
}

/** Shows what the address says. */
export function startSheet() {
  const dialog = at("app");
  const look = () => {
    const name = new URLSearchParams(location.hash.slice(1)).get("app");
    stop.abort();
    if (!name) return dialog.close();
    stop = new AbortController();
    fill(dialog, name, stop.signal);
    if (!dialog.open) dialog.showModal();
  };
  dialog.addEventListener("close", () => {
    stop.abort();
    if (location.hash) history.replaceState(null, "", location.pathname);
  });
  dialog.addEventListener("click", (event) => event.target === dialog && dialog.close());
  addEventListener("hashchange", look);
  look();
}

function fill(dialog, name, signal) {
  const state = h("span");
  const about = h("p.hint");
  const trouble = h("div");
  const rollout = h("div");
  const reach = h("div.card.table.reach");
  const past = h("ol.past");
  const lines = h("ol");
  const none = h("p.none");
  const head = h("header", null, h("span.dot"), h("h2", { id: "app-name" }, name), state, h("button.small", { type: "button", onclick: () => dialog.close() }, "Close"));
  dialog.replaceChildren(h("div.in", null, head, about, trouble, rollout,
    h("h3", null, "Targets, as each node sees them"), reach,
    h("h3", null, "Requests"), h("div.card.feed", null, lines, none),
    h("h3", null, "Versions"), past));
  const heard = (value, problem) => {
    if (problem) return void say(about, problem.message);
    const { app, nodes, history } = value;
    put(head, { "data-tone": appTone(app) });
    say(state, app.state);
    say(about, `${app.listen.join(", ")}  ·  ${shownVersion(app)}  ·  on ${plural(app.nodesPlaced, "node")}`);
    const troubles = app.failedApply ? [app.failedApply.message, ...app.troubles] : app.troubles;
    trouble.replaceChildren(...troubles.map((text) => h("p", null, text)));
    keyed(rollout, value.rollout && isGoing(value.rollout) ? [value.rollout] : [], (of) => of.to, (of) => rolloutPart(of, null));
    reach.replaceChildren(matrix(app, nodes.filter((node) => node.generation === (app.serving || app.wanted))));
    keyed(past, history, (entry) => entry.version, (entry) => versionPart(name, entry, app));
  };
  follow(`/v1/apps/${encodeURIComponent(name)}`, signal, heard);
  showLines(lines, none, [], "No request has come in the last five minutes.");
  followLogs({ app: name }, signal, (come) => showLines(lines, none, come, ""));
}

function shownVersion(app) {
  if (!app.failedApply) return `version ${app.version}`;
  const failed = `version ${app.failedApply.version} failed`;
  return app.servingVersion ? `version ${app.servingVersion} (${failed})` : failed;
}

function matrix(app, nodes) {
  const said = (node, target) => node.targets.find((known) => known.target === target);
  const head = h("tr", null, h("th", { scope: "col" }, "Target"), nodes.map((node) => h("th", { scope: "col" }, node.node)));
  const row = (target) => h("tr", null, h("td", null, target), nodes.map((node) => h("td", null, cell(said(node, target)))));
  return h("table", null, h("thead", null, head), h("tbody", null, app.targets.map(row)));
}

function versionPart(name, { version, timeMs, cause }, app) {
  const outcome = h("span");
  const back = h("button.small", { type: "button", onclick: () => rollBack(name, version) }, "Roll back to it");
  const node = h("li", null, h("strong", null, `v${version}`), outcome, back);
  const show = (entry) => {
    say(outcome, `${clock(timeMs)}  ${cause}, ${entry.outcome}`);
    back.hidden = !may("deployer") || version === app.version;
  };
  return { node, show };
}
