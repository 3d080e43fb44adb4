// The nodes of the mesh, as a table or as a map of their tasks.

import { useQuery } from "../lib/api.js";
import { byName, bytes, duration, matches, number, percent, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param, url } from "../lib/router.js";
import { Choice, Heading, Meter, Pending, table } from "../parts/basics.js";
import { Filter, tags } from "../parts/fields.js";
import { TaskMap } from "../parts/map.js";
import { availabilityAction, labelsAction } from "../parts/node-actions.js";
import { Rebalance } from "../parts/rebalance.js";
import { badge, nodeStatus } from "../parts/status.js";

/** A disk's trend needs samples over this much time, in ms. */
const TREND_TIME_MIN = 30 * 60_000;
/** A disk that takes longer to fill gets no forecast, in ms. */
const FORECAST_MAX = 30 * 86_400_000;

export default function Nodes() {
  /** @type {{data?: Api.NodeView[], error?: Error}} */
  const { data, error } = useQuery("/v1/nodes");
  const map = param("view") === "map";
  return html`<${Heading} title="Nodes">
      <${Filter} label=${map ? "Filter replicas" : "Filter nodes"} />
      <${Choice} label="View" name="view" options=${[
        ["", "Table"],
        ["map", "Map"],
      ]} also=${{ at: "", q: "" }} />
      <${Rebalance} />
    <//>
    ${
      !data
        ? html`<${Pending} error=${error} />`
        : map
          ? html`<${TaskMap} current=${data} />`
          : html`<${NodeTable} nodes=${data} />`
    }`;
}

/** @param {{nodes: Api.NodeView[]}} props */
function NodeTable({ nodes }) {
  /** @type {Api.MemberView[]} */
  const members = useQuery("/v1/members", 5000).data ?? [];
  const recent = useHostSeries(
    "node_load1|node_memory_MemTotal_bytes|node_memory_MemAvailable_bytes|node_filesystem_(avail|size)_bytes",
    "2m",
    5000,
  );
  const day = useHostSeries("node_filesystem_avail_bytes", "24h", 60_000);
  /**
   * @param {Api.NodeView} node
   * @param {string} metric
   */
  const latest = (node, metric) => (node.liveness === "alive" ? recent(node, metric).at(-1)?.[1] : undefined);
  /**
   * @param {Api.NodeView} node
   * @param {string} total
   * @param {string} free
   */
  const usage = (node, total, free) => {
    const [size, left] = [latest(node, total), latest(node, free)];
    return size && left !== undefined
      ? html`<${Meter}
        share=${1 - left / size}>${percent(Math.round(100 - (100 * left) / size) / 100)} of ${bytes(size)}<//>`
      : "–";
  };
  /** @param {Api.NodeView} node */
  const link = (node) => {
    const { rtt_us, clock_offset_ms: offset } = members.find((member) => member.id === node.id) ?? {};
    if (node.is_self || !rtt_us || node.liveness !== "alive") return node.is_self ? "this node" : "–";
    return html`${number(rtt_us / 1000)} ms${
      typeof offset === "number" && html`<small>clock ${offset < 0 ? "" : "+"}${offset} ms</small>`
    }`;
  };
  const shown = nodes.filter(({ name, site, labels }) =>
    matches(param("q"), name, site, ...Object.entries(labels).map((label) => label.join("="))),
  );
  return html`<div class="card">
    ${table("Nodes", shown.sort(byName), (node) => node.id, [
      [
        "Name",
        ({ name, site, version }) =>
          html`<a href=${url("/containers", { node: name })}>${name}</a><small class="number">
            ${site} · ${version}</small>`,
      ],
      ["State", (node) => html`${badge(nodeStatus(node))}
        <small>${node.liveness === "alive" && plural(node.instances, "replica")}</small>`],
      ["Load", (node) => latest(node, "node_load1")?.toFixed(2) ?? "–", "number"],
      ["Memory", (node) => usage(node, "node_memory_MemTotal_bytes", "node_memory_MemAvailable_bytes")],
      [
        "Disk",
        (node) => html`${usage(node, "node_filesystem_size_bytes", "node_filesystem_avail_bytes")}
        <small>${forecast(day(node, "node_filesystem_avail_bytes"))}</small>`,
      ],
      ["Round trip", link, "number"],
      ["Labels", (node) => tags(node.labels), "long"],
      [
        "",
        (node) =>
          node.liveness !== "left" && html`<div class="row">${labelsAction(node)}${availabilityAction(node)}</div>`,
      ],
    ])}
  </div>`;
}

/**
 * Reads host metrics, and returns a function that finds the samples of one metric on one node.
 * @param {string} names A regular expression.
 * @param {string} since
 * @param {number} pause
 */
function useHostSeries(names, since, pause) {
  const query = { match: `{__name__=~"${names}"}`, since, aggregate: "sum", by: "node,__name__" };
  /** @type {Api.Series[]} */
  const series = useQuery(url("/v1/observe/metrics", query), pause).data?.series ?? [];
  return (/** @type {Api.NodeView} */ node, /** @type {string} */ metric) =>
    series.find(({ labels }) => labels.node === node.name && labels.__name__ === metric)?.samples ?? [];
}

/**
 * Tells when a disk will be full if it keeps filling at its average rate.
 * @param {number[][]} free
 */
function forecast(free) {
  if (!free.length) return "";
  const [[start, first], [end, last]] = [free[0], free[free.length - 1]];
  const left = (last * (end - start)) / (first - last);
  return end - start >= TREND_TIME_MIN && first > last && left < FORECAST_MAX ? `full in ${duration(left)}` : "";
}
