// Alerts with their cause, log lines and next step. The overview loads this module once one fires.

import { ago } from "../lib/format.js";
import { html } from "../lib/html.js";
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

/** @param {{alert: Api.AlertView}} props */
function Alert({ alert }) {
  const { alertname, severity, ...labels } = alert.labels;
  const { summary, description, logs, next, affects, ...others } = alert.annotations;
  const calm = isMuted(alert) || alert.state === "pending" || severity === "info";
  const tone = calm ? "idle" : severity === "critical" ? "bad" : "warn";
  const muted = alert.silenced_by.length ? "silenced" : alert.inhibited_by.length ? "follows from another alert" : "";
  const services = [
    ...new Set([labels.project ? "" : labels.service, ...(affects?.split(",") ?? [])].map((name) => name?.trim())),
  ].filter(Boolean);
  return html`<article class="notice alert ${tone}">
    <div class="row">
      <h2>${alertname}</h2>
      ${badge([tone, [alert.state, severity].filter(Boolean).join(", ")])}${muted && badge(["idle", muted])}
    </div>
    ${[summary, description].map((text) => text && html`<p>${withCode(text)}</p>`)}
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
    </div>
  </article>`;
}

/** Shows the parts between backticks as code. @param {string} text */
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
