// The activity feed: fleet events and live requests.

import { subscribe } from "./api.js";
import { byId, h, renderList, setAttributes, setText } from "./dom.js";
import { formatDuration, formatTime } from "./model.js";

/** Maximum number of lines shown. The oldest are dropped first. */
const LINES_MAX = 300;
/** Maximum age of the requests that are loaded initially. */
const SINCE_MS = 300_000;

/** Patterns of event messages that are highlighted as errors and as warnings. */
const ERROR_EVENTS = /^node \S+ is down|^generation \d+ failed|has no available target|does not answer/;
const WARNING_EVENTS = / paused: |^rolled back|stops where it stands|serves again|ejected|superseded|refused/;

function lineItem(line) {
  const node = h("li", { "data-tone": line.tone }, h("time", { datetime: new Date(line.ms).toISOString(), title: new Date(line.ms).toLocaleString() }, formatTime(line.ms)), h("span.of", { title: line.of }, line.of), h("span.text", null, line.text));
  return { node, update: () => {} };
}

export function eventLines(events) {
  return events.map((event, index) => ({
    key: `${event.index}/${index}/${event.message}`,
    ms: event.timeMs,
    of: event.app || event.node,
    app: event.app,
    text: event.message,
    tone: ERROR_EVENTS.test(event.message) ? "bad" : WARNING_EVENTS.test(event.message) ? "wait" : "good",
  }));
}

let lastLineId = 0;

function logLine(record) {
  const { kind, timeUs, app, node, message, method, host, path, status, tookUs, target, end, client, protocol } = record;
  const base = { key: `log ${++lastLineId}`, ms: timeUs / 1000, of: app || node, app };
  if (kind === "event") return { ...base, text: message, tone: "wait" };
  const via = target ? ` via ${target}` : "";
  const endReason = end && end !== "done" ? `, ${end}` : "";
  const summary = kind === "session" ? `${protocol} session from ${client}` : `${status || "no response"}  ${method} ${host}${path}`;
  const tone = status >= 500 || (kind === "request" && !status) ? "bad" : "good";
  return { ...base, text: `${summary}  in ${formatDuration(tookUs)}${via} on ${node}${endReason}`, tone };
}

export function renderLines(list, placeholder, lines, text) {
  renderList(list, lines.slice(0, LINES_MAX), (line) => line.key, lineItem);
  setText(placeholder, text).hidden = lines.length > 0;
}

/** Streams the access log of one app or of all apps, newest first, until `signal` aborts. */
export function subscribeLogs(query, signal, onLines) {
  let lines = [];
  const path = `/v1/logs?${new URLSearchParams({ sinceMs: SINCE_MS, ...query })}`;
  subscribe(path, signal, (value) => {
    if (!value) return;
    const received = value.records.map(logLine).reverse();
    if (value.lost) received.unshift({ key: `lost ${++lastLineId}`, ms: Date.now(), of: "", text: `${value.lost} lines dropped`, tone: "wait" });
    lines = [...received, ...lines].slice(0, LINES_MAX);
    onLines(lines);
  });
}

/** Sets up the feed and its filters. Returns a function that adds events to it. */
export function startFeed() {
  let events = [];
  let lines = [];
  let isLogs = false;
  let controller = new AbortController();
  const value = (id) => byId(id).value.trim();
  const render = () => {
    const text = value("happens-text").toLowerCase();
    const app = value("happens-app");
    const all = isLogs ? lines : events.filter((line) => !app || line.app === app);
    const matching = all.filter((line) => !text || `${line.of} ${line.text}`.toLowerCase().includes(text));
    const emptyText = isLogs ? "No requests yet. They appear here as they complete." : "No matching events.";
    renderLines(byId("happens"), byId("happens-none"), matching, emptyText);
  };
  const restart = () => {
    controller.abort();
    controller = new AbortController();
    lines = [];
    if (isLogs) {
      const query = {};
      const [app, status] = [value("happens-app"), byId("happens-status").value];
      if (app) query.app = app;
      if (status) Object.assign(query, { statusMin: `${status}00`, statusMax: `${status}99` });
      subscribeLogs(query, controller.signal, (received) => {
        lines = received;
        render();
      });
    }
    render();
  };
  const selectTab = (logs) => {
    isLogs = logs;
    setAttributes(byId("show-events"), { "aria-pressed": !logs });
    setAttributes(byId("show-logs"), { "aria-pressed": logs });
    document.querySelector(".log-only").hidden = !logs;
    restart();
  };
  byId("show-events").addEventListener("click", () => selectTab(false));
  byId("show-logs").addEventListener("click", () => selectTab(true));
  byId("happens-text").addEventListener("input", render);
  byId("happens-app").addEventListener("change", restart);
  byId("happens-status").addEventListener("change", restart);
  selectTab(false);
  return (received) => {
    events = [...eventLines(received).reverse(), ...events].slice(0, 1000);
    if (!isLogs) render();
  };
}
