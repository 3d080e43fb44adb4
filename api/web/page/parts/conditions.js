// Health conditions, as the node computes them for every status command.

import { ago } from "../lib/format.js";
import { html } from "../lib/html.js";
import { serviceUrl } from "../lib/router.js";
import { Notice } from "./basics.js";
import { badge, conditionStatus } from "./status.js";

/** Number of conditions that a view shows. The most severe come first. */
const SHOWN_MAX = 10;

/** @param {{conditions: Api.Condition[]}} props */
export const Conditions = ({ conditions }) =>
  html`${conditions.slice(0, SHOWN_MAX).map(notice)}
  ${conditions.length > SHOWN_MAX && html`<p><code>shoal mesh doctor</code> lists more.</p>`}`;

/** @param {Api.Condition} condition */
function notice(condition) {
  const { subject, cause, remedy, since_ms, affects = [] } = condition;
  const status = conditionStatus(condition);
  return html`<${Notice} tone=${status[0]}>
    <p>${badge(status)} <b>${subject.name}</b>: ${cause}</p>
    <p>Next step: ${remedy}</p>
    <p><span aria-live="off">Began ${ago(since_ms)}</span>${affects.map((name, index) => html`${index ? ", " : ". Affects "}<a href=${serviceUrl(name)}>${name}</a>`)}</p>
  <//>`;
}
