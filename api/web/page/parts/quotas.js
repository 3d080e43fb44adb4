// The quotas of stacks, with the part of each that is used.

import { useQuery } from "../lib/api.js";
import { bytes, number } from "../lib/format.js";
import { html } from "../lib/html.js";
import { Badge, Card, Meter, table } from "./basics.js";

/**
 * Shows all quotas, or that of one stack. Draws nothing if there is none.
 * @param {{stack?: string}} props
 */
export function Quotas({ stack }) {
  /** @type {Api.QuotaView[]} */
  const all = useQuery("/v1/quotas").data ?? [];
  const views = all.filter((view) => !stack || view.stack === stack);
  if (views.length === 0) return null;
  return html`<${Card} title=${stack ? "Quota" : "Quotas"}>
    ${table("Quotas", views, (view) => view.stack, [
      ["Stack", (view) => view.stack],
      ["State", ({ excess }) => html`<${Badge} tone=${excess ? "warn" : "good"}>${excess ? "exceeded" : "ok"}<//>`],
      ["CPUs", ({ used, quota }) => part(used.cpu_nanos, quota.cpu_nanos, (nanos) => number(nanos / 1e9))],
      ["Memory", ({ used, quota }) => part(used.memory_bytes, quota.memory_bytes, bytes)],
      ["Replicas", ({ used, quota }) => part(used.replicas, quota.replicas, number)],
    ])}
  <//>`;
}

/**
 * @param {number} used
 * @param {number | null | undefined} limit
 * @param {(value: number) => string} show
 */
function part(used, limit, show) {
  if (typeof limit !== "number") return show(used);
  return html`<${Meter} share=${Math.min(1, used / Math.max(limit, 1))}>${show(used)} of ${show(limit)}<//>`;
}
