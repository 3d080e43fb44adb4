// The list of HTTP routes, with their requests, errors and latency.

import { useQuery } from "../lib/api.js";
import { matches, percent, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param } from "../lib/router.js";
import { Heading, table } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { Filter } from "../parts/fields.js";
import { perSecond, seconds } from "../parts/promql.js";
import { listing, routeUrl, several, useConditions } from "../parts/resource.js";
import { badge, conditionStatus, isProblem, useInstant } from "../parts/status.js";

const EXAMPLE = "shoal route create shop.example.com --service web:80";
const REQUESTS = "sum by (route) (rate(shoal_route_requests_total[5m]))";
const ERRORS = 'sum by (route) (rate(shoal_route_requests_total{code="5xx"}[5m]))';
const LATENCY = "histogram_quantile(0.95, sum by (route, le) (rate(shoal_route_response_seconds_bucket[5m])))";

export default function Routes() {
  /** @type {{data?: Api.RouteList, error?: Error}} */
  const { data, error } = useQuery("/v1/http-routes", 5000);
  const conditions = useConditions().filter(({ subject }) => subject.type === "route");
  const any = !!data?.routes.length;
  const requests = useInstant(any && REQUESTS, "route");
  const errors = useInstant(any && ERRORS, "route");
  const latency = useInstant(any && LATENCY, "route");
  const rows = data?.routes.filter(({ route }) => matches(param("q"), route.name, route.rule, ...targets(route)));
  /** @param {Api.RouteDetails} details */
  const errorShare = ({ route: { name } }) => {
    const share = (errors.get(name) ?? 0) / (requests.get(name) ?? 0);
    return share > 0 ? html`<b class="failing">${percent(share)}</b>` : shown(share, percent);
  };
  const draw = (/** @type {Api.RouteDetails[]} */ rows) =>
    table("Routes", rows, ({ route }) => route.name, [
      ["Name", ({ route }) => html`<a href=${routeUrl(route.name)}>${route.name}</a><small class="mono optional">${route.rule}</small>`],
      ["State", (details) => badge(routeStatus(details, conditions))],
      ["Target", ({ route }) => several(targets(route)), "optional"],
      ["Requests", ({ route }) => shown(requests.get(route.name), perSecond), "number"],
      ["Errors", errorShare, "number"],
      ["Latency", ({ route }) => shown(latency.get(route.name), seconds), "number"],
    ]);
  const detail = any && "Requests of the last 5 minutes. Errors have the status 5xx, and 95% took less than the latency.";
  return html`<${Heading} title="Routes" detail=${detail}><${Filter} label="Filter routes" /><//>
    <${Conditions} conditions=${conditions} />
    <div class="card">${listing({ rows, error, empty: "The mesh has no routes.", command: EXAMPLE }, draw)}</div>`;
}

/** @param {number | undefined} value @param {(value: number) => string} format */
const shown = (value, format) => (value !== undefined && Number.isFinite(value) ? format(value) : "–");

/** @param {Api.Route} route */
export const targets = ({ targets = [] }) =>
  targets.map(({ endpoint, weight }) => `${endpoint.service}:${endpoint.port}${targets.length > 1 ? `=${weight}` : ""}`);

/**
 * @param {Api.RouteDetails} details
 * @param {Api.Condition[]} conditions Of routes.
 * @returns {import("../parts/status.js").Status}
 */
export function routeStatus({ route, pools }, conditions) {
  if (route.fault) return ["bad", "faulty"];
  const own = pools.filter(({ endpoint: { service, port } }) =>
    route.targets?.some(({ endpoint }) => endpoint.service === service && endpoint.port === port),
  );
  const backends = own.flatMap((pool) => pool.backends).length;
  if (!backends && own.some((pool) => pool.wakes)) return ["idle", "asleep"];
  if (!backends) return route.targets?.length ? ["bad", "no backend"] : ["good", "redirects"];
  const problem = conditions.find((condition) => condition.subject.name === route.name && isProblem(condition));
  return problem ? conditionStatus(problem) : ["good", plural(backends, "backend")];
}
