// The states of services, nodes, tasks and containers as words and colours.

import { useQuery } from "../lib/api.js";
import { html } from "../lib/html.js";
import { url } from "../lib/router.js";
import { Badge } from "./basics.js";

/** @typedef {[import("./basics.js").Tone, string]} Status */
/** @typedef {Api.ServiceView & {failing?: number}} Service */

const FAILING = `sum by (service) (rate(shoal_route_requests_total{code="5xx"}[5m]))
  / sum by (service) (rate(shoal_route_requests_total[5m])) >= 0.01`;

/**
 * Returns a function that adds the share of recent requests with status 5xx to a service.
 * @returns {(view: Api.ServiceView) => Service}
 */
export function useFailing(mesh = true) {
  const share = useInstant(mesh && FAILING, "service");
  return (view) => ({ ...view, failing: share.get(view.service.spec.name) });
}

/**
 * Evaluates PromQL now and then, and returns the results by their value of `label`.
 * @param {string | false} query
 * @param {string} label
 */
export function useInstant(query, label) {
  /** @type {{metric: Record<string, string>, value: [number, string]}[]} */
  const result = useQuery(query && url("/prometheus/api/v1/query", { query }), 10_000).data?.data.result ?? [];
  return new Map(result.map(({ metric, value }) => [metric[label], Number(value[1])]));
}

/** @param {Status} status */
export const badge = ([tone, text]) => html`<${Badge} tone=${tone}>${text}<//>`;

/** @param {Api.Condition} condition @returns {Status} */
export const conditionStatus = ({ kind, severity }) => [
  severity === "critical" ? "bad" : severity === "info" ? "idle" : "warn",
  kind.replaceAll("-", " "),
];

/** @param {Api.Condition} condition */
export const isProblem = ({ severity }) => severity !== "info";

/** @param {Service} view @returns {Status} */
export function serviceStatus({ conditions = [], failing, job, schedule, rollout, running, service, wanted }) {
  const problem = conditions.find(isProblem);
  if (problem) return conditionStatus(problem);
  if (failing) return [failing < 0.05 ? "warn" : "bad", `${Math.floor(failing * 100)}% errors`];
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
