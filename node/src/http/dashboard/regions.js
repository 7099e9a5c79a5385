// Regions side by side, each judged as its own page judges it.

import { ask } from "./api.js";
import { at, h, keyed, put, say } from "./dom.js";
import { Traffic, number, share, verdict } from "./model.js";

const ASK_EVERY_MS = 5000;
const TONES = { calm: "good", morning: "wait", now: "bad", lost: "bad" };

let others = [];
let next = 0;

/** Asks for the other regions again and again, unless there are none, and calls `draw` after each answer. */
export async function startRegions(draw) {
  try {
    others = (await ask("GET", "/v1/regions")).regions.map(judge);
    if (!others.length) return;
  } catch (error) {
    others = others.map((region) => unknown(region, error.message));
  } finally {
    draw();
  }
  clearTimeout(next);
  next = setTimeout(startRegions, ASK_EVERY_MS, draw);
}

export const hasRegions = () => others.length > 0;

/** `own`: the name, the traffic and the verdict of the region that serves the page. */
export function drawRegions(own) {
  at("regions-part").hidden = others.length === 0;
  keyed(at("regions"), others.length ? [own, ...others] : [], ({ name, url }) => `${name} ${url}`, regionPart);
}

const unknown = ({ name, url }, summary) => ({ name, url, level: "lost", headline: "Nothing is known", summary, reasons: [] });

function judge(region) {
  if (region.problem) return unknown(region, region.problem);
  try {
    const { name, url, cluster, apps: { apps }, rollouts: { rollouts } } = region;
    const traffic = new Traffic();
    traffic.add(region.traffic);
    return { name, url, traffic, ...verdict({ cluster, apps, rollouts, traffic, leaderlessMs: 0 }) };
  } catch {
    return unknown(region, "what answers there is no dashboard of a fleet");
  }
}

function load(traffic) {
  const apps = [...traffic.apps.keys()].map((app) => traffic.of(app));
  const rate = apps.reduce((all, app) => all + app.rate, 0);
  const failing = apps.reduce((all, app) => all + app.rate * app.share, 0);
  return rate ? `${number(rate)} requests /s, ${share(failing / rate)} fail` : "No requests";
}

function regionPart({ name, url }) {
  const [state, why, foot] = [h("p"), h("p.facts"), h("span")];
  const way = url ? h("a.leads", { href: url, "aria-label": `Open ${name}` }, "open") : h("span.leads", null, "this page");
  const header = h("header", null, h("span.dot"), h("strong", null, name), way);
  const node = h("li.card.node", { "data-region": name }, header, state, why, h("div.foot", null, foot));
  const show = ({ level, headline, summary, reasons, traffic }) => {
    put(node, { "data-tone": TONES[level] });
    say(state, headline);
    say(why, reasons[0]?.text ?? summary);
    say(foot, traffic ? load(traffic) : url);
  };
  return { node, show };
}
