// The parts that the views of stacks, routes, certificates, networks, volumes and secrets share.

import { state, useQuery } from "../lib/api.js";
import { html } from "../lib/html.js";
import { isOperator, may } from "../lib/rights.js";
import { param, serviceUrl } from "../lib/router.js";
import { Empty, Pending } from "./basics.js";
import { Conditions } from "./conditions.js";

/** Number of names that a cell lists. */
const NAMES_MAX = 12;

/** @param {string} name */
export const stackUrl = (name) => `/stacks/${encodeURIComponent(name)}`;
/** @param {string} name */
export const routeUrl = (name) => `/routes/${encodeURIComponent(name)}`;

/** @param {string} name */
export const serviceLink = (name) => html`<a href=${serviceUrl(name)}>${name}</a>`;

/** Lists names side by side, or a dash for none. @param {unknown[]} items */
export const several = (items) =>
  items.length
    ? html`<span class="several">
        ${items.slice(0, NAMES_MAX).map((item) => html`<span>${item}</span>`)}
        ${items.length > NAMES_MAX && html`<span class="muted">and ${items.length - NAMES_MAX} more</span>`}
      </span>`
    : "–";

/**
 * Returns the last column of a table with the buttons of each row. Readers get none.
 * @template Row
 * @param {(row: Row) => unknown} buttons
 * @param {string} [owner] As in the plan of an action.
 * @param {Api.ProjectRole} role
 * @returns {[string, (row: Row) => unknown, string] | false}
 */
export const actionColumn = (buttons, owner, role = "developer") =>
  (owner === undefined ? isOperator() : may(role, owner)) && ["", (row) => html`<div class="row">${buttons(row)}</div>`, "buttons"];

/**
 * Returns the table of a list, or else the reason why there is nothing to show.
 * @template Row
 * @param {{rows?: Row[], error?: Error, empty: string, command?: string}} list
 * @param {(rows: Row[]) => unknown} draw
 */
export function listing({ rows, error, empty, command }, draw) {
  if (!rows) return html`<${Pending} error=${error} />`;
  if (rows.length) return html`<div class="resources">${draw(rows)}</div>`;
  return param("q") ? html`<${Empty}>Nothing matches the filter.<//>` : html`<${Empty} command=${command}>${empty}<//>`;
}

/** Returns the health conditions of the mesh. @returns {Api.Condition[]} */
export const useConditions = () => useQuery(state.session?.mesh && "/v1/conditions", 5000).data ?? [];

/** Shows the conditions of all objects of some types. @param {{types: Api.SubjectType[]}} props */
export const ConditionsOf = ({ types }) =>
  html`<${Conditions} conditions=${useConditions().filter(({ subject }) => types.includes(subject.type))} />`;
