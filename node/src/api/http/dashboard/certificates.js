// The list of certificates.

import { appLink, appLinks, code, detail, loaded, pageHeading, section, status, table } from "./components.js";
import { h } from "./dom.js";
import { formatDate, formatDuration, formatList } from "./format.js";
import { List } from "./list.js";
import { isStale, nowMs, poll, state } from "./state.js";

/** The state that each kind of problem in `/v1/health` gives a certificate, most severe first. */
const STATES = { certificate_expired: "expired", certificate_error: "error", certificate_expiring: "expiring" };
const SOURCES = { ordered: "ACME", internal: "internal CA" };

export function certificatesPage({ params, signal }) {
  const resource = poll("/v1/certificates", signal);
  const [list, hostList] = [new List(params), new List()];
  const view = ({ certificates, hosts }) => {
    const rows = certificates.map((certificate) => ({ ...certificate, state: isStale(resource) ? "unknown" : stateOf(certificate) }));
    rows.sort((a, b) => (a.state === "valid") - (b.state === "valid") || a.notAfterMs - b.notAfterMs);
    const found = list.filter(rows, (row) => [row.name, row.state, row.issuer, row.hosts, row.apps].flat().join(" "));
    const affected = list.filter(hosts.filter((host) => host.hasProblem), ({ app, host, certificate }) => `${app} ${host} ${certificate}`);
    const hostRow = ({ app, host, reason }) => ({ key: `${app} ${host}`, cells: [host, appLink(app), reason] });
    return [
      list.show(found, (shown) => table(["Certificate", "Status", "Expires", "Issuer", "Apps", "Last error"], shown.map(certificateRow)), ["No certificates. Set ", code("tls"), " in an app, or run ", code("flotilla cert import")]),
      affected.length > 0 && section("Hosts without a usable certificate", hostList.show(affected, (shown) => table(["Host", "App", "Reason"], shown.map(hostRow)))),
    ];
  };
  return () => [pageHeading("Certificates", h("span.count", null, resource.value?.certificates.length), list.searchBox("Search by name, host or app")), loaded(resource, view)];
}

function stateOf({ name, notAfterMs }) {
  if (!state.health) return "unknown";
  const kinds = state.health.problems.filter(({ subject, subjectType }) => subjectType === "certificate" && subject === name).map(({ kind }) => kind);
  const reported = STATES[Object.keys(STATES).find((kind) => kinds.includes(kind))];
  return reported ?? (notAfterMs ? "valid" : "pending");
}

function certificateRow({ name, hosts, state: certificateState, notAfterMs, issuer, origin, apps, problem }) {
  const remaining = notAfterMs - nowMs();
  const expiry = notAfterMs ? [h("time", null, formatDate(notAfterMs)), detail(remaining > 0 ? `in ${formatDuration(remaining)}` : `${formatDuration(-remaining)} ago`)] : "not issued";
  const cells = [
    [h("strong", null, name), hosts.join() !== name && detail(formatList(hosts, 4))],
    status(certificateState), expiry, [SOURCES[origin] ?? origin, detail(issuer)], apps.length ? appLinks(apps) : "none",
    problem ? h("span.message", { "data-tone": "bad" }, problem) : "–",
  ];
  return { key: name, cells };
}
