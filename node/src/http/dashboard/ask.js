// Changes of the fleet: each asks once, and says what came of it.

import { Refused, ask } from "./api.js";
import { at, say } from "./dom.js";

const NOTICE_MS = 6000;
const ROLES = ["none", "viewer", "deployer", "operator", "admin"];
let hidden = 0;
let own = "none";

export function mayBe(role) {
  own = role;
}

/** Whether the user's role is enough. */
export const may = (role) => ROLES.indexOf(own) >= ROLES.indexOf(role);

export function notice(text) {
  say(at("notice"), text).hidden = false;
  clearTimeout(hidden);
  hidden = setTimeout(() => (at("notice").hidden = true), NOTICE_MS);
}

function sure({ title, text, yes }) {
  const dialog = at("ask");
  say(at("ask-title"), title);
  say(at("ask-text"), text);
  say(at("ask-yes"), yes);
  dialog.returnValue = "no";
  dialog.showModal();
  return new Promise((done) => dialog.addEventListener("close", () => done(dialog.returnValue === "yes"), { once: true }));
}

async function change(question, path, body, done) {
  if (!(await sure(question))) return;
  try {
    await ask("POST", path, body);
    notice(done);
  } catch (error) {
    notice(error instanceof Refused ? `${error.message}. ${error.help}` : "The node did not answer: look before you try again.");
  }
}

const STEERS = {
  pause: ["Pause", (app) => [`The rollout of ${app} stays where it is, until somebody resumes it.`, "The rollout is paused."]],
  resume: ["Resume", (app) => [`The rollout of ${app} goes on.`, "The rollout goes on."]],
  promote: ["Promote", (app, to) => [`Version ${to} of ${app} goes on to the next step now.`, "The rollout goes on."]],
  abort: ["Abort", (app, to, from) => [from ? `All traffic of ${app} goes back to version ${from}.` : `Version ${to} of ${app} is given up.`, "The rollout goes back."]],
};

export const steerWords = (state) => (state === "paused" ? ["resume", "abort"] : ["pause", "promote", "abort"]);
export const steerName = (word) => STEERS[word][0];

export function steer({ app, fromVersion, toVersion }, word) {
  const [yes, tell] = STEERS[word];
  const [text, done] = tell(app, toVersion, fromVersion);
  return change({ title: `${yes} the rollout of ${app}?`, text, yes }, `/v1/rollouts/${encodeURIComponent(app)}`, { word }, done);
}

export function rollBack(app, to) {
  const question = {
    title: `Roll ${app} back to version ${to}?`,
    text: `A new version with the spec of version ${to} takes over as soon as it is ready, without canary steps or a promotion.`,
    yes: "Roll back",
  };
  return change(question, `/v1/apps/${encodeURIComponent(app)}/rollback`, { to }, `${app} goes back to version ${to}.`);
}

export function drain(node, leaders) {
  const text = `${node} finishes its sessions and gets no new ones. ${leaders ? "Another node leads then. " : ""}Its apps go on at the other nodes.`;
  return change({ title: `Drain ${node}?`, text, yes: "Drain" }, `/v1/nodes/${encodeURIComponent(node)}`, { action: "drain" }, `${node} drains.`);
}

export function undrain(node) {
  const question = { title: `Call the drain of ${node} off?`, text: `${node} takes new sessions again.`, yes: "Call it off" };
  return change(question, `/v1/nodes/${encodeURIComponent(node)}`, { action: "undrain" }, `${node} takes sessions again.`);
}
