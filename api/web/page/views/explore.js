// PromQL over all nodes, as a graph or a table. Without an expression it shows the saved panels.

import { refresh, request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { clock, plural, shortIds } from "../lib/format.js";
import { html } from "../lib/html.js";
import { seesMesh } from "../lib/rights.js";
import { changed, go, param, url } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Choice, Command, Empty, Heading, Notice, Pending, table } from "../parts/basics.js";
import { ExpressionForm, useNames } from "../parts/expression.js";
import { setParam, tags } from "../parts/fields.js";
import { expressionAlert } from "../parts/new-alert.js";
import { Plot } from "../parts/plot.js";
import { expand, PROMETHEUS, PromqlGraph, tellingLabels, toLines, UNITS, usePromql } from "../parts/promql.js";
import { currentRange, pauseFor, RangePicker } from "../parts/range.js";

/** @typedef {import("../parts/range.js").Range} Range */
/** @typedef {import("../parts/promql.js").Labels} Labels */

const EXAMPLES = [
  ["CPU by service", "sum by (service) (rate(container_cpu_usage_seconds_total[$__rate_interval]))"],
  ["Most memory", "topk(5, container_memory_working_set_bytes)"],
  ["Requests by route", "sum by (route) (rate(shoal_route_requests_total[$__rate_interval]))"],
];
const SCRAPED = "shoal run -d --label prometheus.io/scrape=true --label prometheus.io/port=9090 IMAGE";
const SHOWS = [
  ["", "Graph"],
  ["table", "Table"],
];

/** @param {{mesh: boolean}} props */
export default function Explore({ mesh }) {
  const range = currentRange();
  const query = param("q");
  const metrics = useNames("label/__name__/values");
  /** @param {string} q */
  const submit = (q) => (q === query ? refresh() : go(changed({ q })));
  return html`<${Heading} title="Metrics"><${RangePicker} range=${range} /><//>
    <${ExpressionForm} value=${query} metrics=${metrics ?? []} onSubmit=${submit} />
    ${
      query
        ? html`<${Result} key=${query} query=${query} range=${range} mesh=${mesh} />`
        : html`${seesMesh() && html`<${Panels} range=${range} />`}<${Metrics} names=${metrics} />`
    }`;
}

/** @param {{range: Range}} props */
function Panels({ range }) {
  /** @type {{data?: Api.Panel[], error?: Error}} */
  const { data, error } = useQuery("/v1/panels", 10_000);
  if (!data) return html`<${Pending} error=${error} />`;
  if (!data.length) {
    return html`<${Card} title="Saved panels">
      <${Empty}>Save a graph as a panel to keep it here. Try${" "}
        ${EXAMPLES.map(([name, q], index) => html`${index ? ", " : ""}<a href=${changed({ q })}>${name}</a>`)}.<//>
    <//>`;
  }
  return html`<div class="columns">
    ${data.map(
      ({
        title,
        query,
        unit,
      }) => html`<${PromqlGraph} key=${title} title=${title} query=${query} unit=${unit} range=${range}>
        <div class="row end padded">
          <a href=${changed({ q: query, unit, title })} aria-label="Edit ${title}">Edit</a>${removePanel(title)}
        </div>
      <//>`,
    )}
  </div>`;
}

/** @param {{names?: string[]}} props */
const Metrics = ({ names = [] }) =>
  html`<${Card} title="Stored metrics">
    <ul class="names padded mono">
      ${names.map((name) => html`<li><a href=${changed({ q: firstQuery(name) })}>${name}</a></li>`)}
    </ul>
    <${Empty} command=${SCRAPED}>To store a program's own Prometheus metrics, give its container these labels.<//>
  <//>`;

/** Returns an expression that suits the type of a metric. @param {string} name */
function firstQuery(name) {
  const selector = /^[A-Za-z_:][\w:]*$/.test(name) ? name : `{${JSON.stringify(name)}}`;
  const rate = `rate(${selector}[$__rate_interval])`;
  if (name.endsWith("_bucket")) return `histogram_quantile(0.95, sum by (le) (${rate}))`;
  return /_(total|count|sum)$/.test(name) ? rate : selector;
}

/**
 * Guesses the unit of an expression from the names of its metrics.
 * @param {string} query
 * @returns {Api.PanelUnit}
 */
function guessUnit(query) {
  const code = query.replace(/"(?:[^"\\]|\\.)*"/g, "");
  if (/[/*]|\b(count|bool|absent|changes)\b|timestamp/.test(code)) return "number";
  const rate = /rate\s*\(/.test(code) && !code.includes("histogram_quantile");
  if (code.includes("_bytes")) return rate ? "bytes_per_second" : "bytes";
  if (/_seconds(?!_count)/.test(code)) return rate ? "percent" : "seconds";
  return rate ? "per_second" : "number";
}

/** @param {{query: string, range: Range, mesh: boolean}} props */
function Result({ query, range, mesh }) {
  const unit = Object.hasOwn(UNITS, param("unit")) ? /** @type {Api.PanelUnit} */ (param("unit")) : guessUnit(query);
  const asTable = param("show") === "table";
  const times = [...(asTable ? [] : ["--since", range.since]), ...(range.until ? ["--until", range.until] : [])];
  return html`<div class="row spread">
      <div class="row">
        <${Choice} label="Show as" name="show" options=${SHOWS} />
        ${
          !asTable &&
          html`<select aria-label="Unit" value=${unit} onChange=${setParam("unit")}>
            ${Object.keys(UNITS).map((name) => html`<option value=${name}>${name.replaceAll("_", " ")}</option>`)}
          </select>`
        }
      </div>
      <div class="row">
        ${savePanel(query, unit)}${mesh && expressionAlert(query.replaceAll("$__rate_interval", "5m"))}
      </div>
    </div>
    <${asTable ? Values : Lines} query=${query} range=${range} unit=${unit} />
    <${Command} text=${shoal("query", times, query.startsWith("-") ? ["--"] : [], expand(query, range))} />`;
}

/** @param {{infos?: string[]}} props The page's frame shows the warnings. */
const Infos = ({ infos = [] }) => infos.map((text) => html`<${Notice} tone="idle">${text}<//>`);

/** @param {Labels} labels @param {string[]} keys */
const shortTags = (labels, keys) =>
  tags(Object.fromEntries(keys.filter((key) => labels[key]).map((key) => [key, shortIds(labels[key])])));

/** @param {{query: string, range: Range, unit: Api.PanelUnit}} props */
function Lines({ query, range, unit }) {
  const { series: all, step, infos, error } = usePromql(query, range);
  if (!all) return html`<${Pending} error=${error} />`;
  const series = all.filter(({ samples }) => samples.length);
  const { format } = UNITS[unit];
  const keys = series.length === 1 ? Object.keys(series[0].labels) : tellingLabels(series.map(({ labels }) => labels));
  const rows = series
    .map(({ labels, samples }) => ({
      labels,
      values: samples.map(([, value]) => value),
      last: samples[samples.length - 1][1],
    }))
    .sort((a, b) => b.last - a.last);
  return html`<${Infos} infos=${infos} />
    <div class="card">
      <${Plot} title=${param("title") || "Result"} lines=${toLines(series, "value")} step=${step} range=${range}
        ...${UNITS[unit]} size="tall" />
    </div>
    ${
      rows.length > 0 &&
      html`<${Card} title="${rows.length} series">
        ${table("Series", rows, ({ labels }) => JSON.stringify(labels), [
          ["Labels", ({ labels }) => shortTags(labels, keys) ?? "none", "long"],
          ["Latest", ({ last }) => format(last), "number"],
          ["Lowest", ({ values }) => format(Math.min(...values)), "number optional"],
          ["Highest", ({ values }) => format(Math.max(...values)), "number optional"],
        ])}
      <//>`
    }`;
}

/** The exact result at the end of the range. @param {{query: string, range: Range}} props */
function Values({ query, range }) {
  const path = url(`${PROMETHEUS}/query`, { query: expand(query, range), time: range.until });
  const { data, error } = useQuery(path, Math.max(10_000, pauseFor(range)));
  if (!data) return html`<${Pending} error=${error} />`;
  const { resultType, result } = data.data;
  /** @type {{metric: Labels, value?: [number, string], values?: [number, string][]}[]} */
  const rows = resultType === "vector" || resultType === "matrix" ? result : [{ metric: {}, value: result }];
  /** @param {[number, string][]} values */
  const samples = (
    values,
  ) => html`${values.slice(-20).map(([time, value]) => html`<div>${clock(time * 1000)} ${value}</div>`)}
    ${values.length > 20 && html`<small>and ${plural(values.length - 20, "earlier sample")}</small>`}`;
  return html`<${Infos} infos=${data.infos} />
    <${Card} title="${rows.length} series"
      tools=${html`<small>At ${range.until ? clock(Date.parse(range.until)) : "present"}</small>`}>
      ${
        rows.length
          ? table("Values", rows, ({ metric }) => JSON.stringify(metric), [
              ["Labels", ({ metric }) => shortTags(metric, Object.keys(metric)) ?? "none", "long"],
              ["Value", ({ value, values = [] }) => value?.[1] ?? samples(values), "number mono"],
            ])
          : html`<${Empty}>No series matches at this time.<//>`
      }
    <//>`;
}

/** @param {string} query @param {Api.PanelUnit} unit */
const savePanel = (query, unit) =>
  action("Save as panel", {
    title: "Save as panel",
    explanation: "All users see the panel under Metrics. It replaces a panel with the same title.",
    fields: [{ name: "title", label: "Title", value: param("title"), required: true }],
    async run({ title }) {
      const answer = await request("PUT", "/v1/panels", { title, query, unit });
      // The dialog must close before its view does.
      setTimeout(() => go(changed({ q: "", unit: "", title: "", show: "" })));
      return answer;
    },
  });

/** @param {string} title */
const removePanel = (title) =>
  action(
    "Remove",
    { title: `Remove the panel ${title}`, danger: true, run: () => request("DELETE", url("/v1/panels", { title })) },
    "small danger",
  );
