// What happens: events of the fleet, and requests as they come.

import { follow } from "./api.js";
import { at, h, keyed, put, say } from "./dom.js";
import { clock, time } from "./model.js";

/** Lines that are shown. The oldest go first. */
const LINES_MAX = 300;
/** Age of the oldest request that is shown at first. */
const SINCE_MS = 300_000;

/** What somebody may have to look at, in the words that the fleet has for it. */
const BAD = /^node \S+ is down|^generation \d+ failed|has no available target|does not answer/;
const WAIT = /stops where it stands|serves again|was taken out|ejected|superseded|refused/;

function linePart(line) {
  const node = h("li", { "data-tone": line.tone }, h("time", { datetime: new Date(line.ms).toISOString(), title: new Date(line.ms).toLocaleString() }, clock(line.ms)), h("span.of", { title: line.of }, line.of), h("span.text", null, line.text));
  return { node, show: () => {} };
}

export function eventLines(events) {
  return events.map((event, at) => ({
    key: `${event.index}/${at}/${event.message}`,
    ms: event.timeMs,
    of: event.app || event.node,
    app: event.app,
    text: event.message,
    tone: BAD.test(event.message) ? "bad" : WAIT.test(event.message) ? "wait" : "good",
  }));
}

let logged = 0;

function logLine(record) {
  const { kind, timeUs, app, node, message, method, host, path, status, tookUs, target, end, client, protocol } = record;
  const base = { key: `log ${++logged}`, ms: timeUs / 1000, of: app || node, app };
  if (kind === "event") return { ...base, text: message, tone: "wait" };
  const by = target ? ` by ${target}` : "";
  const why = end && end !== "done" ? `, ${end}` : "";
  const asked = kind === "session" ? `${protocol} session of ${client}` : `${status || "no answer"}  ${method} ${host}${path}`;
  const tone = status >= 500 || (kind === "request" && !status) ? "bad" : "good";
  return { ...base, text: `${asked}  in ${time(tookUs)}${by} on ${node}${why}`, tone };
}

export function show(list, none, lines, text) {
  keyed(list, lines.slice(0, LINES_MAX), (line) => line.key, linePart);
  say(none, text).hidden = lines.length > 0;
}

/** Requests of an app, or of all, newest first, until `signal` fires. */
export function followLogs(query, signal, heard) {
  let lines = [];
  const path = `/v1/logs?${new URLSearchParams({ sinceMs: SINCE_MS, ...query })}`;
  follow(path, signal, (value) => {
    if (!value) return;
    const come = value.records.map(logLine).reverse();
    if (value.lost) come.unshift({ key: `lost ${++logged}`, ms: Date.now(), of: "", text: `${value.lost} lines were too many to show`, tone: "wait" });
    lines = [...come, ...lines].slice(0, LINES_MAX);
    heard(lines);
  });
}

/** The part of the page with filters. */
export function startFeed() {
  let events = [];
  let lines = [];
  let isLogs = false;
  let stop = new AbortController();
  const value = (id) => at(id).value.trim();
  const render = () => {
    const text = value("happens-text").toLowerCase();
    const app = value("happens-app");
    const all = isLogs ? lines : events.filter((line) => !app || line.app === app);
    const wanted = all.filter((line) => !text || `${line.of} ${line.text}`.toLowerCase().includes(text));
    const nothing = isLogs ? "No request has come yet. They are shown as they end." : "Nothing has happened that fits.";
    show(at("happens"), at("happens-none"), wanted, nothing);
  };
  const restart = () => {
    stop.abort();
    stop = new AbortController();
    lines = [];
    if (isLogs) {
      const query = {};
      const [app, status] = [value("happens-app"), at("happens-status").value];
      if (app) query.app = app;
      if (status) Object.assign(query, { statusMin: `${status}00`, statusMax: `${status}99` });
      followLogs(query, stop.signal, (come) => {
        lines = come;
        render();
      });
    }
    render();
  };
  const choose = (logs) => {
    isLogs = logs;
    put(at("show-events"), { "aria-pressed": !logs });
    put(at("show-logs"), { "aria-pressed": logs });
    document.querySelector(".log-only").hidden = !logs;
    restart();
  };
  at("show-events").addEventListener("click", () => choose(false));
  at("show-logs").addEventListener("click", () => choose(true));
  at("happens-text").addEventListener("input", render);
  at("happens-app").addEventListener("change", restart);
  at("happens-status").addEventListener("change", restart);
  choose(false);
  return (come) => {
    events = [...eventLines(come).reverse(), ...events].slice(0, 1000);
    if (!isLogs) render();
  };
}
