// The state of the fleet as the node reports it, shared by all pages. Health is never derived here, only looked up.

import { ApiError, request } from "./api.js";
import { sortBy } from "./format.js";
import { Traffic } from "./traffic.js";

/** Maximum number of events kept. The oldest are dropped first. */
const EVENTS_MAX = 1000;

export const state = {
  cluster: null,
  /** The response of `/v1/health`; null while it is not current. */
  health: null,
  /** Why `health` is null; empty while it is loading. */
  healthError: "",
  isDisconnected: false,
  /** The apps by name; null until they are loaded. */
  apps: null,
  /** The newest and the unfinished rollouts of each app; null until they are loaded. */
  rollouts: null,
  /** The events, newest first. */
  events: [],
  traffic: new Traffic(),
  /** The other regions, from `/v1/regions`. */
  regions: [],
};
let appHealthByName = new Map();
let lastEventId = 0;

const indexBy = (items, field) => new Map(sortBy(items, field).map((item) => [item[field], item]));

/** The API paths that every page needs, each with the function that stores a message. */
export const SUBSCRIPTIONS = {
  "/v1/health": (health) => {
    state.health = health;
    appHealthByName = new Map(health.apps.map((app) => [app.name, app]));
  },
  "/v1/cluster": (cluster) => (state.cluster = { ...cluster, nodes: sortBy(cluster.nodes, "name") }),
  "/v1/apps": ({ apps }) => (state.apps = indexBy(apps, "name")),
  "/v1/rollouts": ({ rollouts }) => (state.rollouts = sortBy(rollouts, "app")),
  "/v1/traffic": (traffic) => state.traffic.add(traffic),
  "/v1/events": ({ events }) => {
    const added = events.map((event) => ({ ...event, id: ++lastEventId })).reverse();
    state.events = [...added, ...state.events].slice(0, EVENTS_MAX);
  },
};

const UNKNOWN = { state: "unknown", reason: "", nodes: [] };
export const appHealth = (name) => (state.health && appHealthByName.get(name)) || UNKNOWN;
export const nodeHealth = (name) => state.health?.nodes.find((node) => node.name === name) ?? UNKNOWN;
/** Whether the measurements of a node, such as its connections, are current. */
export const isReporting = (name) => !["down", "stopped", "unknown"].includes(nodeHealth(name).state);
/** The current time by the cluster's clock, which may differ from the browser's. */
export const nowMs = () => state.cluster?.nowMs || Date.now();

let renderer = () => {};
let isRenderScheduled = false;

export function setRenderer(callback) {
  renderer = callback;
}

/** Schedules one render for all changes until the next frame. A hidden tab gets no frames, but its title must change. */
export function render() {
  if (isRenderScheduled) return;
  isRenderScheduled = true;
  const run = () => {
    cancelAnimationFrame(frame);
    clearTimeout(timer);
    isRenderScheduled = false;
    renderer();
  };
  const [frame, timer] = [requestAnimationFrame(run), setTimeout(run, 500)];
}

/** Fetches `path` every `intervalMs` until `signal` aborts, except while the tab is hidden. Returns an object with the
 *  last `value`, the one before it as `previous`, and an `error` message if the last request failed. */
export function poll(path, signal, intervalMs = 2000) {
  const resource = { value: null, previous: null, error: "" };
  const refresh = async () => {
    if (signal.aborted) return;
    if (document.hidden && resource.value) return document.addEventListener("visibilitychange", refresh, { once: true, signal });
    try {
      const value = { ...(await request("GET", path)), receivedMs: performance.now() };
      Object.assign(resource, { previous: resource.value, value, error: "" });
    } catch (error) {
      resource.error = error instanceof ApiError ? error.message : "the node does not respond";
      if (error.status === 403 || error.status === 404) resource.value = null;
    }
    render();
    setTimeout(refresh, intervalMs);
  };
  refresh();
  return resource;
}

/** Whether the value of a resource from `poll` may be out of date. */
export const isStale = (resource) => state.isDisconnected || Boolean(resource.error);
