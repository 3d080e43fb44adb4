// The states of services, nodes, tasks and containers as words and colours.

import { html } from "../lib/html.js";
import { Badge } from "./basics.js";

/** @typedef {[import("./basics.js").Tone, string]} Status */

/** @param {Status} status */
export const badge = ([tone, text]) => html`<${Badge} tone=${tone}>${text}<//>`;

/** @param {Api.Condition} condition @returns {Status} */
export const conditionStatus = ({ kind, severity }) => [
  severity === "critical" ? "bad" : severity === "info" ? "idle" : "warn",
  kind.replaceAll("-", " "),
];

/** @param {Api.Condition} condition */
export const isProblem = ({ severity }) => severity !== "info";

/** @param {Api.ServiceView} view @returns {Status} */
export function serviceStatus({ conditions, job, schedule, rollout, running, service, wanted }) {
  if (!conditions) return ["warn", "unknown"];
  const problem = conditions.find(isProblem);
  if (problem) return conditionStatus(problem);
  if (schedule) return schedule.paused ? ["idle", "paused"] : ["good", "scheduled"];
  if (job) return ["good", job.completed === job.total ? "completed" : "running"];
  if (rollout?.state === "updating") return ["warn", "updating"];
  if (rollout?.state === "awaiting_promotion") return ["warn", "awaiting promotion"];
  if (rollout?.state === "rollback_started") return ["warn", "rolling back"];
  if (running > wanted) return ["warn", "stopping"];
  return running ? ["good", "running"] : ["idle", service.spec.autoscale ? "asleep" : "stopped"];
}

/** @param {Api.ServiceView} view */
export const replicas = ({ job, schedule, running, wanted }) =>
  schedule ? `${running}` : job ? `${job.completed} / ${job.total} done` : `${running} / ${wanted}`;

/**
 * @param {{liveness: string, availability: string, conditions?: Api.Condition[] | null}} node
 * @returns {Status}
 */
export function nodeStatus({ liveness, availability, conditions }) {
  if (liveness !== "alive") return [liveness === "down" ? "bad" : liveness === "left" ? "idle" : "warn", liveness];
  const problem = conditions?.find(isProblem);
  if (problem) return conditionStatus(problem);
  return availability === "active" ? ["good", "active"] : ["warn", availability === "drain" ? "drained" : "paused"];
}

/**
 * @param {{phase: string, health?: string}} task
 * @param {string} liveness Of the task's node.
 * @returns {Status}
 */
export function taskStatus({ phase, health }, liveness) {
  if (phase === "failed") return ["bad", phase];
  if (hasEnded(phase)) return ["idle", phase];
  if (liveness === "down" || liveness === "left") return ["bad", "lost"];
  return phase === "running" ? runningStatus(health) : ["warn", phase];
}

/** @param {string} phase */
export const hasEnded = (phase) => ["shutdown", "complete", "failed"].includes(phase);

/** @param {Api.ContainerView} container @returns {Status} */
export function containerStatus({ status, health, exit_code, oom_killed }) {
  if (status === "running") return runningStatus(health);
  if (status === "exited")
    return oom_killed ? ["bad", "out of memory"] : [exit_code ? "bad" : "idle", `exited (${exit_code})`];
  return [status === "dead" ? "bad" : status === "created" || status === "removed" ? "idle" : "warn", status];
}

/** @param {string} [health] @returns {Status} */
function runningStatus(health) {
  if (health === "unhealthy") return ["bad", health];
  return health === "starting" ? ["warn", health] : ["good", health === "healthy" ? health : "running"];
}
