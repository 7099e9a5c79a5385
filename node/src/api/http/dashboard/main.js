// Entry point of the dashboard: signs in, subscribes to the fleet's state, and shows the page that the URL selects.
//
// A page is a function that takes `{ segments, params, signal }`, starts the requests that it needs until `signal` aborts,
// and returns its view: a function that builds the page's elements from the current state.

import { setRole } from "./actions.js";
import { ApiError, onDisconnect, redeem, request, subscribe, token } from "./api.js";
import { appPage } from "./app.js";
import { appsPage } from "./apps.js";
import { balancersPage } from "./balancers.js";
import { bansPage } from "./bans.js";
import { certificatesPage } from "./certificates.js";
import { button, empty, href, pageHeading, status } from "./components.js";
import { byId, h, patch, setText } from "./dom.js";
import { domainsPage } from "./domains.js";
import { eventsPage, requestsPage } from "./events.js";
import { capitalize } from "./format.js";
import { banner, fleetState, headline } from "./health.js";
import { nodePage, nodesPage } from "./nodes.js";
import { overviewPage } from "./overview.js";
import { rolloutsPage } from "./rollouts.js";
import { SUBSCRIPTIONS, render, setRenderer, state } from "./state.js";

const RETRY_MS = 1000;
const REGIONS_REFRESH_MS = 5000;
const LINK = /^#(code|token)=([\w.-]+)$/;
const TITLE_REFRESH_MS = 5000;

/** The pages by the first segment of their URL. `detail` is the page for URLs with further segments. Members of a team have no access to a fleet-wide page. */
const PAGES = new Map([
  ["", { title: "Overview", page: overviewPage }],
  ["apps", { title: "Apps", page: appsPage, detail: appPage }],
  ["rollouts", { title: "Rollouts", page: rolloutsPage }],
  ["nodes", { title: "Nodes", page: nodesPage, detail: nodePage }],
  ["certificates", { title: "Certificates", page: certificatesPage }],
  ["domains", { title: "Domains", page: domainsPage }],
  ["balancers", { title: "Balancers", page: balancersPage, isFleetWide: true }],
  ["bans", { title: "Bans", page: bansPage }],
  ["events", { title: "Events", page: eventsPage }],
  ["requests", { title: "Requests", page: requestsPage }],
]);
const NOT_FOUND = { title: "Page not found", page: () => () => [pageHeading("Page not found"), empty(h("a", { href: href() }, "Go to the overview"))] };

/** Aborts when the user is signed out; null while nobody is signed in. */
let session = null;
/** The page that is shown. */
let current = null;
let shouldFocusSearch = false;
let isTeamMember = false;
/** The `loginUrl` and `logoutUrl` of single sign-on; empty if the node does not offer it. */
let sso = {};

/** Splits the URL fragment into its segments and query parameters. `#app=NAME` is the older form of `#/apps/NAME`. */
function parseLocation() {
  const [, path, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  const app = new URLSearchParams(path).get("app");
  const decode = (segment) => new URLSearchParams(`s=${segment}`).get("s");
  return { segments: app ? ["apps", app] : path.split("/").filter(Boolean).map(decode), params: new URLSearchParams(query) };
}

function navigate() {
  current?.controller.abort();
  current = null;
  if (!session) return;
  const { segments: [name = "", ...segments], params } = parseLocation();
  const { title, page, detail } = PAGES.get(name) ?? NOT_FOUND;
  const isDetail = detail && segments.length > 0;
  const controller = new AbortController();
  const view = (isDetail ? detail : page)({ segments, params, signal: controller.signal });
  current = { name, title: isDetail ? segments[0] : title, controller, view };
  byId("page").replaceChildren();
  scrollTo(0, 0);
  render();
}

function renderPage() {
  if (!byId("sign-in").hidden) return;
  const { cluster, apps, rollouts } = state;
  const level = fleetState();
  document.body.classList.toggle("stale", state.isDisconnected);
  document.title = [level !== "healthy" && headline(level), current?.name && current.title, cluster?.name ?? "Flotilla"].filter(Boolean).join(" · ");
  patch(byId("cluster"), cluster && [cluster.name, status(level)]);
  setText(byId("served-by"), cluster ? `Data from ${cluster.answeredBy}` : "");
  const pages = [...PAGES].filter(([, { isFleetWide }]) => !(isFleetWide && isTeamMember));
  patch(byId("navigation"), pages.map(([name, { title }]) => h("a", { href: href(name), "aria-current": name === current?.name && "page" }, title)));
  const isLoaded = current && cluster && apps && rollouts;
  patch(byId("banner"), (!isLoaded || current.name === "" || state.isDisconnected) && banner());
  patch(byId("page"), isLoaded && current.view());
  if (shouldFocusSearch && byId("search")) {
    shouldFocusSearch = false;
    byId("search").focus();
  }
}

function handleMessage(path, value, problem) {
  state.isDisconnected = false;
  if (value) SUBSCRIPTIONS[path](value);
  else if (path === "/v1/health") Object.assign(state, { health: null, healthError: problem.message });
  render();
}

function handleDisconnect(error) {
  if (error instanceof ApiError && error.needsToken) return showSignIn(error);
  Object.assign(state, { isDisconnected: true, health: null, healthError: error.message });
  render();
}

/** Polls the other regions, unless there are none. */
async function pollRegions(signal) {
  try {
    state.regions = (await request("GET", "/v1/regions")).regions;
    if (!state.regions.length) return;
  } catch (error) {
    state.regions = state.regions.map(({ name, url }) => ({ name, url, problem: error.message }));
  }
  render();
  setTimeout(() => signal.aborted || pollRegions(signal), REGIONS_REFRESH_MS);
}

/** Signs in with the code or token of a link, and removes it from the address bar. No server is sent a URL's fragment. */
async function useLink() {
  const [, kind, secret] = LINK.exec(location.hash) ?? [];
  if (!kind) return;
  history.replaceState(null, "", location.pathname);
  if (kind === "code") await redeem(secret);
  else token.set(secret);
}

/** Shows the page that the URL selects, or the sign-in form if the node requires a token. */
async function start() {
  try {
    await useLink();
    sso = await request("GET", "/dashboard/sso.json");
    const { who, role, team, ssoUser } = await request("GET", "/v1/me");
    // `/v1/me` also responds to callers without a role. Other routes reject them, with the reason.
    if (role === "none") await request("GET", "/v1/cluster");
    setRole(role);
    isTeamMember = Boolean(team);
    showUser({ who, role, team, ssoUser });
  } catch (error) {
    if (error instanceof ApiError && error.status < 500) return showSignIn(error);
    handleDisconnect(error);
    return void setTimeout(start, RETRY_MS);
  }
  session = new AbortController();
  byId("sign-in").hidden = true;
  byId("navigation").hidden = false;
  for (const path of Object.keys(SUBSCRIPTIONS)) subscribe(path, session.signal, (value, problem) => handleMessage(path, value, problem));
  pollRegions(session.signal);
  navigate();
}

/** Shows the caller in the header, with a button to sign out, or to sign in if the caller needed no credentials. */
function showUser({ who, role, team, ssoUser }) {
  const name = ssoUser?.replace(/^oidc:/, "") ?? who;
  const action = ssoUser ? button("Sign out", signOutOfSso) : token.get() ? button("Sign out", signOut) : sso.loginUrl && button("Sign in", signInWithSso);
  patch(byId("user"), [h("span", null, `${name}, ${role}${team ? ` in team ${team}` : ""}`), action]);
}

function signOut() {
  token.forget();
  location.reload();
}

/** Leaves for the identity provider. The server does not see the URL fragment, so it is passed as the page to return to. */
function signInWithSso() {
  location.assign(`${sso.loginUrl}?rd=${encodeURIComponent(`/${location.hash}`)}`);
}

function signOutOfSso() {
  location.assign(sso.logoutUrl ?? "/oauth2/logout");
}

/** Replaces the page with the sign-in form. The URL stays, so that its page opens afterwards. */
function showSignIn(error) {
  token.forget();
  session?.abort();
  session = null;
  navigate();
  for (const id of ["banner", "page", "user", "cluster", "served-by"]) byId(id).replaceChildren();
  byId("navigation").hidden = true;
  byId("sign-in").hidden = false;
  byId("confirm").close();
  document.title = "Sign in · Flotilla";
  const prompt = sso.loginUrl ? "Use your organization's account or a token to view this fleet." : "A token is required to view this fleet.";
  setText(byId("sign-in-reason"), error.code === "E0704" ? prompt : `${capitalize(error.message)}.`);
  patch(byId("sso"), [
    h("button.primary", { id: "sso-login", type: "button", onclick: signInWithSso }, "Continue with single sign-on"),
    // A user without a role has to end the session at the provider to choose another account.
    error.code === "E0707" && h("button", { id: "sso-logout", type: "button", onclick: signOutOfSso }, "Sign out"),
  ]);
  byId("sso").hidden = !sso.loginUrl;
  byId("token-submit").classList.toggle("primary", !sso.loginUrl);
  byId(sso.loginUrl ? "sso-login" : "token").focus();
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  // A header cannot carry other characters, and no token has them.
  if (!/^[ -~]+$/.test(byId("token").value.trim())) return void setText(byId("sign-in-reason"), "This is not a token. A token starts with flotilla-.");
  token.set(byId("token").value);
  // Reloading discards what an earlier user of this tab was allowed to see.
  if (state.cluster) return location.reload();
  byId("token").value = "";
  start();
});
byId("skip").addEventListener("click", () => byId("main").focus());
addEventListener("hashchange", () => (LINK.test(location.hash) ? location.reload() : navigate()));
addEventListener("keydown", (event) => {
  if (event.key !== "/" || !session || event.target.matches("input, select") || byId("confirm").open) return;
  event.preventDefault();
  if (!byId("search")) location.hash = href("apps");
  shouldFocusSearch = true;
  render();
});
// A hidden tab has no subscriptions, but its title shows the fleet's health.
setInterval(() => session && document.hidden && request("GET", "/v1/health").then((health) => handleMessage("/v1/health", health), handleDisconnect), TITLE_REFRESH_MS);
setRenderer(renderPage);
onDisconnect(handleDisconnect);
render();
start();
