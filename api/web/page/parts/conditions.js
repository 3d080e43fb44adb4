// Health conditions, as the node computes them for every status command.

import { ago } from "../lib/format.js";
import { html, useState, withCode } from "../lib/html.js";
import { serviceUrl } from "../lib/router.js";
import { remedy } from "./remedies.js";
import { badge, conditionStatus } from "./status.js";

/** Number of problems that a view shows at first, so that they leave most of the screen free. */
const SHOWN_AT_FIRST = 3;

/** @typedef {import("./status.js").Status} Status */
/** @typedef {{key: string, status: Status, title: unknown, body: unknown, group?: string}} Problem */

/** @param {{conditions: Api.Condition[]}} props */
export const Conditions = ({ conditions }) => html`<${Problems} problems=${conditions.map(conditionProblem)} />`;

/**
 * Shows one problem whole, and several as a line each. The worst must come first.
 * @param {{problems: Problem[], isOpen?: boolean}} props
 */
export function Problems({ problems, isOpen = problems.length === 1 }) {
  const [all, setAll] = useState(false);
  if (!problems.length) return null;
  const more = problems.length - SHOWN_AT_FIRST;
  const shown = problems.slice(0, all ? Infinity : SHOWN_AT_FIRST);
  const groups = [...new Set(shown.map(({ group }) => group))];
  /** @param {Problem} problem */
  const entry = ({ key, status, title, body }) => html`<details key=${key} class="notice ${status[0]}" open=${isOpen}>
    <summary>${badge(status)} ${title}</summary>
    ${body}
  </details>`;
  return html`<div class="problems">
    ${groups.flatMap((name) => [
      groups.some(Boolean) && html`<small key="group ${name}" class="owner">${name || "Mesh"}</small>`,
      ...shown.filter(({ group }) => group === name).map(entry),
    ])}
    ${more > 0 && html`<p><button class="small" onClick=${() => setAll(!all)}>Show ${all ? "fewer" : `${more} more`}</button></p>`}
  </div>`;
}

/** @param {Api.Condition} condition @returns {Problem} */
export function conditionProblem(condition) {
  const { kind, subject, cause, since_ms, affects = [] } = condition;
  return {
    key: `${kind} ${subject.type} ${subject.name}`,
    status: conditionStatus(condition),
    title: html`<b>${subject.name}</b>: ${withCode(cause)}`,
    body: html`${remedy(condition.remedy)}
      <p><span aria-live="off">Began ${ago(since_ms)}</span>${affects.map((name, index) => html`${index ? ", " : ". Affects "}<a href=${serviceUrl(name)}>${name}</a>`)}</p>`,
  };
}
