// The graphs of a service that come from the proxy and from the state of the mesh.

import { html } from "../lib/html.js";
import { matcher, named, PromqlGraph, stepFor, usePromql } from "./promql.js";

/** @typedef {import("./range.js").Range} Range */
/** @typedef {import("./plot.js").Mark} Mark */

/**
 * Requests, errors and latency of the routes that `filter` selects, such as `service="web"`. It
 * draws nothing if they had no request in the range.
 * @param {{filter: string, range: Range, marks?: Mark[]}} props
 */
export function RequestGraphs({ filter, ...shared }) {
  const all = `rate(shoal_route_requests_total{${filter}}[$__rate_interval])`;
  const failed = `rate(shoal_route_requests_total{${filter},code="5xx"}[$__rate_interval])`;
  const buckets = `sum by (le) (rate(shoal_route_response_seconds_bucket{${filter}}[$__rate_interval]))`;
  /** @param {number} share */
  const quantile = (share) => `histogram_quantile(${share}, ${buckets})`;
  return html`<div class="graphs">
    <${PromqlGraph} title="Requests" query="sum by (code) (${all})" unit="per_second"
      legend=${(/** @type {{code: string}} */ { code }) => code} hideEmpty ...${shared} />
    <${PromqlGraph} title="Errors" query=${named({ "status 5xx": `sum(${failed}) / sum(${all})` })} unit="percent"
      hideEmpty ...${shared} />
    <${PromqlGraph} title="Latency" query=${named({ "50%": quantile(0.5), "95%": quantile(0.95), "99%": quantile(0.99) })}
      unit="seconds" hideEmpty ...${shared} />
  </div>`;
}

/**
 * The replicas of a service, or the results of a job.
 * @param {{view: Api.ServiceView, range: Range, marks: Mark[]}} props
 */
export function StateGraphs({ view, ...shared }) {
  const filter = matcher("service", view.service.spec.name);
  /** @param {string} metric */
  const latest = (metric) => `max(shoal_${metric}{${filter}})`;
  if (view.schedule) {
    const success = latest("job_last_run_success");
    const duration = latest("job_last_run_duration_seconds");
    const query = named({ succeeded: `${duration} and ${success} == 1`, failed: `${duration} and ${success} == 0` });
    return html`<${PromqlGraph} title="Duration of the last run" query=${query} unit="seconds" ...${shared} />`;
  }
  if (view.job) {
    return html`<${PromqlGraph} title="Tasks" query="max by (state) (shoal_job_tasks{${filter}})" whole ...${shared} />`;
  }
  const query = named({ ready: latest("service_replicas_ready"), wanted: latest("service_replicas_wanted") });
  return html`<${PromqlGraph} title="Replicas" query=${query} whole ...${shared} />`;
}

/**
 * Returns a mark for each time that the kernel killed a process of a service for lack of memory.
 * @param {string} service
 * @param {Range} range
 * @returns {Mark[]}
 */
export function useOomMarks(service, range) {
  const kills = `container_oom_events_total{${matcher("service", service)}}`;
  const now = `max_over_time(${kills}[${stepFor(range)}s])`;
  const before = `last_over_time(${kills}[30m] offset ${stepFor(range)}s)`;
  // A container that is killed before its first sample has no earlier value.
  const { series = [] } = usePromql(`${now} > (${before} or ${now} * 0)`, range);
  return series.flatMap(({ labels: { slot = "", node }, samples }) => {
    const text = `Out of memory: the kernel killed a process of ${service}.${slot.length < 10 ? slot : node}`;
    return samples.map(([at]) => ({ at, text, bad: true }));
  });
}
