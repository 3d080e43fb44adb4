// Graphs of PromQL expressions, which the node evaluates over the whole mesh.
//
// As in Grafana, `$__rate_interval` in an expression stands for a duration that suits the range.

import { useQuery } from "../lib/api.js";
import { byName, bytes, bytesPerSecond, number, percent, shortIds } from "../lib/format.js";
import { html } from "../lib/html.js";
import { url } from "../lib/router.js";
import { Plot } from "./plot.js";
import { bounds, pauseFor } from "./range.js";

/** @typedef {import("./range.js").Range} Range */
/** @typedef {Record<string, string>} Labels */
/** @typedef {{labels: Labels, samples: number[][]}} Series Samples have times in ms. */

export const PROMETHEUS = "/prometheus/api/v1";
/** The largest number of points in a line. */
const POINTS_MAX = 300;
/** The distances between points, in seconds. */
const STEPS = [2, 5, 10, 15, 30, 60, 120, 300, 900, 1800, 3600, 7200, 21_600, 43_200, 86_400];
const DAY = 86_400_000;

/** @param {number} value */
export const perSecond = (value) => `${number(value)}/s`;
/** @param {number} value */
export function seconds(value) {
  const size = Math.abs(value);
  if (size > 0 && size < 1) return `${number(value * 1000)} ms`;
  if (size < 120) return `${number(value)} s`;
  return size < 7200
    ? `${number(value / 60)} min`
    : size < 172_800
      ? `${number(value / 3600)} h`
      : `${number(value / 86_400)} d`;
}

/**
 * The properties of a plot for each unit.
 * @type {Record<Api.PanelUnit, {format: (value: number) => string, binary?: boolean}>}
 */
export const UNITS = {
  number: { format: number },
  per_second: { format: perSecond },
  percent: { format: percent },
  seconds: { format: seconds },
  bytes: { format: bytes, binary: true },
  bytes_per_second: { format: bytesPerSecond, binary: true },
};

/** Writes the matcher `name="value"`. @param {string} name @param {string} value */
export const matcher = (name, value) => `${name}=${JSON.stringify(value)}`;

/**
 * Joins expressions of one series each, so that a graph shows each under its name.
 * @param {Record<string, string>} expressions
 */
export const named = (expressions) =>
  Object.entries(expressions)
    .map(([name, expression]) => `label_replace(${expression}, "line", ${JSON.stringify(name)}, "", "")`)
    .join(" or ");

/** Returns the distance between the points of a range in seconds. @param {Range} range */
export function stepFor(range) {
  const [from, to] = bounds(range);
  return STEPS.find((step) => (to - from) / 1000 / step <= POINTS_MAX + 1) ?? Math.ceil((to - from) / DAY) * 300;
}

/**
 * Replaces `$__rate_interval` by a duration that covers a step and holds several samples.
 * @param {string} query
 * @param {Range} range
 */
export const expand = (query, range) => query.replaceAll("$__rate_interval", `${Math.max(40, stepFor(range) + 10)}s`);

/**
 * Evaluates an expression over a range, and repeats that while the range reaches the present.
 * @param {string | false} query
 * @param {Range} range
 * @returns {{series?: Series[], step: number, infos: string[], error?: Error}} `step` is in ms.
 */
export function usePromql(query, range) {
  const step = stepFor(range);
  const times = () => {
    const [from, to] = bounds(range).map((ms) => Math.floor(ms / 1000));
    // Points at multiples of the step keep their values, but a long step would hide the present.
    const end = step > 60 ? to : to - (to % step);
    return `&start=${end - Math.ceil((to - from) / step) * step}&end=${end}`;
  };
  const path = query && url(`${PROMETHEUS}/query_range`, { query: expand(query, range), step });
  const { data, error } = useQuery(path, Math.max(5000, pauseFor(range)), { key: JSON.stringify(range), text: times });
  /** @type {{metric: Labels, values: [number, string][]}[] | undefined} */
  const result = data?.data.result;
  const series = result?.map(({ metric, values }) => ({
    labels: metric,
    samples: values.map(([time, value]) => [time * 1000, Number(value)]).filter(([, value]) => Number.isFinite(value)),
  }));
  return { series, step: step * 1000, infos: data?.infos ?? [], error };
}

/** Labels that a container's name makes needless. */
const IMPLIED_BY_NAME = /^(id|image|service|slot|stack|project|container_label_.*)$/;

/**
 * Returns the names of the labels that tell series apart, without those that add nothing.
 * @param {Labels[]} all
 */
export function tellingLabels(all) {
  /** @param {string[]} keys */
  const distinct = (keys) => new Set(all.map((labels) => JSON.stringify(keys.map((key) => labels[key])))).size;
  const differing = [...new Set(all.flatMap(Object.keys))].filter((key) => distinct([key]) > 1);
  const wanted = distinct(differing);
  const needless = differing.filter(
    (key) => /^(id|instance|node_id)$/.test(key) || (differing.includes("name") && IMPLIED_BY_NAME.test(key)),
  );
  // The ids go first, because they are the longest.
  needless.sort((a, b) => Number(b.endsWith("id")) - Number(a.endsWith("id")));
  return needless.reduce((keys, key) => {
    const others = keys.filter((other) => other !== key);
    return distinct(others) === wanted ? others : keys;
  }, differing);
}

/**
 * Names each series by the labels in which it differs from the others.
 * @param {Series[]} series
 * @param {string} only The name of a series that has no such label.
 * @returns {import("./plot.js").Line[]}
 */
export function toLines(series, only) {
  const keys = tellingLabels(series.map(({ labels }) => labels));
  return series
    .map(({ labels, samples }) => {
      // A bare number says nothing without its label.
      const parts = keys
        .filter((key) => labels[key])
        .map((key) => (/^[\d.]+$/.test(labels[key]) ? `${key}=${labels[key]}` : labels[key]));
      return { name: labels.line ?? (shortIds(parts.join(" · ")) || only), samples };
    })
    .sort(byName);
}

/**
 * A card with the graph of an expression. Further properties go to `Plot`. `legend` names a line
 * by its labels, and `hideEmpty` draws nothing as long as there is no data.
 * @param {{title: string, query: string, range: Range, unit?: Api.PanelUnit, legend?: (labels:
 *   Labels) => string, hideEmpty?: boolean, children?: unknown}} props
 */
export function PromqlGraph({ query, unit = "number", legend, hideEmpty, children, ...props }) {
  const { series, step, error } = usePromql(query, props.range);
  if (hideEmpty && !series?.length && !error) return null;
  const lines = legend
    ? series?.map(({ labels, samples }) => ({ name: legend(labels), samples }))
    : series && toLines(series, "value");
  return html`<div class="card">
    <${Plot} ...${UNITS[unit]} ...${props} lines=${lines} step=${step} problem=${error?.message} />${children}
  </div>`;
}
