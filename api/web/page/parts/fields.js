// Lists of facts, and the fields that filter a view. The overview does not load them.

import { html } from "../lib/html.js";
import { changed, go, param } from "../lib/router.js";

/**
 * Names with their values. Pairs without a value are left out.
 * @param {{facts: [string, unknown][]}} props
 */
export const Facts = ({ facts }) =>
  html`<dl class="facts padded">
    ${facts.map(([name, value]) => (value || value === 0 ? html`<dt>${name}</dt><dd>${value}</dd>` : null))}
  </dl>`;

/**
 * Returns labels as tags, or null if there are none.
 * @param {Record<string, string | undefined>} [labels]
 */
export function tags(labels = {}) {
  const all = Object.entries(labels).map(([key, value]) => html`<span class="tag">${key}=${value}</span>`);
  return all.length ? all : null;
}

/**
 * Returns an event handler that copies a field to the parameter `name` of the address.
 * @param {string} name
 */
export const setParam = (name) => (/** @type {{target: HTMLInputElement}} */ event) =>
  go(changed({ [name]: event.target.value }), true);

/** A text field that sets the parameter `q` of the address. @param {{label: string}} props */
export const Filter = ({ label }) =>
  html`<input type="search" aria-label=${label} placeholder=${label} value=${param("q")} onInput=${setParam("q")} />`;

/**
 * A list that sets the parameter `name` of the address.
 * @param {{label: string, name: string, values: string[]}} props
 */
export function Select({ label, name, values }) {
  const options = [...new Set([...values, param(name)])].filter(Boolean).sort();
  return html`<select aria-label=${label} value=${param(name)} onChange=${setParam(name)}>
    <option value="">${label}</option>
    ${options.map((value) => html`<option value=${value}>${value}</option>`)}
  </select>`;
}
