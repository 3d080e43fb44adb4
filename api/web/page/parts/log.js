// Log lines, newest first, and their histogram.

import { useQuery } from "../lib/api.js";
import { bytes, number, plural } from "../lib/format.js";
import { html, useState } from "../lib/html.js";
import { containerUrl, url } from "../lib/router.js";
import { Card, Empty, Notice, Pending, Time } from "./basics.js";
import { Plot } from "./plot.js";
import { bounds, pauseFor } from "./range.js";

/** @typedef {import("./plot.js").Mark} Mark */
/** @typedef {import("./range.js").Range} Range */

/** The largest number of bars in a histogram. */
export const BUCKETS = 150;

/** The number of lines on each side of an opened line: at first, and at most. */
const CONTEXT_AT_FIRST = 5;
const CONTEXT_MAX = 500;
/** The number of lines that a closed stack trace shows at each end. */
const TRACE_ENDS = 3;
/** The term that leaves out the lines about shoal's own readiness checks and scrapes. */
export const WITHOUT_CHECKS = "-shoal-check";
/** Also leaves out the requests of routes, as `service logs` does. */
const OWN_OUTPUT = `${WITHOUT_CHECKS} source:container`;

/** The control sequences that a search ignores; see `observe/src/logs/readable.rs`. */
const SEQUENCES = /\x1b(\[[ -?]*[@-~]|[()][ -/]*[0-~]|\][^\x07\x1b]*(\x07|\x1b\\))/g;

/**
 * Returns the term of a query that selects lines with this field.
 * @param {string} name
 * @param {string} value
 */
export function fieldTerm(name, value) {
  const quoted = `"${value.replace(/["\\]/g, "\\$&")}"`;
  // The query language cannot name every key, so search for the value alone.
  if (!/^[A-Za-z_@][\w.@-]*$/.test(name)) return quoted;
  const key = ["service", "container", "node", "stream", "source"].includes(name) ? `.${name}` : name;
  return `${key}:${/^\w+$/.test(value) ? value : quoted}`;
}

/** Returns the replica or container that wrote a line. @param {Api.LogLine} line */
export function source({ service, slot, node, name }) {
  // The slot of a global service is the id of a node.
  return service && slot ? `${service}.${slot.length < 10 ? slot : node}` : name;
}

/**
 * `filterUrl` returns the address that adds a term to the search.
 * @param {{lines: Api.LogLine[], marks?: Mark[], tall?: boolean, filterUrl: (term: string) =>
 *   string}} props
 */
export function LogLines({ lines, marks = [], tall, filterUrl }) {
  const rows = [
    ...lines.map((line) => ({
      at: Date.parse(line.time),
      row: html`<${LogLine} key=${line.id} line=${line} filterUrl=${filterUrl} />`,
    })),
    ...marks.map(({ at, text, bad }) => ({
      at,
      row: html`<li key=${at + text} class=${bad && "bad"}><p class="mark mono"><${Time} ms=${at} />${text}</p></li>`,
    })),
  ];
  return html`<ol class="log ${tall ? "tall" : ""}" aria-label="Log lines, newest first" tabindex="0">
    ${rows.sort((a, b) => b.at - a.at).map(({ row }) => row)}
  </ol>`;
}

/** @param {{line: Api.LogLine, filterUrl: (term: string) => string}} props */
function LogLine({ line, filterUrl }) {
  const [open, setOpen] = useState(false);
  const level = line.fields.level ?? line.fields.severity ?? "";
  const failed = line.source === "access" && Number(line.fields.status) >= 500;
  const tone =
    failed || /^(err|fatal|crit|panic)/i.test(level)
      ? "bad"
      : /^warn/i.test(level)
        ? "warn"
        : line.stream === "stderr"
          ? "idle"
          : "";
  const terms = [
    `node:${line.node}`,
    `stream:${line.stream}`,
    ...Object.entries(line.fields).map((field) => fieldTerm(...field)),
  ];
  return html`<li class=${tone}>
    <details onToggle=${(/** @type {{target: HTMLDetailsElement}} */ event) => setOpen(event.target.open)}>
      <summary class="mono">
        <${Time} ms=${Date.parse(line.time)} />
        <span class="source" title=${source(line)}>${source(line)}</span>
        <${Text} line=${{ ...line, text: summary(line) }} short />
      </summary>
      ${open && html`<${Context} line=${line} />`}
      ${
        open &&
        html`<div class="row padded">
        ${
          (line.source ?? "container") === "container" &&
          html`<a class="button field" href=${containerUrl(line.container, line.node)}>Open ${line.name}</a>`
        }
        ${terms.map((term) => html`<a class="button field mono" href=${filterUrl(term)}>${term}</a>`)}
      </div>`
      }
    </details>
  </li>`;
}

/** Returns the text of a line, or the main fields of a request. @param {Api.LogLine} line */
function summary({ source, text, fields: { method, host, path, status, duration_ms, client, backend } }) {
  if (source !== "access" || !method) return text;
  return `${status} ${method} ${host}${path} in ${duration_ms} ms, from ${client}${backend ? ` to ${backend}` : ""}`;
}

/**
 * `short` leaves out the middle of a long stack trace.
 * @param {{line: {text: string, cut_bytes: number}, short?: boolean}} props
 */
function Text({ line, short }) {
  const lines = line.text.replace(SEQUENCES, "").split("\n");
  const hidden = short ? lines.length - 2 * TRACE_ENDS : 0;
  if (hidden > 1) lines.splice(TRACE_ENDS, hidden, `… ${hidden} more lines`);
  return html`<span class="text">${lines.join("\n")}${
    line.cut_bytes > 0 && html`<small> … and ${bytes(line.cut_bytes)}</small>`
  }</span>`;
}

/** A line between its neighbours, oldest first. @param {{line: Api.LogLine}} props */
function Context({ line }) {
  const [count, setCount] = useState(CONTEXT_AT_FIRST);
  const query = { around: line.id, node: line.node, before_context: count, after_context: count };
  /** @type {{data?: Api.LogsView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/observe/logs", query), Infinity);
  const { before = [], after = [] } = data?.lines?.[0] ?? {};
  const more = count < CONTEXT_MAX && Math.max(before.length, after.length) >= count;
  return html`${error && html`<${Pending} error=${error} />`}
    <ol class="context mono" aria-label="Surrounding lines, oldest first">
      ${[...before, line, ...after].map(
        (one) => html`<li key=${one.id} aria-current=${one === line ? "true" : null}>
          <${Time} ms=${Date.parse(one.time)} /><${Text} line=${one} />
        </li>`,
      )}
      ${more && html`<li><button class="small"
        onClick=${() => setCount(Math.min(4 * count, CONTEXT_MAX))}>More lines</button></li>`}
    </ol>`;
}

/** @param {{answer: Api.LogsView, range: Range, marks?: Mark[]}} props */
export function Histogram({ answer, range, marks }) {
  const { start_ms = 0, step_ms = 1000, counts = [] } = answer.histogram ?? {};
  const samples = counts.map((count, index) => [start_ms + index * step_ms, count]);
  const lines = [{ name: `lines in ${step_ms / 1000} s`, samples }];
  return html`<${Plot} title=${plural(answer.total ?? 0, "line")} lines=${lines} step=${step_ms} range=${range}
    marks=${marks} format=${number} bars size="short" />`;
}

/** Names the nodes that stopped searching early. @param {{answer?: Api.LogsView}} props */
export const Truncation = ({ answer }) =>
  answer?.truncated?.map(({ node, reason }) => html`<${Notice} tone="warn">${node}: ${reason}<//>`);

/**
 * The newest lines of a service or container. With `marks`, it also shows those and a histogram.
 * @param {{scope: {service?: string, container?: string}, range: Range, marks?: Mark[]}} props
 */
export function LogCard({ scope, range, marks }) {
  const query = { ...scope, ...range };
  /** @type {{data?: Api.LogsView, error?: Error}} */
  const { data, error } = useQuery(
    url("/v1/observe/logs", { ...query, q: OWN_OUTPUT, limit: 50, buckets: marks && BUCKETS }),
    pauseFor(range),
  );
  const lines = data?.lines ?? [];
  const [from, to] = bounds(range);
  const oldest = data?.more ? Date.parse(lines[lines.length - 1].time) : from;
  const visible = marks?.filter(({ at }) => at >= oldest && at <= to) ?? [];
  return html`<${Card} title="Log" tools=${html`<a href=${url("/logs", query)}>Search this log</a>`}>
    ${!data && html`<${Pending} error=${error} />`}
    <${Truncation} answer=${data} />
    ${marks && lines.length > 0 && html`<${Histogram} answer=${data} range=${range} marks=${marks} />`}
    ${
      lines.length + visible.length > 0
        ? html`<${LogLines} lines=${lines} marks=${visible}
          filterUrl=${(/** @type {string} */ q) => url("/logs", { ...query, q })} />`
        : data && html`<${Empty}>No lines in this time range.<//>`
    }
  <//>`;
}
