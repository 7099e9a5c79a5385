// What the answers of a fleet mean for whoever looks at them. Nothing here touches the page.

/** Steps of traffic that are shown: five minutes. */
const STEPS = 60;
/** Steps of the last minute, which is what is judged. */
const RECENT = 12;
/** Requests of a minute below which a share of errors means nothing. */
const ENOUGH = 20;
/** How long a fleet may be without a leader before somebody has to know: elections take seconds. */
const ELECTION_MS = 10_000;
const DAY_MS = 86_400_000;
/** Reasons that are told. With more of them something else is wrong. */
const REASONS_MAX = 6;

const APP_TONES = {
  serving: "good",
  "rolling out": "move",
  "rolling back": "move",
  deleting: "move",
  degraded: "wait",
  paused: "wait",
  "rolled back": "wait",
  failed: "bad",
  down: "bad",
};
const NODE_TONES = { ready: "good", cordoned: "off", draining: "move", unreachable: "bad", "disk fails": "bad", overloaded: "wait" };

export const appTone = (app) => APP_TONES[app.state] ?? "off";
export const nodeTone = (node) => NODE_TONES[node.state] ?? "off";
export const list = (words) => (words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`);
export const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

/** Traffic of all apps, by app and step. */
export class Traffic {
  index = 0;
  apps = new Map();

  add({ index, stepMs, apps }) {
    this.index = Math.max(this.index, index);
    this.stepS = stepMs / 1000;
    for (const { app, steps, requests, errors, p99Us } of apps) {
      const known = this.apps.get(app) ?? new Map();
      steps.forEach((step, at) => known.set(step, { requests: requests[at], errors: errors[at], p99Us: p99Us[at] }));
      this.apps.set(app, known);
    }
    for (const [app, known] of this.apps) {
      for (const step of known.keys()) if (step <= this.index - STEPS) known.delete(step);
      if (!known.size) this.apps.delete(app);
    }
  }

  /** Curves of one app, the newest step last; null: it had nothing to do. */
  of(app) {
    const known = this.apps.get(app);
    if (!known) return null;
    const steps = Array.from({ length: STEPS }, (_, at) => known.get(this.index - STEPS + 1 + at));
    const recent = steps.slice(-RECENT).filter(Boolean);
    const sum = (of) => recent.reduce((all, step) => all + step[of], 0);
    const requests = sum("requests");
    return {
      rates: steps.map((step) => (step ? step.requests / this.stepS : 0)),
      shares: steps.map((step) => (step?.requests ? step.errors / step.requests : 0)),
      times: steps.map((step) => step?.p99Us ?? 0),
      rate: (steps.at(-1)?.requests ?? 0) / this.stepS,
      share: requests ? sum("errors") / requests : 0,
      p99Us: Math.max(0, ...recent.map((step) => step.p99Us)),
      counts: requests >= ENOUGH,
    };
  }
}

/** Whether to get up at night. `now`: somebody has to; `morning`: not for this; `calm`: there is nothing. */
export function verdict({ cluster, apps, rollouts, traffic, leaderlessMs }) {
  const reasons = [...ofAlarms(cluster), ...ofCluster(cluster, leaderlessMs), ...ofNodes(cluster), ...ofApps(apps, rollouts, traffic, cluster)];
  reasons.sort((one, other) => (other.level === "now") - (one.level === "now"));
  const level = reasons[0]?.level ?? "calm";
  const more = reasons.splice(REASONS_MAX).length;
  if (more) reasons.push({ level: "morning", text: `${plural(more, "more thing")} of this kind: see the apps below.` });
  const headline = { calm: "All is well", morning: "This can wait until morning", now: "Somebody has to look now" }[level];
  return { level, headline, summary: summary(cluster, apps), reasons };
}

function summary(cluster, apps) {
  const leader = cluster.leaderName ? `${cluster.leaderName} leads.` : "Nobody leads.";
  const there = cluster.nodes.filter((node) => node.state !== "unreachable").length;
  const nodes = there === cluster.nodes.length ? plural(there, "node") : `${there} of ${plural(cluster.nodes.length, "node")}`;
  const carry = `${nodes} ${there === 1 ? "carries" : "carry"} ${plural(apps.length, "app")}`;
  const spare = {
    0: cluster.nodes.length > 1 ? "if one more fails, nothing can be changed until it is back." : "there is no other one to take over.",
    1: "one may fail.",
  };
  return `${leader} ${carry}; ${spare[cluster.tolerates] ?? `${cluster.tolerates} may fail.`}`;
}

function ofAlarms({ alarms = [] }) {
  return alarms.map(({ message }) => ({ level: "now", text: `Alarm: ${message}.` }));
}

function ofCluster(cluster, leaderlessMs) {
  if (cluster.health !== "no quorum" && leaderlessMs < ELECTION_MS) return [];
  const text = "Too few nodes are there to decide anything. Traffic goes on as it is, and changes have to wait.";
  return [{ level: "now", text }];
}

function ofNodes({ nodes }) {
  const away = nodes.filter((node) => node.state === "unreachable").map((node) => node.name);
  const reasons = away.length ? [{ level: "morning", text: `${list(away)} ${away.length > 1 ? "do" : "does"} not answer. The other nodes go on.` }] : [];
  for (const { name, state, diskTrouble } of nodes) {
    if (state === "disk fails") reasons.push({ level: "morning", text: `The disk of ${name} fails: ${diskTrouble}. It serves on, and takes no changes.` });
    if (state === "overloaded") reasons.push({ level: "now", text: `${name} has too little memory, and turns new connections away.` });
  }
  return reasons;
}

function ofApps(apps, rollouts, traffic, { nodes, nowMs }) {
  const reasons = [];
  const away = new Set(nodes.filter((node) => node.state === "unreachable").map((node) => node.name));
  const told = new Map(rollouts.map((rollout) => [rollout.app, rollout]));
  for (const app of apps) {
    const rollout = told.get(app.name);
    const why = app.troubles[0] ? `: ${app.troubles[0]}` : "";
    const say = (level, text) => reasons.push({ level, text, app: app.name });
    // That a node is away has been said, and all of its apps have that trouble.
    const isKnown = app.troubles.length > 0 && app.troubles.every((trouble) => away.has(trouble.split(":")[0]));
    if (app.state === "down") say("now", `${app.name} serves nowhere${why}.`);
    else if (app.state === "degraded" && !isKnown) say("morning", `${app.name} serves on ${app.nodesServing} of ${plural(app.nodesPlaced, "node")}${why}.`);
    else if (app.state === "paused") say("morning", `The rollout of ${app.name} is paused${rollout?.reason ? `: ${rollout.reason}` : ""}.`);
    else if (["rolled back", "failed"].includes(app.state) && rollout && nowMs - rollout.progressedMs < DAY_MS) {
      say("morning", `The last change of ${app.name} was taken back${rollout.reason ? `: ${rollout.reason}` : ""}.`);
    }
    const done = traffic.of(app.name);
    if (done?.counts && done.share >= 0.01 && app.state !== "down") {
      say(done.share >= 0.05 ? "now" : "morning", `${share(done.share)} of the requests to ${app.name} fail.`);
    }
  }
  return reasons;
}

/** Apps with trouble first, then by name. */
export function sorted(apps, find, traffic) {
  const rank = { bad: 0, wait: 1, move: 2 };
  const words = find.toLowerCase().split(/\s+/).filter(Boolean);
  const has = (app) => words.every((word) => `${app.name} ${app.state} ${app.listen.join(" ")} ${app.targets.join(" ")}`.toLowerCase().includes(word));
  const fails = (app) => (traffic.of(app.name)?.share ?? 0) >= 0.01;
  const ranked = apps.filter(has).map((app) => ({ app, rank: rank[appTone(app)] ?? (fails(app) ? 1 : 3) }));
  ranked.sort((one, other) => one.rank - other.rank || one.app.name.localeCompare(other.app.name));
  return ranked.map(({ app }) => app);
}

/** Whether there is something to steer. A paused rollout counts as finished for those who wait for it. */
export const isGoing = (rollout) => !rollout.finished || rollout.state === "paused";

/** How far a step of a rollout is: prepared, given traffic, watched, done. */
export function way({ step, percent, readiness }) {
  const shifted = percent / 100;
  const full = {
    preparing: [readiness === "ready" ? 1 : 0.5, 0, 0, 0],
    ready: [1, 0, 0, 0],
    shifting: [1, shifted, 0, 0],
    monitoring: [1, shifted, 0.5, 0],
    done: [1, 1, 1, 1],
    failed: [1, 0, 0, 0],
  };
  return full[step] ?? [0, 0, 0, 0];
}

export function number(value) {
  if (value >= 9950) return `${(value / 1000).toFixed(value < 99_500 ? 1 : 0)} k`;
  return value >= 10 || Number.isInteger(value) ? String(Math.round(value)) : value.toFixed(1);
}

export function share(value) {
  if (value === 0) return "0 %";
  return value < 0.001 ? "< 0.1 %" : `${Number((100 * value).toFixed(value < 0.0995 ? 1 : 0))} %`;
}

export function time(micros) {
  if (micros < 995) return `${Math.round(micros)} µs`;
  if (micros < 995_000) return `${micros < 9950 ? (micros / 1000).toFixed(1) : Math.round(micros / 1000)} ms`;
  return `${(micros / 1_000_000).toFixed(1)} s`;
}

/** The time of day, with the day if that is another one. */
export function clock(ms, nowMs = Date.now()) {
  const [day, now] = [new Date(ms), new Date(nowMs)];
  if (day.toDateString() === now.toDateString()) return day.toLocaleTimeString([], { hour12: false });
  return day.toLocaleString([], { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", hour12: false });
}
