// The matrix of nodes and targets: a red row is a server that is gone, a red column is a node that is cut off, and one red
// cell is a broken link between two that are well.

import { follow } from "./api.js";
import { at, h, keyed, put, say } from "./dom.js";
import { cell } from "./parts.js";
import { openApp } from "./sheet.js";

/** Rows that are shown. More than this many in trouble are one trouble. */
const ROWS_MAX = 100;

export function startReach() {
  let stop = new AbortController();
  const restart = () => {
    stop.abort();
    stop = new AbortController();
    const isAll = at("reach-all").checked;
    follow(`/v1/targets?troubled=${!isAll}`, stop.signal, (value) => value && show(value.targets, isAll));
  };
  at("reach-all").addEventListener("change", restart);
  restart();
}

function show(targets, isAll) {
  const names = [...new Set(targets.flatMap((target) => target.nodes.map((node) => node.node)))].sort();
  const heads = ["Target", ...names];
  keyed(at("reach-nodes"), heads, (name) => name, (name) => ({ node: h("th", { scope: "col" }, name), show: () => {} }));
  const rows = targets.slice(0, ROWS_MAX).map((target) => ({ ...target, names }));
  keyed(at("reach"), rows, ({ app, target }) => `${app} ${target}`, rowPart);
  const none = isAll ? "No app has a target that a node has told of." : "Every node reaches every target.";
  const more = targets.length - rows.length;
  say(at("reach-none"), more ? `${more} more` : none).hidden = targets.length > 0 && !more;
}

function rowPart({ app, target }) {
  const name = h("td", null, h("button.bare", { type: "button", onclick: () => openApp(app) }, app), h("span.ports", null, target));
  const node = h("tr", null, name);
  let shown = "";
  const show = ({ names, nodes }) => {
    const now = JSON.stringify([names, nodes]);
    if (now === shown) return;
    shown = now;
    const seen = new Map(nodes.map((seen) => [seen.node, seen]));
    node.replaceChildren(name, ...names.map((name) => h("td", { "data-of": name }, cell(seen.get(name)))));
  };
  return { node: put(node, { "data-target": target }), show };
}
