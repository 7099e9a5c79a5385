// Components for nodes, apps, rollouts and reachability cells. Most return their DOM node and an `update` function.

import { actionLabel, controlRollout, drain, hasRole, rolloutActions, undrain } from "./actions.js";
import { h, renderList, setAttributes, setText, svg } from "./dom.js";
import { appTone, formatDuration, formatNumber, formatPercent, isActive, nodeTone, phaseProgress } from "./model.js";

const WIDTH = 84;
const HEIGHT = 24;

/** Error rate at the top of a sparkline's scale, so that lower rates look as small as they are. */
const ERROR_RATE_SCALE = 0.05;

/** A sparkline with the current value. `minScale` is the lowest value that the top of the graph may stand for. */
export function sparkline(label, minScale = 1e-9) {
  const area = svg("path", { class: "area" });
  const line = svg("path", {});
  const text = h("span");
  const node = h("div.curve", null, svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "aria-hidden": "true" }, area, line), text);
  const update = (values, current, tone) => {
    setAttributes(node, { "data-tone": tone, "aria-label": `${label}: ${current}`, role: "img" });
    setText(text, current);
    const top = Math.max(...values, minScale);
    const points = values.map((value, index) => {
      const x = (index * WIDTH) / (values.length - 1);
      return `${x.toFixed(1)},${(HEIGHT - 2 - (value / top) * (HEIGHT - 4)).toFixed(1)}`;
    });
    const path = points.length ? `M${points.join("L")}` : "";
    setAttributes(line, { d: path });
    setAttributes(area, { d: path && `${path}L${WIDTH},${HEIGHT}L0,${HEIGHT}Z` });
  };
  return { node, update };
}

export function appRow({ name }, { open, traffic }) {
  const rates = sparkline("Requests per second");
  const errors = sparkline("Error rate", ERROR_RATE_SCALE);
  const latencies = sparkline("p99 latency");
  const ports = h("span.ports");
  const state = h("td.state");
  const stateText = h("span");
  const reason = h("span.why");
  state.append(stateText, reason);
  const nodeCount = h("td.carried");
  const node = h(
    "tr", { "data-app": name },
    h("td", null, h("button.bare", { type: "button", onclick: () => open(name) }, name), ports),
    state, nodeCount, h("td", null, rates.node), h("td", null, errors.node), h("td", null, latencies.node),
  );
  const update = (app) => {
    setText(ports, app.listen.join("  "));
    setAttributes(state, { "data-tone": appTone(app) });
    setText(stateText, app.state);
    setText(reason, app.troubles[0] ?? (app.failedApply ? "the last apply failed" : undefined));
    setText(nodeCount, app.nodesServing === app.nodesPlaced ? app.nodesPlaced : `${app.nodesServing} of ${app.nodesPlaced}`);
    const stats = traffic.of(name);
    rates.update(stats?.rates ?? [], stats ? `${formatNumber(stats.rate)} /s` : "–", stats ? "good" : "none");
    const tone = stats?.isSignificant && stats.errorRate >= 0.01 ? "bad" : stats ? "good" : "none";
    errors.update(stats?.errorRates ?? [], stats ? formatPercent(stats.errorRate) : "–", tone);
    latencies.update(stats?.latencies ?? [], stats ? formatDuration(stats.p99Us) : "–", stats ? "good" : "none");
  };
  return { node, update };
}

const count = (value, noun) => h("span", null, h("b", null, formatNumber(value)), ` ${noun}${value === 1 ? "" : "s"}`);

export function nodeCard({ name }) {
  const state = h("span");
  const leaderBadge = h("span.leads", null, "leader");
  const facts = h("p.facts");
  const load = h("i");
  const bar = h("div.load", { role: "img" }, load);
  const foot = h("span");
  const button = h("button.small", { type: "button" });
  let latest = null;
  button.addEventListener("click", () => (latest.drain ? undrain(name) : drain(name, latest.role === "leader")));
  const node = h("li.card.node", { "data-node": name }, h("header", null, h("span.dot"), h("strong", null, name), state, leaderBadge), facts, bar, h("div.foot", null, foot, button));
  const update = (member) => {
    latest = member;
    const tone = nodeTone(member);
    setAttributes(node, { "data-tone": tone });
    setText(state, member.state === "ready" ? "" : member.drain ? member.drain.phase : member.state);
    leaderBadge.hidden = member.role !== "leader";
    facts.replaceChildren(count(member.apps, "app"), count(member.connections, "connection"));
    load.style.transform = `scaleX(${member.state === "unreachable" ? 0 : member.cpuPercent / 100})`;
    setAttributes(bar, { "data-high": member.cpuPercent >= 80, "aria-label": `CPU: ${member.cpuPercent} %` });
    const place = [member.region, member.zone].filter(Boolean).join(" / ");
    setText(foot, member.drain?.waiting[0] ?? `${place}  ${member.version}`);
    setText(button, member.drain ? "Undrain" : "Drain");
    setAttributes(button, { "aria-label": `${button.textContent} ${name}` });
    button.hidden = !hasRole("operator") || member.state === "unreachable" || Boolean(member.drain?.leaves);
  };
  return { node, update };
}

const STEP_TONES = { done: "good", failed: "bad" };

function stepItem({ node: name }) {
  const segments = [0, 1, 2, 3].map(() => h("i"));
  const step = h("span.step");
  const node = h("li", null, h("span.name", null, name), h("div.track", { "aria-hidden": "true" }, segments), step);
  const update = (status) => {
    phaseProgress(status).forEach((progress, index) => segments[index].style.setProperty("--full", progress));
    setAttributes(node, { "data-tone": status.live ? (STEP_TONES[status.step] ?? "move") : "bad", title: status.detail || null });
    const share = ["shifting", "monitoring"].includes(status.step) && status.percent < 100 ? `, ${status.percent} %` : "";
    setText(step, status.live ? `${status.step}${share}` : "unreachable");
  };
  return { node, update };
}

export function rolloutCard({ app }, open) {
  const summary = h("span");
  const waiting = h("p.waits");
  const buttons = h("span.acts");
  const steps = h("ol.way");
  const title = open ? h("button.bare", { type: "button", onclick: () => open(app) }, app) : h("strong", null, "Rollout");
  const node = h("article.card.rollout", { "data-rollout": app }, h("header", null, title, summary, buttons), waiting, steps);
  let latest = null;
  const actionButton = (action) => ({
    node: h("button.small", { type: "button", onclick: () => controlRollout(latest, action), "aria-label": `${actionLabel(action)} the rollout of ${app}` }, actionLabel(action)),
    update: () => {},
  });
  const update = (rollout) => {
    latest = rollout;
    const from = rollout.fromVersion ? `version ${rollout.fromVersion} → ${rollout.toVersion}` : `version ${rollout.toVersion}`;
    setText(summary, `${from}, ${rollout.state}`);
    setText(waiting, rollout.reason || rollout.waiting[0] || rollout.strategy);
    setAttributes(node, { "data-tone": rollout.state === "rolling back" || rollout.state === "failed" ? "bad" : "move" });
    const available = hasRole("deployer") && isActive(rollout) && rollout.state !== "rolling back" ? rolloutActions(rollout.state) : [];
    renderList(buttons, available, (action) => action, actionButton);
    renderList(steps, rollout.steps, (step) => step.node, stepItem);
  };
  return { node, update };
}

/** A matrix cell that shows whether a node can reach a target. */
export function reachabilityCell(status) {
  if (!status) return h("span.cell", { "data-tone": "off", title: "not on this node" }, "·");
  const { endpoints, available, resolution, detail } = status;
  const tone = available === 0 ? "bad" : available < endpoints ? "wait" : "good";
  const mark = { good: "✓", wait: `${available}`, bad: "✕" }[tone];
  const text = endpoints ? `${available} of ${endpoints} endpoints available` : (resolution ?? "no address");
  const title = detail ? `${text}: ${detail}` : text;
  return h("span.cell", { "data-tone": tone, title, role: "img", "aria-label": title }, mark);
}
