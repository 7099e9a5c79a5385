// Shows regions side by side. Each region's status is computed as on its own dashboard.

import { request } from "./api.js";
import { byId, h, renderList, setAttributes, setText } from "./dom.js";
import { Traffic, formatNumber, formatPercent, overallStatus } from "./model.js";

const POLL_INTERVAL_MS = 5000;
const TONES = { ok: "good", warning: "wait", critical: "bad", lost: "bad" };

let others = [];
let pollTimer = 0;

/** Polls the other regions, unless there are none, and calls `render` after each response. */
export async function startRegions(render) {
  try {
    others = (await request("GET", "/v1/regions")).regions.map(regionStatus);
    if (!others.length) return;
  } catch (error) {
    others = others.map((region) => unknown(region, error.message));
  } finally {
    render();
  }
  clearTimeout(pollTimer);
  pollTimer = setTimeout(startRegions, POLL_INTERVAL_MS, render);
}

export const hasRegions = () => others.length > 0;

/** `local`: the name, traffic and status of the region that serves the page. */
export function renderRegions(local) {
  byId("regions-part").hidden = others.length === 0;
  renderList(byId("regions"), others.length ? [local, ...others] : [], ({ name, url }) => `${name} ${url}`, regionCard);
}

const unknown = ({ name, url }, summary) => ({ name, url, level: "lost", headline: "Status unknown", summary, reasons: [] });

function regionStatus(region) {
  if (region.problem) return unknown(region, region.problem);
  try {
    const { name, url, cluster, apps: { apps }, rollouts: { rollouts } } = region;
    const traffic = new Traffic();
    traffic.add(region.traffic);
    return { name, url, traffic, ...overallStatus({ cluster, apps, rollouts, traffic, leaderlessMs: 0 }) };
  } catch {
    return unknown(region, "the response is not from a Flotilla dashboard");
  }
}

function trafficSummary(traffic) {
  const apps = [...traffic.apps.keys()].map((app) => traffic.of(app));
  const rate = apps.reduce((all, app) => all + app.rate, 0);
  const failing = apps.reduce((all, app) => all + app.rate * app.errorRate, 0);
  return rate ? `${formatNumber(rate)} requests/s, ${formatPercent(failing / rate)} errors` : "No requests";
}

function regionCard({ name, url }) {
  const [state, reason, foot] = [h("p"), h("p.facts"), h("span")];
  const link = url ? h("a.leads", { href: url, "aria-label": `Open ${name}` }, "open") : h("span.leads", null, "this page");
  const header = h("header", null, h("span.dot"), h("strong", null, name), link);
  const node = h("li.card.node", { "data-region": name }, header, state, reason, h("div.foot", null, foot));
  const update = ({ level, headline, summary, reasons, traffic }) => {
    setAttributes(node, { "data-tone": TONES[level] });
    setText(state, headline);
    setText(reason, reasons[0]?.text ?? summary);
    setText(foot, traffic ? trafficSummary(traffic) : url);
  };
  return { node, update };
}
