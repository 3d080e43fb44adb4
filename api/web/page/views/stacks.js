// The list of stacks.

import { useQuery } from "../lib/api.js";
import { ago, byName, matches } from "../lib/format.js";
import { html, withCode } from "../lib/html.js";
import { may } from "../lib/rights.js";
import { param } from "../lib/router.js";
import { Heading, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { Quotas } from "../parts/quotas.js";
import { releaseBadge, releaseChanges } from "../parts/releases.js";
import { listing, stackUrl, useConditions } from "../parts/resource.js";
import { badge, conditionStatus, isProblem, serviceStatus, useFailing } from "../parts/status.js";
import { stackOf } from "../parts/tables.js";

/**
 * @typedef {object} Stack
 * @property {string} name
 * @property {Api.ServiceView[]} services
 * @property {Api.StackView} [history] Absent if the stack was not made by a release.
 * @property {Api.Condition[]} conditions Its own, and those that affect its services.
 */

export default function Stacks() {
  const { stacks, error } = useStacks();
  const rows = stacks?.filter((stack) => matches(param("q"), stack.name, stackStatus(stack)[1]));
  const list = { rows, error, empty: "The mesh has no stacks.", command: "shoal stack deploy -c compose.yaml shop" };
  return html`<${Heading} title="Stacks">
      <${Filter} label="Filter stacks" />
      ${may("developer") && html`<a class="button primary" href="/deploy">Deploy a stack</a>`}
    <//>
    <div class="card">${listing(list, stackTable)}</div>
    <${Quotas} />`;
}

/** @param {Stack[]} stacks */
function stackTable(stacks) {
  /** @param {(release: Api.StackRelease) => unknown} cell */
  const latest = (cell) => (/** @type {Stack} */ stack) => stack.history?.releases.slice(-1).map(cell) ?? "–";
  return table("Stacks", stacks, (stack) => stack.name, [
    ["Name", ({ name }) => html`<a href=${stackUrl(name)}>${name}</a>`],
    ["State", (stack) => html`${badge(stackStatus(stack))}<small>${withCode(stack.conditions.find(isProblem)?.cause)}</small>`],
    ["Services", (stack) => stack.services.length, "number"],
    ["Release", latest((release) => html`${release.number} ${releaseBadge(release)}`), "number optional"],
    ["Changes", latest(releaseChanges), "long optional muted"],
    ["Deployed", latest((release) => ago(release.created_ms)), "number optional"],
  ]);
}

/**
 * Returns all stacks that have services or releases.
 * @returns {{stacks?: Stack[], error?: Error}}
 */
export function useStacks() {
  /** @type {{data?: Api.StackView[], error?: Error}} */
  const histories = useQuery("/v1/stacks", 2000);
  /** @type {{data?: Api.ServiceView[], error?: Error}} */
  const services = useQuery("/v1/services", 2000);
  const all = useConditions();
  const withFailing = useFailing();
  if (!histories.data || !services.data) return { error: histories.error ?? services.error };
  /** @type {Map<string, Stack>} */
  const stacks = new Map(
    histories.data.map((history) => [history.name, { name: history.name, services: [], conditions: [], history }]),
  );
  /** @type {Map<string, Stack>} */
  const byService = new Map();
  for (const view of services.data.map(withFailing)) {
    const name = stackOf(view);
    if (!name) continue;
    const stack = stacks.get(name) ?? { name, services: [], conditions: [] };
    stack.services.push(view);
    stacks.set(name, stack);
    byService.set(view.service.spec.name, stack);
  }
  for (const condition of all) {
    const { subject, affects = [] } = condition;
    const own = subject.type === "stack" ? stacks : subject.type === "service" ? byService : undefined;
    const concerned = new Set([own?.get(subject.name), ...affects.map((name) => byService.get(name))]);
    for (const stack of concerned) stack?.conditions.push(condition);
  }
  return { stacks: [...stacks.values()].sort(byName) };
}

/** @param {Stack} stack @returns {import("../parts/status.js").Status} */
export function stackStatus({ conditions, history, services }) {
  if (history?.releases.at(-1)?.state === "running") return ["warn", "deploying"];
  const problem = conditions.find(isProblem);
  if (problem) return conditionStatus(problem);
  const all = services.map(serviceStatus);
  const worst = ["bad", "warn"].flatMap((tone) => all.filter((status) => status[0] === tone))[0];
  return worst ?? (all.some(([tone]) => tone === "good") ? ["good", "running"] : ["idle", "stopped"]);
}
