// Alerts with their cause, log lines and next step.

import { ago } from "../lib/format.js";
import { html, withCode } from "../lib/html.js";
import { serviceUrl, url } from "../lib/router.js";
import { tags } from "../parts/fields.js";
import { silence } from "../parts/silence.js";
import { badge } from "../parts/status.js";

/** @param {Api.AlertView} alert */
const isMuted = (alert) => alert.silenced_by.length + alert.inhibited_by.length > 0;

/** @param {Api.AlertView} alert */
const urgency = (alert) =>
  (isMuted(alert) ? 4 : 0) + (alert.state === "pending" ? 2 : 0) + (alert.labels.severity === "critical" ? 0 : 1);

/** @param {{alerts: Api.AlertView[], limit: number, more: string}} props `more` is a URL. */
export default function Firing({ alerts, limit, more }) {
  const sorted = [...alerts].sort((a, b) => urgency(a) - urgency(b) || b.active_ms - a.active_ms);
  return html`${sorted.slice(0, limit).map((alert) => html`<${Alert} key=${alert.fingerprint} alert=${alert} />`)}
    ${alerts.length > limit && html`<p><a href=${more}>Show ${alerts.length - limit} more</a></p>`}`;
}

/** @param {Api.AlertView} alert */
function toneOf(alert) {
  const { severity } = alert.labels;
  const calm = isMuted(alert) || alert.state === "pending" || severity === "info";
  return calm ? "idle" : severity === "critical" ? "bad" : "warn";
}

/** @param {Api.AlertView} alert @returns {import("../parts/conditions.js").Problem} */
export const alertProblem = (alert) => ({
  key: alert.fingerprint,
  status: [toneOf(alert), "alert"],
  title: html`<b>${alert.labels.alertname}</b> ${withCode(alert.annotations.summary)}`,
  body: html`<div class="alert">${details(alert)}</div>`,
});

/** @param {{alert: Api.AlertView}} props */
function Alert({ alert }) {
  const { alertname, severity } = alert.labels;
  const { summary } = alert.annotations;
  const tone = toneOf(alert);
  const muted = alert.silenced_by.length ? "silenced" : alert.inhibited_by.length ? "follows from another alert" : "";
  return html`<article class="notice alert ${tone}">
    <div class="row">
      <h2>${alertname}</h2>
      ${badge([tone, [alert.state, severity].filter(Boolean).join(", ")])}${muted && badge(["idle", muted])}
    </div>
    ${summary && html`<p>${withCode(summary)}</p>`}
    ${details(alert)}
  </article>`;
}

/** Shows everything but the name, the severity and the summary. @param {Api.AlertView} alert */
function details(alert) {
  const { alertname, severity, ...labels } = alert.labels;
  const { summary, description, logs, next, affects, ...others } = alert.annotations;
  const services = [
    ...new Set([labels.project ? "" : labels.service, ...(affects?.split(",") ?? [])].map((name) => name?.trim())),
  ].filter(Boolean);
  return html`${description && html`<p>${withCode(description)}</p>`}
    ${logs && html`<pre role="group" aria-label="Log lines of ${alertname}" tabindex="0">${logs}</pre>`}
    ${next && html`<p>Next step: ${withCode(next)}</p>`}
    <div class="row spread">
      <p class="grow">
        ${tags({ ...labels, ...others })}
        ${services.map((name) => html`<a href=${serviceUrl(name)}>Service ${name}</a> `)}
        ${labels.node && html`<a href=${url("/nodes", { q: labels.node })}>Node ${labels.node}</a>`}
        <small aria-live="off">Began ${ago(alert.active_ms)}</small>
      </p>
      ${!alert.silenced_by.length && silence(alert.labels, "small")}
    </div>`;
}
