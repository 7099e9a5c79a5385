// Parts of the page that show one thing each, and are shown anew when it changes: nodes, apps, rollouts, cells.

import { drain, may, steer, steerName, steerWords, undrain } from "./ask.js";
import { h, keyed, put, say, svg } from "./dom.js";
import { appTone, isGoing, nodeTone, number, share, time, way } from "./model.js";

const WIDTH = 84;
const HEIGHT = 24;

/** Share of errors that fills a curve: less is noise, and looks like it. */
const ERRORS_FULL = 0.05;

/** A small curve with the number of now. `full`: value that is as high as the curve at least. */
export function curve(label, full = 1e-9) {
  const area = svg("path", { class: "area" });
  const line = svg("path", {});
  const text = h("span");
  const node = h("div.curve", null, svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "aria-hidden": "true" }, area, line), text);
  const show = (values, now, tone) => {
    put(node, { "data-tone": tone, "aria-label": `${label}: ${now}`, role: "img" });
    say(text, now);
    const top = Math.max(...values, full);
    const points = values.map((value, at) => {
      const x = (at * WIDTH) / (values.length - 1);
      return `${x.toFixed(1)},${(HEIGHT - 2 - (value / top) * (HEIGHT - 4)).toFixed(1)}`;
    });
    const way = points.length ? `M${points.join("L")}` : "";
    put(line, { d: way });
    put(area, { d: way && `${way}L${WIDTH},${HEIGHT}L0,${HEIGHT}Z` });
  };
  return { node, show };
}

export function appPart({ name }, { open, traffic }) {
  const rates = curve("Requests per second");
  const errors = curve("Share of errors", ERRORS_FULL);
  const times = curve("99 % answered within");
  const ports = h("span.ports");
  const state = h("td.state");
  const word = h("span");
  const why = h("span.why");
  state.append(word, why);
  const carried = h("td.carried");
  const node = h(
    "tr", { "data-app": name },
    h("td", null, h("button.bare", { type: "button", onclick: () => open(name) }, name), ports),
    state, carried, h("td", null, rates.node), h("td", null, errors.node), h("td", null, times.node),
  );
  const show = (app) => {
    say(ports, app.listen.join("  "));
    put(state, { "data-tone": appTone(app) });
    say(word, app.state);
    say(why, app.troubles[0] ?? (app.failedApply ? "the last apply failed" : undefined));
    say(carried, app.nodesServing === app.nodesPlaced ? app.nodesPlaced : `${app.nodesServing} of ${app.nodesPlaced}`);
    const done = traffic.of(name);
    rates.show(done?.rates ?? [], done ? `${number(done.rate)} /s` : "–", done ? "good" : "none");
    const tone = done?.counts && done.share >= 0.01 ? "bad" : done ? "good" : "none";
    errors.show(done?.shares ?? [], done ? share(done.share) : "–", tone);
    times.show(done?.times ?? [], done ? time(done.p99Us) : "–", done ? "good" : "none");
  };
  return { node, show };
}

const count = (value, word) => h("span", null, h("b", null, number(value)), ` ${word}${value === 1 ? "" : "s"}`);

export function nodePart({ name }) {
  const state = h("span");
  const leads = h("span.leads", null, "leads");
  const facts = h("p.facts");
  const load = h("i");
  const bar = h("div.load", { role: "img" }, load);
  const foot = h("span");
  const act = h("button.small", { type: "button" });
  let now = null;
  act.addEventListener("click", () => (now.drain ? undrain(name) : drain(name, now.role === "leader")));
  const node = h("li.card.node", { "data-node": name }, h("header", null, h("span.dot"), h("strong", null, name), state, leads), facts, bar, h("div.foot", null, foot, act));
  const show = (of) => {
    now = of;
    const tone = nodeTone(of);
    put(node, { "data-tone": tone });
    say(state, of.state === "ready" ? "" : of.drain ? of.drain.phase : of.state);
    leads.hidden = of.role !== "leader";
    facts.replaceChildren(count(of.apps, "app"), count(of.connections, "connection"));
    load.style.transform = `scaleX(${of.state === "unreachable" ? 0 : of.cpuPercent / 100})`;
    put(bar, { "data-high": of.cpuPercent >= 80, "aria-label": `Processors: ${of.cpuPercent} %` });
    const place = [of.region, of.zone].filter(Boolean).join(" / ");
    say(foot, of.drain?.waiting[0] ?? `${place}  ${of.version}`);
    say(act, of.drain ? "Undrain" : "Drain");
    put(act, { "aria-label": `${act.textContent} ${name}` });
    act.hidden = !may("operator") || of.state === "unreachable" || Boolean(of.drain?.leaves);
  };
  return { node, show };
}

const STEP_TONES = { done: "good", failed: "bad" };

function stepPart({ node: name }) {
  const parts = [0, 1, 2, 3].map(() => h("i"));
  const step = h("span.step");
  const node = h("li", null, h("span.name", null, name), h("div.track", { "aria-hidden": "true" }, parts), step);
  const show = (of) => {
    way(of).forEach((full, at) => parts[at].style.setProperty("--full", full));
    put(node, { "data-tone": of.live ? (STEP_TONES[of.step] ?? "move") : "bad", title: of.detail || null });
    const share = ["shifting", "monitoring"].includes(of.step) && of.percent < 100 ? `, ${of.percent} %` : "";
    say(step, of.live ? `${of.step}${share}` : "does not answer");
  };
  return { node, show };
}

export function rolloutPart({ app }, open) {
  const what = h("span");
  const waits = h("p.waits");
  const acts = h("span.acts");
  const steps = h("ol.way");
  const title = open ? h("button.bare", { type: "button", onclick: () => open(app) }, app) : h("strong", null, "Rollout");
  const node = h("article.card.rollout", { "data-rollout": app }, h("header", null, title, what, acts), waits, steps);
  let now = null;
  const make = (word) => ({
    node: h("button.small", { type: "button", onclick: () => steer(now, word), "aria-label": `${steerName(word)} the rollout of ${app}` }, steerName(word)),
    show: () => {},
  });
  const show = (of) => {
    now = of;
    const from = of.fromVersion ? `version ${of.fromVersion} → ${of.toVersion}` : `version ${of.toVersion}`;
    say(what, `${from}, ${of.state}`);
    say(waits, of.reason || of.waiting[0] || of.strategy);
    put(node, { "data-tone": of.state === "rolling back" || of.state === "failed" ? "bad" : "move" });
    const words = may("deployer") && isGoing(of) && of.state !== "rolling back" ? steerWords(of.state) : [];
    keyed(acts, words, (word) => word, make);
    keyed(steps, of.steps, (step) => step.node, stepPart);
  };
  return { node, show };
}

/** Whether a node reaches a target. */
export function cell(said) {
  if (!said) return h("span.cell", { "data-tone": "off", title: "not on this node" }, "·");
  const { endpoints, available, resolution, detail } = said;
  const tone = available === 0 ? "bad" : available < endpoints ? "wait" : "good";
  const mark = { good: "✓", wait: `${available}`, bad: "✕" }[tone];
  const text = endpoints ? `${available} of ${endpoints} take traffic` : (resolution ?? "it has no address");
  const title = detail ? `${text}: ${detail}` : text;
  return h("span.cell", { "data-tone": tone, title, role: "img", "aria-label": title }, mark);
}
