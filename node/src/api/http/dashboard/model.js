// Derives status and display values from API responses. Nothing here touches the DOM.

/** Number of traffic steps shown: five minutes. */
const STEPS = 60;
/** Number of steps in the last minute, over which error rates are evaluated. */
const RECENT_STEPS = 12;
/** Minimum number of requests per minute for an error rate to be significant. */
const REQUESTS_MIN = 20;
/** How long the fleet may have no leader before that is reported. Elections take a few seconds. */
const ELECTION_MS = 10_000;
const DAY_MS = 86_400_000;
/** Maximum number of reasons listed. The rest are summarized in one line. */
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
export const formatList = (words) => (words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`);
export const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

/** Traffic of all apps, by app and step. */
export class Traffic {
  index = 0;
  apps = new Map();

  add({ index, stepMs, apps }) {
    this.index = Math.max(this.index, index);
    this.stepS = stepMs / 1000;
    for (const { app, steps, requests, errors, p99Us } of apps) {
      const series = this.apps.get(app) ?? new Map();
      steps.forEach((step, position) => series.set(step, { requests: requests[position], errors: errors[position], p99Us: p99Us[position] }));
      this.apps.set(app, series);
    }
    for (const [app, series] of this.apps) {
      for (const step of series.keys()) if (step <= this.index - STEPS) series.delete(step);
      if (!series.size) this.apps.delete(app);
    }
  }

  /** Time series of one app, newest step last; null if it had no traffic. */
  of(app) {
    const series = this.apps.get(app);
    if (!series) return null;
    const steps = Array.from({ length: STEPS }, (_, position) => series.get(this.index - STEPS + 1 + position));
    const recent = steps.slice(-RECENT_STEPS).filter(Boolean);
    const sum = (field) => recent.reduce((all, step) => all + step[field], 0);
    const requests = sum("requests");
    return {
      rates: steps.map((step) => (step ? step.requests / this.stepS : 0)),
      errorRates: steps.map((step) => (step?.requests ? step.errors / step.requests : 0)),
      latencies: steps.map((step) => step?.p99Us ?? 0),
      rate: (steps.at(-1)?.requests ?? 0) / this.stepS,
      errorRate: requests ? sum("errors") / requests : 0,
      p99Us: Math.max(0, ...recent.map((step) => step.p99Us)),
      isSignificant: requests >= REQUESTS_MIN,
    };
  }
}

/** Overall status. `critical`: needs attention now; `warning`: can wait; `ok`: nothing to do. */
export function overallStatus({ cluster, apps, rollouts, traffic, leaderlessMs }) {
  const reasons = [...alarmReasons(cluster), ...clusterReasons(cluster, leaderlessMs), ...nodeReasons(cluster), ...appReasons(apps, rollouts, traffic, cluster)];
  reasons.sort((a, b) => (b.level === "critical") - (a.level === "critical"));
  const level = reasons[0]?.level ?? "ok";
  const more = reasons.splice(REASONS_MAX).length;
  if (more) reasons.push({ level: "warning", text: `${plural(more, "more issue")}: see the apps below.` });
  const headline = { ok: "Healthy", warning: "Degraded", critical: "Critical" }[level];
  return { level, headline, summary: summary(cluster, apps), reasons };
}

function summary(cluster, apps) {
  const leader = cluster.leaderName ? `${cluster.leaderName} is the leader.` : "There is no leader.";
  const reachable = cluster.nodes.filter((node) => node.state !== "unreachable").length;
  const nodes = reachable === cluster.nodes.length ? plural(reachable, "node") : `${reachable} of ${plural(cluster.nodes.length, "node")}`;
  const serving = `${nodes} ${reachable === 1 ? "serves" : "serve"} ${plural(apps.length, "app")}`;
  const tolerance = {
    0: cluster.nodes.length > 1 ? "one more node failure would block changes." : "there is no redundancy.",
    1: "the cluster tolerates 1 node failure.",
  };
  return `${leader} ${serving}; ${tolerance[cluster.tolerates] ?? `the cluster tolerates ${cluster.tolerates} node failures.`}`;
}

function alarmReasons({ alarms = [] }) {
  return alarms.map(({ message }) => ({ level: "critical", text: `Alarm: ${message}.` }));
}

function clusterReasons(cluster, leaderlessMs) {
  if (cluster.health !== "no quorum" && leaderlessMs < ELECTION_MS) return [];
  const text = "The cluster has no quorum. Traffic is still served, but changes are blocked.";
  return [{ level: "critical", text }];
}

function nodeReasons({ nodes }) {
  const unreachable = nodes.filter((node) => node.state === "unreachable").map((node) => node.name);
  const reasons = unreachable.length ? [{ level: "warning", text: `${formatList(unreachable)} ${unreachable.length > 1 ? "are" : "is"} unreachable. The other nodes keep serving.` }] : [];
  for (const { name, state, diskTrouble } of nodes) {
    if (state === "disk fails") reasons.push({ level: "warning", text: `The disk of ${name} is failing: ${diskTrouble}. The node keeps serving, but accepts no changes.` });
    if (state === "overloaded") reasons.push({ level: "critical", text: `${name} is low on memory and is rejecting new connections.` });
  }
  return reasons;
}

function appReasons(apps, rollouts, traffic, { nodes, nowMs }) {
  const reasons = [];
  const unreachable = new Set(nodes.filter((node) => node.state === "unreachable").map((node) => node.name));
  const rolloutsByApp = new Map(rollouts.map((rollout) => [rollout.app, rollout]));
  for (const app of apps) {
    const rollout = rolloutsByApp.get(app.name);
    const detail = app.troubles[0] ? `: ${app.troubles[0]}` : "";
    const addReason = (level, text) => reasons.push({ level, text, app: app.name });
    // Unreachable nodes are already reported, so do not repeat that for each of their apps.
    const isReported = app.troubles.length > 0 && app.troubles.every((trouble) => unreachable.has(trouble.split(":")[0]));
    if (app.state === "down") addReason("critical", `${app.name} is down on all nodes${detail}.`);
    else if (app.state === "degraded" && !isReported) addReason("warning", `${app.name} is serving on ${app.nodesServing} of ${plural(app.nodesPlaced, "node")}${detail}.`);
    else if (app.state === "paused") addReason("warning", `The rollout of ${app.name} is paused${rollout?.reason ? `: ${rollout.reason}` : ""}.`);
    else if (["rolled back", "failed"].includes(app.state) && rollout && nowMs - rollout.progressedMs < DAY_MS) {
      addReason("warning", `The last change of ${app.name} failed or was rolled back${rollout.reason ? `: ${rollout.reason}` : ""}.`);
    }
    const stats = traffic.of(app.name);
    if (stats?.isSignificant && stats.errorRate >= 0.01 && app.state !== "down") {
      addReason(stats.errorRate >= 0.05 ? "critical" : "warning", `${formatPercent(stats.errorRate)} of the requests to ${app.name} are failing.`);
    }
  }
  return reasons;
}

/** Returns the apps that match `query`: unhealthy ones first, then by name. */
export function filterApps(apps, query, traffic) {
  const rank = { bad: 0, wait: 1, move: 2 };
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (app) => words.every((word) => `${app.name} ${app.state} ${app.listen.join(" ")} ${app.targets.join(" ")}`.toLowerCase().includes(word));
  const isFailing = (app) => (traffic.of(app.name)?.errorRate ?? 0) >= 0.01;
  const ranked = apps.filter(matches).map((app) => ({ app, rank: rank[appTone(app)] ?? (isFailing(app) ? 1 : 3) }));
  ranked.sort((a, b) => a.rank - b.rank || a.app.name.localeCompare(b.app.name));
  return ranked.map(({ app }) => app);
}

/** Whether a rollout can still be controlled. The API marks a paused rollout as finished, for clients that wait for it. */
export const isActive = (rollout) => !rollout.finished || rollout.state === "paused";

/** Progress of a node in each rollout phase, from 0 to 1: prepare, shift traffic, monitor, done. */
export function phaseProgress({ step, percent, readiness }) {
  const shifted = percent / 100;
  const progress = {
    preparing: [readiness === "ready" ? 1 : 0.5, 0, 0, 0],
    ready: [1, 0, 0, 0],
    shifting: [1, shifted, 0, 0],
    monitoring: [1, shifted, 0.5, 0],
    done: [1, 1, 1, 1],
    failed: [1, 0, 0, 0],
  };
  return progress[step] ?? [0, 0, 0, 0];
}

export function formatNumber(value) {
  if (value >= 9950) return `${(value / 1000).toFixed(value < 99_500 ? 1 : 0)} k`;
  return value >= 10 || Number.isInteger(value) ? String(Math.round(value)) : value.toFixed(1);
}

export function formatPercent(value) {
  if (value === 0) return "0 %";
  return value < 0.001 ? "< 0.1 %" : `${Number((100 * value).toFixed(value < 0.0995 ? 1 : 0))} %`;
}

export function formatDuration(micros) {
  if (micros < 995) return `${Math.round(micros)} µs`;
  if (micros < 995_000) return `${micros < 9950 ? (micros / 1000).toFixed(1) : Math.round(micros / 1000)} ms`;
  return `${(micros / 1_000_000).toFixed(1)} s`;
}

/** Formats the time of day, with the date unless it is today. */
export function formatTime(ms, nowMs = Date.now()) {
  const [day, now] = [new Date(ms), new Date(nowMs)];
  if (day.toDateString() === now.toDateString()) return day.toLocaleTimeString([], { hour12: false });
  return day.toLocaleString([], { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", hour12: false });
}
