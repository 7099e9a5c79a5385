// The list of customer domains.

import { appLink, code, detail, loaded, pageHeading, status, table } from "./components.js";
import { h } from "./dom.js";
import { formatDate, formatDuration } from "./format.js";
import { List } from "./list.js";
import { poll } from "./state.js";

/** Each state is fetched on its own, so that the few with a problem are not hidden by the many without. */
const STATES = { failing: "failing", waiting_for_dns: "waitingForDns", ordering: "ordering", active: "active" };
const PER_STATE_MAX = 250;

export function domainsPage({ params, signal }) {
  const summary = poll("/v1/domain-summary", signal, 5000);
  const parts = Object.keys(STATES).map((state) => poll(`/v1/domains?state=${state}&limit=${PER_STATE_MAX}`, signal, 5000));
  const list = new List(params);
  const total = () => summary.value && Object.values(STATES).reduce((sum, key) => sum + summary.value[key], 0);
  const view = ({ queuedOrders, queueMs, pause, ...counts }) => {
    const domains = parts.flatMap((part) => part.value?.domains ?? []);
    const byState = Object.entries(STATES).filter(([, key]) => counts[key] > 0).map(([state, key]) => `${counts[key]} ${stateText(state)}`);
    return [
      queuedOrders > 0 && h("p.callout", null, `Queued certificate orders: ${queuedOrders}`, queueMs > 0 && `, for about ${formatDuration(queueMs)}`, pause && `. Paused: ${pause}`),
      parts.some((part) => part.value?.next) && h("p.callout", null, `${byState.join(", ")}. Only the first ${PER_STATE_MAX} of each state are listed and searched. `, code("flotilla domain list"), " shows all."),
      list.show(list.filter(domains, ({ host, app, state, reason }) => `${host} ${app} ${stateText(state)} ${reason}`), domainTable, ["No domains. Add one with ", code("flotilla domain add")]),
    ];
  };
  return () => [pageHeading("Domains", h("span.count", null, total()), list.searchBox("Search by domain, app or state")), loaded(summary, view)];
}

function stateText(state) {
  return state === "waiting_for_dns" ? "waiting for DNS" : state;
}

function domainTable(domains) {
  const row = ({ host, app, state, reason, onDemand, notAfterMs, issuer }) => ({
    key: `${host} ${state}`,
    cells: [
      [h("strong", null, host), onDemand && h("span.badge", null, "on demand")], appLink(app), status(stateText(state)),
      notAfterMs ? [h("time", null, formatDate(notAfterMs)), detail(issuer)] : "–", reason ? h("span.message", null, reason) : "–",
    ],
  });
  return table(["Domain", "App", "Status", "Expires", "Reason"], domains.map(row));
}
