// The list of banned client networks.

import { appLink, code, loaded, pageHeading, table } from "./components.js";
import { h } from "./dom.js";
import { formatDuration, formatTime } from "./format.js";
import { List } from "./list.js";
import { poll } from "./state.js";

/** Maximum number of bans that are fetched. A blocklist can have many more. */
const BANS_MAX = 1000;

export function bansPage({ params, signal }) {
  const resource = poll(`/v1/bans?limit=${BANS_MAX}`, signal, 5000);
  const list = new List(params);
  const view = ({ bans, total }) => [
    total > bans.length && h("p.callout", null, `Only the newest ${bans.length} bans are listed and searched. `, code("flotilla ban list"), " shows all."),
    list.show(list.filter(bans, ({ network, app, reason, by }) => `${network} ${app} ${reason} ${by}`), banTable, ["No clients are banned. Ban one with ", code("flotilla ban add")]),
  ];
  return () => [pageHeading("Bans", h("span.count", null, resource.value?.total), list.searchBox("Search by network or app")), loaded(resource, view)];
}

export function banTable(bans) {
  const row = ({ network, app, remainingMs, sinceMs, reason, by, automatic }) => ({
    key: `${network} ${app}`,
    cells: [h("strong", null, network), app ? appLink(app) : "all", `in ${formatDuration(remainingMs)}`, formatTime(sinceMs), [by, automatic && h("span.badge", null, "automatic")], reason || "–"],
  });
  return table(["Network", "App", "Expires", "Added", "By", "Reason"], bans.map(row));
}
