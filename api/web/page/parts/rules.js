// The rule files, with the state, the last hour and the error of each rule.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { duration, matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param, url } from "../lib/router.js";
import { action } from "./action.js";
import { Card, Empty, Notice, Pending, table } from "./basics.js";
import { usePromql } from "./promql.js";
import { badge } from "./status.js";

const HOUR = { since: "1h", until: "" };
/** The number of boxes in the strip of a rule's last hour, and the time that each covers in ms. */
const BOXES = 20;
const BOX_TIME = 3_600_000 / BOXES;

export function Rules() {
  /** @type {{data?: Api.RuleFileView[], error?: Error}} */
  const { data, error } = useQuery("/v1/alert-rules", 5000);
  const { series } = usePromql("count by (alertname, alertstate) (last_over_time(ALERTS[15s]))", HOUR);
  if (!data) return html`<${Pending} error=${error} />`;
  const files = data
    .map((file) => ({
      file,
      rows: file.groups
        .flatMap((group) => group.rules.map((rule, index) => ({ group, rule, key: `${group.name} ${index}` })))
        .filter(({ rule }) => matches(param("q"), file.name, rule.name, rule.query)),
    }))
    .filter(({ rows }) => rows.length || !param("q"));
  return html`${files.map(
    ({ file, rows }) => html`<${Card} key=${file.name} title=${file.name === "builtin" ? "Built-in rules" : file.name}
      tools=${file.name !== "builtin" && remove(file.name)}>
      ${file.error && html`<div class="padded"><${Notice} tone="bad">${file.error}<//></div>`}
      ${table(`Rules of ${file.name}`, rows, (row) => row.key, [
        ["Rule", ({ rule, group }) => html`${rule.name}<small>${timing(rule, group)}</small>${query(rule)}`, "long"],
        [
          "State and last hour",
          ({ rule }) => html`${badge(status(rule))}${series && rule.kind !== "record" && strip(rule.name, series)}`,
          "rule",
        ],
      ])}
    <//>`,
  )}
  <div class="card">
    <${Empty} command="shoal alert rules load rules.yml">
      Load a rule file of Prometheus, or save a rule under <a href="/explore">Metrics</a> or <a href="/logs">Logs</a>.
    <//>
  </div>`;
}

/** @param {Api.RuleView} rule @returns {import("./status.js").Status} */
function status({ kind, alerts, evaluation, labels }) {
  if (evaluation?.error) return ["bad", "error"];
  const firing = alerts.filter((alert) => alert.fired_ms).length;
  if (firing) return [labels.severity === "none" ? "idle" : "bad", `${firing} firing`];
  if (alerts.length) return ["warn", `${alerts.length} pending`];
  return evaluation ? ["good", kind === "record" ? "recording" : "quiet"] : ["idle", "not evaluated"];
}

/** @param {Api.RuleView} rule @param {Api.RuleGroupView} group */
const timing = ({ for_ms }, { interval_ms, evaluator }) =>
  `every ${duration(interval_ms)}${evaluator ? ` on ${evaluator}` : ""}${for_ms ? `, fires after ${duration(for_ms)}` : ""}`;

/** @param {Api.RuleView} rule */
function query({ kind, query, above, within_ms, evaluation }) {
  const search = kind === "search";
  return html`<div class="rule-query">
    <a class="mono" href=${url(search ? "/logs" : "/explore", { q: query })}>${query}</a>
    ${search && html`<small>more than ${above ?? 0} lines in ${duration(within_ms ?? 0)}</small>`}
    ${evaluation?.error && html`<${Notice} tone="bad">${evaluation.error}<//>`}
  </div>`;
}

/**
 * Draws the times at which the alerts of a rule were pending or firing.
 * @param {string} name
 * @param {import("./promql.js").Series[]} series
 */
function strip(name, series) {
  /** @param {string} state */
  const boxes = (state) => {
    const found = series.find(({ labels }) => labels.alertname === name && labels.alertstate === state);
    return new Set(found?.samples.map(([time]) => BOXES - 1 - Math.floor(Math.max(0, Date.now() - time) / BOX_TIME)));
  };
  const [firing, pending] = [boxes("firing"), boxes("pending")];
  /** @param {number} box */
  const tone = (box) => (firing.has(box) ? "bad" : pending.has(box) ? "warn" : "");
  const text = firing.size
    ? "Fired in the last hour"
    : pending.size
      ? "Was pending in the last hour"
      : "Quiet in the last hour";
  return html`<div class="strip" role="img" aria-label=${text} title=${text}>
    ${Array.from({ length: BOXES }, (_, box) => html`<span class=${tone(box)}></span>`)}
  </div>`;
}

/** @param {string} name */
const remove = (name) =>
  action(
    "Remove",
    {
      title: `Remove the rules of ${name}`,
      explanation: "Their alerts are resolved.",
      danger: true,
      command: () => shoal("alert", "rules", "rm", name),
      run: () => request("DELETE", `/v1/alert-rules/${encodeURIComponent(name)}`),
    },
    "small danger",
  );
