// Lists of events and of live requests, for the fleet or for one app.

import { subscribe } from "./api.js";
import { appLink, nodeLink, pageHeading, section, select } from "./components.js";
import { h } from "./dom.js";
import { formatLatency, formatTime } from "./format.js";
import { List } from "./list.js";
import { render, state } from "./state.js";

/** Maximum number of requests kept. The oldest are dropped first. */
const REQUESTS_MAX = 300;
/** Maximum age of the requests that are loaded initially. */
const SINCE_MS = 300_000;
const STATUS_CLASSES = [["", "Any status"], ...[2, 3, 4, 5].map((digit) => [digit, `${digit}xx`])];

/** Patterns of event messages that are highlighted as errors and as warnings. */
const ERROR_EVENTS = /^node \S+ is down|^version \d+ failed|has no available target|does not answer/;
const WARNING_EVENTS = / paused: |^rolled back|is rolling back|stops where it stands|ejected|superseded|refused/;

function feed(entries) {
  const item = ({ id, timeMs, app, node, text, tone }) => h("li", { "data-key": id },
    h("time", { datetime: new Date(timeMs).toISOString() }, formatTime(timeMs)),
    h("span.subject", null, app ? appLink(app) : node && nodeLink(node)),
    h("span.text", { "data-tone": tone }, text));
  return h("ol.card.feed", null, entries.map(item));
}

function eventEntry(event) {
  const { message } = event;
  return { ...event, text: message, tone: ERROR_EVENTS.test(message) ? "bad" : WARNING_EVENTS.test(message) && "warning" };
}

export const eventList = (events) => feed(events.map(eventEntry));

const entryText = ({ app, node, text }) => `${app} ${node} ${text}`;

/** Returns a view of the events of `app`, or of all. `frame(content, controls)` adds the heading. */
function events({ app, params }, frame) {
  const list = new List(params);
  return () => {
    const entries = state.events.filter((event) => !app || event.app === app).map(eventEntry);
    return frame(list.show(list.filter(entries, entryText), feed, "No events."), list.searchBox("Search events"));
  };
}

let lastRequestId = 0;

function requestEntry(record) {
  const { kind, timeUs, app, node, method, host, path, status, tookUs, target, end, client, protocol } = record;
  const summary = kind === "session" ? `${protocol} session from ${client}` : `${status || "no response"} ${method} ${host}${path}`;
  const text = `${summary} in ${formatLatency(tookUs)}${target && ` via ${target}`} on ${node}${end && end !== "done" ? `, ${end}` : ""}`;
  return { id: ++lastRequestId, timeMs: timeUs / 1000, app, node, text, tone: (status >= 500 || (kind === "request" && !status)) && "bad" };
}

/** Returns a view of the live requests of `app`, or of all. `frame(content, controls)` adds the heading. */
function requests({ app, params, signal }, frame) {
  const list = new List(params);
  let controller, entries, statusClass;
  const onMessage = (value) => {
    if (!value) return;
    const received = value.records.slice(-REQUESTS_MAX).map(requestEntry).reverse();
    const warn = (text) => received.push({ id: ++lastRequestId, timeMs: Date.now(), app: "", node: "", text, tone: "warning" });
    if (value.lost) warn(`${value.lost} requests were not received`);
    for (const reason of value.silent) warn(`Requests may be missing: ${reason}`);
    entries = [...received, ...entries].slice(0, REQUESTS_MAX);
    render();
  };
  const load = (selected) => {
    controller?.abort();
    [controller, entries, statusClass] = [new AbortController(), [], selected];
    const filter = { ...(app && { app }), ...(selected && { statusMin: `${selected}00`, statusMax: `${selected}99` }) };
    subscribe(`/v1/logs?${new URLSearchParams({ sinceMs: SINCE_MS, withoutEvents: true, ...filter })}`, controller.signal, onMessage);
    render();
  };
  signal.addEventListener("abort", () => controller.abort());
  load("");
  return () => {
    const controls = [select("status-class", "Status", STATUS_CLASSES, statusClass, load), list.searchBox("Search requests")];
    return frame(list.show(list.filter(entries, entryText), feed, "No requests yet. They appear here as they complete."), controls);
  };
}

const asPage = (title) => (content, controls) => [pageHeading(title, null, controls), content];
const asTab = (title) => (content, controls) => section(title, content, controls);

export const eventsPage = (context) => events(context, asPage("Events"));
export const eventsTab = (context) => events(context, asTab("Events"));
export const requestsPage = (context) => requests(context, asPage("Requests"));
export const requestsTab = (context) => requests(context, asTab("Requests"));
