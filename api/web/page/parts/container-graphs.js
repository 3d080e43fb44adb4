// The graphs of a container, or of all containers of a service.

import { bytes, bytesPerSecond, percent } from "../lib/format.js";
import { html } from "../lib/html.js";
import { anyOf, Graph } from "./graphs.js";

/** @typedef {import("./range.js").Range} Range */

/**
 * The graphs of the containers whose label `label` has `value`: one container, or a service with a
 * line for each value of the label `by`.
 * @param {{label: "id" | "service", value: string, by?: string, range: Range, limits?: Api.Limits,
 *   marks?: unknown, children?: unknown}} props
 */
export function ContainerGraphs({ label, value, by, range, limits, marks, children }) {
  const filter = `${label}=${JSON.stringify(value)}`;
  const shared = { range, marks };
  /**
   * @param {string} metric
   * @param {string} name
   * @param {boolean} rate
   */
  const each = (metric, name, rate) => ({
    query: { match: `${metric}{${filter}}`, rate, aggregate: "sum", by },
    lines: (/** @type {Api.Series[]} */ series) =>
      series.map(({ labels, samples }) => ({
        name: by ? `${value}.${labels[by]}` : name,
        samples,
      })),
  });
  /** @param {Record<string, string>} names The name of the line for each metric. */
  const rates = (names) => ({
    query: { match: anyOf(Object.keys(names), filter), rate: true, aggregate: "sum", by: "__name__" },
    lines: (/** @type {Api.Series[]} */ series) =>
      series.map(({ labels, samples }) => ({ name: names[labels.__name__], samples })),
    format: bytesPerSecond,
    binary: true,
  });
  const network = { container_network_receive_bytes_total: "received", container_network_transmit_bytes_total: "sent" };
  const disk = { container_fs_reads_bytes_total: "read", container_fs_writes_bytes_total: "written" };
  return html`<div class="graphs ${children ? "four" : ""}">
      ${children}
      <${Graph} title="CPU, of one core" ...${each("container_cpu_usage_seconds_total", "used", true)}
        format=${percent} limit=${(limits?.cpu_nanos ?? 0) / 1e9} ...${shared} />
      <${Graph} title="Memory" ...${each("container_memory_working_set_bytes", "working set", false)}
        format=${bytes} binary limit=${limits?.memory_bytes} ...${shared} />
      <${Graph} title="Network" ...${rates(network)} ...${shared} />
    </div>
    ${
      label === "id" &&
      html`<div class="graphs">
      <${Graph} title="CPU throttling" ...${each("container_cpu_cfs_throttled_seconds_total", "time throttled", true)}
        format=${percent} ...${shared} />
      <${Graph} title="Disk" ...${rates(disk)} ...${shared} />
    </div>`
    }`;
}
