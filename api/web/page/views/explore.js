// A graph of any stored metric, including those that are scraped from users' programs.

import { useQuery } from "../lib/api.js";
import { bytes, bytesPerSecond, number } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { changed, go, param, url } from "../lib/router.js";
import { Card, Empty, Heading, Pending, table, tags } from "../parts/basics.js";
import { Plot } from "../parts/plot.js";
import { currentRange, pauseFor, RangePicker } from "../parts/range.js";

const AGGREGATES = [
  ["", "Each series"],
  ["sum", "Sum"],
  ["avg", "Average"],
  ["max", "Maximum"],
];
/** Returns one series for each metric that has recent samples. */
const NAMES = url("/v1/observe/metrics", {
  match: '{__name__=~".+"}',
  since: "5m",
  step: "5m",
  aggregate: "max",
  by: "__name__",
});

const currentQuery = () => ({ q: param("q"), rate: param("rate"), aggregate: param("aggregate"), by: param("by") });

export default function Explore() {
  const range = currentRange();
  /** @type {{data?: Api.MetricsView, error?: Error}} */
  const { data, error } = useQuery(NAMES, Infinity);
  const names = data?.series.map(({ labels }) => labels.__name__) ?? [];
  const example = "shoal run -d --label prometheus.io/scrape=true --label prometheus.io/port=9090 IMAGE";
  return html`<${Heading} title="Metrics"><${RangePicker} range=${range} /><//>
    <${Form} names=${names} />
    ${
      param("q")
        ? html`<${Result} range=${range} />`
        : html`<${Card} title="Stored metrics">
          ${!data && html`<${Pending} error=${error} />`}
          <ul class="names padded mono">
            ${names.map((q) => html`<li><a href=${changed({ q, rate: /_(total|count|sum)$/.test(q) })}>${q}</a></li>`)}
          </ul>
          <${Empty} command=${example}>To store a program's own Prometheus metrics, give its container these labels.<//>
        <//>`
    }`;
}

/** @param {{names: string[]}} props */
function Form({ names }) {
  const [values, setValues] = useState(currentQuery());
  useEffect(() => setValues(currentQuery()), [JSON.stringify(currentQuery())]);
  /** @param {{target: HTMLInputElement}} event */
  const edit = ({ target }) =>
    setValues({ ...values, [target.name]: target.type === "checkbox" ? target.checked : target.value });
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    go(changed({ ...values, by: values.aggregate && values.by.replaceAll(" ", "") }));
  };
  return html`<form class="row" onSubmit=${submit} onInput=${edit}>
    <input class="grow mono" name="q" list="names" aria-label="Selector" placeholder='name{label="value"}'
      autocomplete="off" value=${values.q} />
    <datalist id="names">${names.map((name) => html`<option value=${name}></option>`)}</datalist>
    <label class="row"><input type="checkbox" name="rate" checked=${!!values.rate} />Per second</label>
    <select name="aggregate" aria-label="Combine" value=${values.aggregate}>
      ${AGGREGATES.map(([value, text]) => html`<option value=${value}>${text}</option>`)}
    </select>
    ${
      values.aggregate &&
      html`<input name="by" aria-label="Labels to keep" placeholder="by: node,service" value=${values.by} />`
    }
    <button class="primary">Show</button>
  </form>`;
}

/** @param {{range: import("../parts/range.js").Range}} props */
function Result({ range }) {
  const { q, ...options } = currentQuery();
  /** @type {{data?: Api.MetricsView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/observe/metrics", { match: q, ...options, ...range }), pauseFor(range));
  if (!data) return html`<${Pending} error=${error} />`;
  const series = data.series.filter(({ samples }) => samples.length);
  const keys = [...new Set(series.flatMap(({ labels }) => Object.keys(labels)))];
  // A line is named by the labels in which the series differ. Names make ids and images needless.
  const differing = keys.filter((key) => series.some(({ labels }) => labels[key] !== series[0].labels[key]));
  const telling = differing.includes("name")
    ? differing.filter((key) => !["id", "image", "service", "slot"].includes(key))
    : differing;
  const lines = series.map(({ labels, samples }) => ({
    name:
      telling
        .map((key) => labels[key])
        .join(" ")
        .trim() || q,
    samples,
  }));
  const binary = /_bytes/.test(q);
  const format = binary ? (options.rate ? bytesPerSecond : bytes) : number;
  return html`<div class="card">
      <${Plot} title=${q} lines=${lines} step=${data.step_ms} range=${range} format=${format} binary=${binary}
        size="tall" />
    </div>
    ${
      series.length > 0 &&
      html`<${Card} title=${series.length === 1 ? "1 series" : `${series.length} series`}>
      ${table("Series", series, ({ labels }) => JSON.stringify(labels), [
        ["Labels", ({ labels }) => tags(labels) ?? "all", "long"],
        ["Latest", ({ samples }) => format(samples[samples.length - 1][1]), "number"],
        ["Lowest", ({ samples }) => format(Math.min(...samples.map(([, value]) => value))), "number optional"],
        ["Highest", ({ samples }) => format(Math.max(...samples.map(([, value]) => value))), "number"],
      ])}
    <//>`
    }`;
}
