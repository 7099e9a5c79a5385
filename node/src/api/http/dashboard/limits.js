// The limits of one app: each limit, its use on all nodes, and its most limited keys.

import { detail, lines, loaded, section, table } from "./components.js";
import { h } from "./dom.js";
import { formatNumber } from "./format.js";
import { isStale, poll } from "./state.js";

const KEYS_SHOWN = 3;

/** Polls the limits of `app`. Returns a function that renders them, if the app has any. */
export function limitsSection(app, signal) {
  const resource = poll(`/v1/limits?${new URLSearchParams({ app })}`, signal);
  const view = (sample) => {
    // The counters are sums over the nodes that responded.
    const before = resource.previous?.unreachable.join() === sample.unreachable.join() ? resource.previous : null;
    const usage = (limit) => (limit.kind === "rate" ? rates(limit, sample, before) : `${formatNumber(limit.inUse)} in use`);
    const rows = sample.limits.map((limit) => row(limit, isStale(resource) ? "unknown" : usage(limit)));
    return [table(["Limit", "Use", "Top keys"], rows), sample.unreachable.length > 0 && h("p.hint", null, `No data from ${sample.unreachable.join(", ")}.`)];
  };
  return () => resource.value?.limits.length > 0 && section("Limits", loaded(resource, view));
}

function row(limit, usage) {
  const period = limit.kind === "rate" ? ` per ${limit.periodMs / 1000} s` : "";
  const setting = `${formatNumber(limit.limit)}${period}, ${limit.scope === "fleet" ? "fleet-wide" : "per node"}${limit.dryRun ? ", dry run" : ""}`;
  const keys = limit.topKeys.slice(0, KEYS_SHOWN).map(({ key, count }) => `${key} (${formatNumber(count)})`);
  const name = `${limit.kind} ${limit.name}`;
  return { key: name, cells: [[name, detail(setting)], usage, keys.length ? lines(keys) : "–"] };
}

function rates(limit, sample, before) {
  const old = before?.limits.find(({ kind, name }) => kind === limit.kind && name === limit.name);
  if (!old) return "–";
  const perSecond = (field) => formatNumber((Math.max(limit[field] - old[field], 0) * 1000) / (sample.receivedMs - before.receivedMs));
  return lines([`${perSecond("allowed")}/s allowed`, `${perSecond("exceeded")}/s above the limit`]);
}
