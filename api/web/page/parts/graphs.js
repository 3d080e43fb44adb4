// Graphs of stored metrics, and the queries for the graphs of hosts.

import { useQuery } from "../lib/api.js";
import { percent } from "../lib/format.js";
import { html } from "../lib/html.js";
import { url } from "../lib/router.js";
import { Plot } from "./plot.js";
import { pauseFor } from "./range.js";

/** @typedef {import("./range.js").Range} Range */
/** @typedef {import("./plot.js").Line} Line */

/**
 * A plot of one query. `lines` turns the series of the answer into lines.
 * @param {{query: import("../lib/router.js").Query, range: Range, lines: (series: Api.Series[]) =>
 *   Line[]}} props
 */
export function Graph({ query, lines, ...props }) {
  /** @type {{data?: Api.MetricsView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/observe/metrics", { ...query, ...props.range }), pauseFor(props.range));
  return html`<div class="card">
    <${Plot} ...${props} lines=${data && lines(data.series)} step=${data?.step_ms} problem=${error?.message} />
  </div>`;
}

/**
 * Builds a selector for several metrics.
 * @param {string[]} names
 * @param {string} filter
 */
export const anyOf = (names, filter = "") => `{__name__=~"${names.join("|")}"${filter && `,${filter}`}}`;

/**
 * Returns a function that makes one line for each node: the share of the metric `total` that the
 * other metric in the answer does not leave free.
 * @param {string} total
 * @returns {(series: Api.Series[]) => Line[]}
 */
const usedShare = (total) => (series) =>
  series
    .filter(({ labels }) => labels.__name__ !== total)
    .map(({ labels, samples }) => {
      const whole = series.find((other) => other.labels.__name__ === total && other.labels.node === labels.node);
      const size = whole?.samples.at(-1)?.[1];
      return {
        name: labels.node ?? "host",
        samples: size ? samples.map(([time, free]) => [time, 1 - free / size]) : [],
      };
    });

/**
 * Makes one line for each node from its CPU time by mode: the share in which it did work.
 * @param {Api.Series[]} series
 * @returns {Line[]}
 */
function busyShare(series) {
  return [...new Set(series.map(({ labels }) => labels.node))].map((node) => {
    /** @type {Map<number, number[]>} The busy and the total time of each sample. */
    const sums = new Map();
    for (const { labels, samples } of series.filter(({ labels }) => labels.node === node)) {
      const idle = labels.mode === "idle" || labels.mode === "iowait";
      for (const [time, value] of samples) {
        const [busy, total] = sums.get(time) ?? [0, 0];
        sums.set(time, [idle ? busy : busy + value, total + value]);
      }
    }
    const samples = [...sums].map(([time, [busy, total]]) => [time, total && busy / total]);
    return { name: node ?? "host", samples: samples.sort(([a], [b]) => a - b) };
  });
}

const MEMORY = ["node_memory_MemTotal_bytes", "node_memory_MemAvailable_bytes"];
const DISK = ["node_filesystem_size_bytes", "node_filesystem_avail_bytes"];

/** The CPU, memory and disk of all hosts. @param {{range: Range}} props */
export function HostGraphs({ range }) {
  const shared = { range, format: percent };
  const cpu = { match: "node_cpu_seconds_total", rate: true, aggregate: "sum", by: "node,mode" };
  /** @param {string[]} names */
  const used = (names) => ({
    query: { match: anyOf(names), aggregate: "sum", by: "node,__name__" },
    lines: usedShare(names[0]),
  });
  return html`<div class="graphs">
    <${Graph} title="CPU" query=${cpu} lines=${busyShare} ...${shared} />
    <${Graph} title="Memory" ...${used(MEMORY)} ...${shared} />
    <${Graph} title="Disk" ...${used(DISK)} ...${shared} />
  </div>`;
}
