// Actions that change the fleet. Each shows a confirmation dialog, and then a notice with the result.

import { ApiError, request } from "./api.js";
import { byId, setText } from "./dom.js";
import { state } from "./state.js";

const NOTICE_MS = 6000;
const ROLES = ["none", "viewer", "deployer", "operator", "admin"];
let noticeTimer = 0;
let userRole = "none";

export function setRole(role) {
  userRole = role;
}

/** Whether the user has at least this role. */
export const hasRole = (role) => ROLES.indexOf(userRole) >= ROLES.indexOf(role);

function showNotice(text) {
  setText(byId("notice"), text).hidden = false;
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => (byId("notice").hidden = true), NOTICE_MS);
}

function confirmAction({ title, text, yes }) {
  const dialog = byId("confirm");
  setText(byId("confirm-title"), title);
  setText(byId("confirm-text"), text);
  setText(byId("confirm-yes"), yes);
  dialog.returnValue = "no";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }));
}

const lastNodeWarning = (apps) => (apps.length > 0 ? ` It is the last node that can serve ${apps.join(", ")}: client requests will fail.` : "");

async function confirmAndPost(confirmation, path, body, successText) {
  if (!(await confirmAction(confirmation))) return;
  try {
    const reply = await request("POST", path, body);
    showNotice(successText + lastNodeWarning(reply.drain?.lastOf ?? []));
  } catch (error) {
    showNotice(error instanceof ApiError ? `${error.message}. ${error.help}` : "The node did not respond. Check whether the change was applied before you retry.");
  }
}

const ROLLOUT_ACTIONS = {
  pause: ["Pause", (app) => [`The rollout of ${app} will be paused until it is resumed.`, "The rollout is paused."]],
  resume: ["Resume", (app) => [`The rollout of ${app} will continue.`, "The rollout was resumed."]],
  promote: ["Promote", (app, to) => [`Version ${to} of ${app} will continue as soon as its nodes are ready and a running bake has ended.`, "The rollout was promoted."]],
  abort: ["Abort", (app, to, from) => [from ? `All traffic of ${app} will return to version ${from}.` : `Version ${to} of ${app} will be abandoned.`, "The rollout was aborted."]],
};

export const rolloutActions = (phase) => (phase === "paused" ? ["resume", "abort"] : ["pause", "promote", "abort"]);
export const actionLabel = (action) => ROLLOUT_ACTIONS[action][0];

export function controlRollout({ app, fromVersion, toVersion }, action) {
  const [yes, describe] = ROLLOUT_ACTIONS[action];
  const [text, successText] = describe(app, toVersion, fromVersion);
  return confirmAndPost({ title: `${yes} the rollout of ${app}?`, text, yes }, `/v1/rollouts/${encodeURIComponent(app)}`, { word: action, ifVersion: toVersion }, successText);
}

export function rollBack(app, to, ifVersion) {
  const confirmation = {
    title: `Roll ${app} back to version ${to}?`,
    text: `A new version with the spec of version ${to} will be deployed as soon as it is ready, without canary steps or a promotion.`,
    yes: "Roll back",
  };
  return confirmAndPost(confirmation, `/v1/apps/${encodeURIComponent(app)}/rollback`, { to, ifVersion }, `${app} is rolling back to version ${to}.`);
}

export async function drain(node, isLeader) {
  const { ports } = await request("GET", "/v1/ports").catch(() => ({ ports: [] }));
  const apps = new Set(ports.filter((port) => port.node === node).map(({ app }) => app));
  const warning = lastNodeWarning([...apps].filter((app) => state.apps?.get(app)?.nodesFit <= 1));
  const text = `${node} will finish its open sessions and receive no new ones.${isLeader ? " Leadership will move to another node." : ""}${warning}`;
  return confirmAndPost({ title: `Drain ${node}?`, text, yes: "Drain" }, `/v1/nodes/${encodeURIComponent(node)}`, { action: "drain" }, `${node} is draining.`);
}

export function undrain(node) {
  const confirmation = { title: `Undrain ${node}?`, text: `${node} will accept new sessions again.`, yes: "Undrain" };
  return confirmAndPost(confirmation, `/v1/nodes/${encodeURIComponent(node)}`, { action: "undrain" }, `${node} accepts sessions again.`);
}
