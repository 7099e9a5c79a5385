// The reachability matrix of nodes and targets. A red row is a target that is down, a red column is an isolated node, and
// a single red cell is a network problem between a healthy node and a healthy target.

import { subscribe } from "./api.js";
import { openApp } from "./app_detail.js";
import { reachabilityCell } from "./components.js";
import { byId, h, renderList, setAttributes, setText } from "./dom.js";

/** Maximum number of rows. If more targets fail, they most likely share one cause. */
const ROWS_MAX = 100;

export function startReachability() {
  let controller = new AbortController();
  const restart = () => {
    controller.abort();
    controller = new AbortController();
    const isAll = byId("reach-all").checked;
    subscribe(`/v1/targets?troubled=${!isAll}`, controller.signal, (value) => value && render(value.targets, isAll));
  };
  byId("reach-all").addEventListener("change", restart);
  restart();
}

function render(targets, isAll) {
  const names = [...new Set(targets.flatMap((target) => target.nodes.map((node) => node.node)))].sort();
  const headings = ["Target", ...names];
  renderList(byId("reach-nodes"), headings, (name) => name, (name) => ({ node: h("th", { scope: "col" }, name), update: () => {} }));
  const rows = targets.slice(0, ROWS_MAX).map((target) => ({ ...target, names }));
  renderList(byId("reach"), rows, ({ app, target }) => `${app} ${target}`, targetRow);
  const emptyText = isAll ? "No node has reported a target yet." : "Every node can reach every target.";
  const more = targets.length - rows.length;
  setText(byId("reach-none"), more ? `${more} more` : emptyText).hidden = targets.length > 0 && !more;
}

function targetRow({ app, target }) {
  const name = h("td", null, h("button.bare", { type: "button", onclick: () => openApp(app) }, app), h("span.ports", null, target));
  const node = h("tr", null, name);
  let rendered = "";
  const update = ({ names, nodes }) => {
    const snapshot = JSON.stringify([names, nodes]);
    if (snapshot === rendered) return;
    rendered = snapshot;
    const seen = new Map(nodes.map((seen) => [seen.node, seen]));
    node.replaceChildren(name, ...names.map((name) => h("td", { "data-of": name }, reachabilityCell(seen.get(name)))));
  };
  return { node: setAttributes(node, { "data-target": target }), update };
}
