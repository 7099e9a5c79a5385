// The list of rollouts, and the card that shows the progress of one.

import { actionLabel, controlRollout, hasRole, rolloutActions } from "./actions.js";
import { appLink, button, href, nodeLink, pageHeading, section, status, table, withCode } from "./components.js";
import { h } from "./dom.js";
import { capitalize, formatDuration, formatTime, sortBy } from "./format.js";
import { List } from "./list.js";
import { state } from "./state.js";

const PHASES = ["Prepare", "Shift traffic", "Monitor", "Done"];

/** Whether a rollout can still be controlled. The API marks a paused rollout as finished, for clients that wait for it. */
export const isActive = (rollout) => !rollout.finished || rollout.state === "paused";

function stateText(rollout) {
  if (rollout.keptAfterFailure) return "failed but kept";
  if (rollout.queuedBehind) return "queued";
  return rollout.awaitsPromotion ? "awaiting promotion" : rollout.state;
}

export function rolloutsPage({ params }) {
  const [activeList, finishedList] = [new List(), new List(params)];
  return () => {
    const newestFirst = state.rollouts.toSorted((a, b) => b.startedMs - a.startedMs);
    const all = finishedList.filter(newestFirst, (rollout) => `${rollout.app} ${stateText(rollout)}`);
    const finishedTable = (rollouts) => table(["App", "Version", "Result", "Started", "Duration"], rollouts.map(finishedRow));
    return [
      pageHeading("Rollouts", null, finishedList.searchBox("Search by app or result")),
      section("In progress", activeList.show(all.filter(isActive), (rollouts) => rollouts.map(rolloutCard), "No rollout is in progress.")),
      section("Finished", finishedList.show(all.filter((rollout) => !isActive(rollout)), finishedTable, "No rollout has finished yet.")),
    ];
  };
}

/** The versions of a rollout, as a link to the difference between them. */
function versionLink({ app, fromVersion, toVersion }, prefix = "") {
  if (!fromVersion) return h("a", { href: `${href("apps", app, "spec")}?version=${toVersion}` }, `${prefix}${toVersion}`);
  return h("a", { href: `${href("apps", app, "versions")}?from=${fromVersion}&to=${toVersion}` }, `${prefix}${fromVersion} → ${toVersion}`);
}

function finishedRow(rollout) {
  const { app, reason, startedMs, progressedMs } = rollout;
  return { key: app, cells: [appLink(app), versionLink(rollout), status(stateText(rollout), reason), formatTime(startedMs), formatDuration(progressedMs - startedMs)] };
}

export function rolloutCard(rollout) {
  const { app, reason, waiting, strategy, steps } = rollout;
  // The controls of the newest version also reach the one that it waits for.
  const isNewest = !state.rollouts.some((other) => other.app === app && other.toVersion > rollout.toVersion);
  const canControl = isNewest && hasRole("deployer") && !state.apps.get(app)?.isOutOfScope && isActive(rollout) && rollout.state !== "rolling back";
  const actions = canControl ? rolloutActions(rollout.state) : [];
  const actionButton = (action) => button(actionLabel(action), () => controlRollout(rollout, action), `${actionLabel(action)} the rollout of ${app}`);
  const prefixOf = ({ node }) => `node ${node}: `;
  // The reason of a failure repeats the errors of the nodes, which their rows show.
  const isInRows = steps.some((step) => step.step === "failed" && step.detail && reason.startsWith(prefixOf(step) + step.detail));
  const general = [!isInRows && reason, ...waiting.filter((text) => !steps.some((step) => text.startsWith(prefixOf(step))))].filter(Boolean);
  const stepRow = (step) => {
    const note = waiting.find((text) => text.startsWith(prefixOf(step)))?.slice(prefixOf(step).length) ?? step.detail;
    // The row already shows the step.
    return nodeProgress(rollout, step, note.replace(/^version \d+ (ready|at \d+ %), /, ""));
  };
  const labels = h("li.phases", { "aria-hidden": "true" }, h("span"), h("div.track", null, PHASES.map((phase) => h("span", null, phase))));
  return h("article.card.rollout", { "data-key": `${app} ${rollout.toVersion}`, "data-rollout": app },
    h("header", null, appLink(app), versionLink(rollout, "version "), status(state.isDisconnected ? "unknown" : stateText(rollout)), h("div.actions", null, actions.map(actionButton))),
    h("p.hint", null, `${capitalize(strategy.replaceAll("->", "→"))}. Started ${formatTime(rollout.startedMs)}.`),
    general.map((text) => h("p", null, withCode(text))),
    steps.length > 0 && h("ol", null, labels, sortBy(steps, "node").map(stepRow)));
}

/** Progress of a node in each of `PHASES`, from 0 to 1. */
function phaseProgress({ step, percent, readiness }) {
  const progress = {
    preparing: [readiness === "ready" ? 1 : 0.5],
    ready: [1],
    shifting: [1, percent / 100],
    monitoring: [1, percent / 100, 0.5],
    done: [1, 1, 1, 1],
    failed: [1],
  };
  return PHASES.map((_, index) => progress[step]?.[index] ?? 0);
}

function nodeProgress(rollout, step, note) {
  const isKnown = !state.isDisconnected && (step.live || !isActive(rollout));
  const isReverted = ["rolled back", "failed"].includes(rollout.state) && step.step !== "failed";
  const tone = isKnown && !isReverted ? ({ done: "good", failed: "bad" }[step.step] ?? "info") : "neutral";
  const share = ["shifting", "monitoring"].includes(step.step) ? `, ${step.percent} % of traffic` : "";
  const text = !isKnown ? "unknown" : isReverted ? "stopped" : `${step.step}${share}`;
  const bars = phaseProgress(step).map((value, index) => h("progress", { value, "aria-label": `${PHASES[index]} on ${step.node}` }));
  return h("li", { "data-key": step.node }, nodeLink(step.node), h("div.track", { "data-tone": tone }, bars), h("span.step", null, h("b", null, text), isKnown && note && [" · ", withCode(note)]));
}
