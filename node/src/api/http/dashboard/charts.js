// Charts of the traffic history, and sparklines.

import { loaded, section, segmented } from "./components.js";
import { h, svg } from "./dom.js";
import { formatLatency, formatList, formatMinute, formatNumber, formatPercent, formatSecond } from "./format.js";
import { isStale, poll, render } from "./state.js";

const REFRESH_MS = 5000;
const PERIODS = { recent: "5 minutes", hour: "1 hour" };

/** Each chart has one or more series. A series maps a point to its value, or to null if it has none. `minTop` is the
 *  lowest value for the top of the axis, so that small values look small. */
const CHARTS = [
  { title: "Requests", format: (rate) => `${formatNumber(rate)}/s`, minTop: 1, series: { "": (point) => (1000 * point.requests) / point.durationMs } },
  { title: "Error rate", format: formatPercent, minTop: 0.02, series: { "": (point) => (point.requests ? point.errors / point.requests : null) } },
  { title: "Latency", format: formatLatency, minTop: 1000, series: { p99: (point) => point.p99Us || null, p50: (point) => point.p50Us || null } },
];
/** Shown only for traffic that passes an HTTP cache. */
const CACHE_CHART = { title: "Cache hit ratio", format: formatPercent, minTop: 1, series: { "": (point) => (point.cacheLookups ? Math.min(1, point.cacheHits / point.cacheLookups) : null) } };

/** The selected period, which applies to all pages. */
let period = "hour";

/** Polls the traffic history that `filter` selects (`app`, `node`, or neither). Returns a function that renders it. */
export function trafficSection(filter, signal) {
  let controller, history;
  /** The start of the step under the pointer; null = none. */
  let hoverMs = null;
  const load = (selected) => {
    period = selected;
    controller?.abort();
    controller = new AbortController();
    history = poll(`/v1/traffic/history?${new URLSearchParams({ ...filter, recent: period === "recent" })}`, controller.signal, REFRESH_MS);
    render();
  };
  const onHover = (timeMs) => {
    if (timeMs !== hoverMs) render();
    hoverMs = timeMs;
  };
  signal.addEventListener("abort", () => controller.abort());
  load(period);
  const view = (value) => {
    const charts = value.points.some((point) => point.cacheLookups > 0) ? [...CHARTS, CACHE_CHART] : CHARTS;
    const cards = charts.map((options) => chart(options, value, { hoverMs, onHover, isCurrent: !isStale(history) }));
    return [h("div.charts", null, cards), h("p.hint", null, coverage(value))];
  };
  return () => section("Traffic", loaded(history, view), segmented("Period", PERIODS, period, load));
}

function coverage({ points, startMs, endMs, stepMs }) {
  const missing = [...new Set(points.flatMap((point) => point.missingNodes))];
  const hasGaps = points.length < (endMs - startMs) / stepMs;
  return [hasGaps && "Grey: no data. ", missing.length > 0 && `Yellow: without the traffic of ${formatList(missing, 5)}.`];
}

/** Returns the smallest round number that is at least `value` and has a round half. */
function axisTop(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * [1, 2, 4, 6, 8, 10].find((factor) => factor * magnitude >= value * 0.999);
}

function chart({ title, format, minTop, series }, { points, startMs, endMs, stepMs }, { hoverMs, onHover, isCurrent }) {
  const count = (endMs - startMs) / stepMs;
  const byTime = new Map(points.map((point) => [point.timeMs, point]));
  const steps = Array.from({ length: count }, (_, index) => byTime.get(startMs + index * stepMs));
  const lines = Object.entries(series).map(([name, valueOf]) => ({ name, values: steps.map((point) => (point ? valueOf(point) : null)) }));
  const top = axisTop(Math.max(minTop, ...lines.flatMap((line) => line.values)));
  const x = (timeMs) => `${(100 * (timeMs - startMs)) / (endMs - startMs)}%`;

  const yAxis = [0, 0.5, 1].map((share) => {
    const y = `${100 - 100 * share}%`;
    return [svg("line.grid", { x1: 0, x2: "100%", y1: y, y2: y }), svg("text.y-label", { x: -8, y, dy: 4 }, share ? format(top * share) : "0")];
  });
  const tickMs = stepMs < 60_000 ? 60_000 : 15 * 60_000;
  const xAxis = [];
  for (let timeMs = Math.ceil(startMs / tickMs) * tickMs; timeMs <= endMs; timeMs += tickMs) {
    xAxis.push(svg("line.grid", { x1: x(timeMs), x2: x(timeMs), y1: 0, y2: "104%" }), svg("text.x-label", { x: x(timeMs), y: "100%", dy: 19 }, formatMinute(timeMs)));
  }
  const band = (className, matches) => svg(`path.${className}`, { d: steps.map((point, index) => (matches(point) ? `M${index},0h1v1h-1Z` : "")).join("") });
  const layer = (...content) => svg("svg", { viewBox: `0 0 ${count} 1`, preserveAspectRatio: "none" }, content);
  const bands = layer(band("gap", (point) => !point), band("partial", (point) => point?.missingNodes.length));
  const paths = layer(lines.map(({ values }, index) => {
    // A value between two gaps is drawn as a dot.
    const isolated = values.map((value, at) => ((values[at - 1] ?? values[at + 1] ?? null) === null ? value : null));
    return [svg("path.line", { "data-series": index, d: linePath(values, top) }), svg("path.line.dots", { "data-series": index, d: linePath(isolated, top) })];
  }));

  const isHovered = hoverMs !== null && hoverMs >= startMs && hoverMs < endMs;
  const cursor = isHovered && svg("line.cursor", { x1: x(hoverMs + stepMs / 2), x2: x(hoverMs + stepMs / 2), y1: 0, y2: "100%" });
  const readout = lines.map(({ name, values }, index) => {
    const value = isHovered ? values[(hoverMs - startMs) / stepMs] : isCurrent ? values.at(-1) : null;
    return h("span", { "data-series": name ? index : null }, name && `${name} `, h("b", null, value === null ? "–" : format(value)));
  });
  const onpointermove = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    onHover(startMs + Math.floor(((event.clientX - left) / width) * count) * stepMs);
  };
  const onpointerleave = (event) => event.pointerType === "mouse" && onHover(null);
  const plot = svg("svg", { role: "img", "aria-label": `${title} from ${formatMinute(startMs)} to ${formatMinute(endMs)}` }, bands, yAxis, xAxis, paths, cursor);
  return h("figure.card.chart", { "data-key": title },
    h("figcaption", null, h("strong", null, title), isHovered && h("time", null, (stepMs < 60_000 ? formatSecond : formatMinute)(hoverMs)), h("div", null, readout)),
    h("div.plot", { onpointermove, onpointerdown: onpointermove, onpointerleave }, plot));
}

/** Returns an SVG path through `values`, one unit apart, with `top` at y = 0 and 0 at y = 1. A null interrupts the line. */
function linePath(values, top) {
  const segment = (value, index) => `${(values[index - 1] ?? null) === null ? "M" : "L"}${index + 0.5},${(1 - value / top).toFixed(3)}h0`;
  return values.map((value, index) => (value === null ? "" : segment(value, index))).join("");
}

/** A small chart without axes, followed by `text`. `minTop` is the lowest value that the top may stand for. */
export function sparkline(values, text, minTop = 1e-9) {
  const path = svg("path.line", { d: linePath(values, Math.max(...values, minTop)) });
  return h("div.sparkline", null, svg("svg", { viewBox: `0 0 ${values.length} 1`, preserveAspectRatio: "none", "aria-hidden": "true" }, path), text);
}
