// Small components that most views use.

import { clock } from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState, withCode } from "../lib/html.js";
import { changed, param } from "../lib/router.js";

/** @typedef {"good" | "warn" | "bad" | "idle"} Tone */
/** @typedef {{children?: unknown}} Parent */

/** Number of rows that a table draws until the user asks for more. */
const ROWS_AT_FIRST = 200;

/** @param {{path: string}} props */
export const Icon = ({ path }) =>
  html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${path} /></svg>`;

const LOGO = new URL("../icon.svg", import.meta.url).href;
export const Brand = () => html`<span class="brand"><img src=${LOGO} alt="" width="28" height="28" />shoal</span>`;

/** @param {Parent & {tone: Tone}} props */
export const Badge = ({ tone, children }) => html`<span class="badge ${tone}">${children}</span>`;

/** @param {Parent & {tone: Tone}} props */
export const Notice = ({ tone, children }) => html`<div class="notice ${tone}">${children}</div>`;

/** @param {{ms: number}} props */
export const Time = ({ ms }) => html`<time title=${new Date(ms).toString()}>${clock(ms)}</time>`;

/**
 * Stands in for an answer that has not arrived, or tells why it failed.
 * @param {{error?: Error}} props
 */
export const Pending = ({ error }) =>
  error ? html`<div class="notice bad" role="alert">${withCode(error.message)}</div>` : html`<p class="empty">Loading…</p>`;

/**
 * The title of a view, with its actions. It takes the focus, so that a screen reader announces it.
 * @param {Parent & {title: string, badge?: unknown, detail?: unknown}} props
 */
export function Heading({ title, badge, detail, children }) {
  const heading = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => void (document.title = `${title} · shoal`), [title]);
  useLayoutEffect(() => {
    scrollTo(0, 0);
    heading.current?.focus({ preventScroll: true });
  }, []);
  return html`<div class="heading row spread">
    <div>
      <div class="row"><h1 tabindex="-1" ref=${heading}>${title}</h1>${badge}</div>
      ${detail && html`<p>${detail}</p>`}
    </div>
    <div class="row">${children}</div>
  </div>`;
}

/** @param {Parent & {title: string, tools?: unknown}} props */
export const Card = ({ title, tools, children }) =>
  html`<section class="card">
    <div class="row spread"><h2>${title}</h2>${tools}</div>
    ${children}
  </section>`;

/** A command line with a button that copies it. @param {{text: string}} props */
export function Command({ text }) {
  const [copied, setCopied] = useState("");
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(text),
      () => setCopied(""),
    );
  return html`<div class="command">
    <code>${text}</code>
    <button type="button" class="small" onClick=${copy}>${copied === text ? "Copied" : "Copy"}</button>
  </div>`;
}

/**
 * Explains why a list is empty, and names the command that fills it.
 * @param {Parent & {command?: string}} props
 */
export const Empty = ({ command, children }) =>
  html`<div class="empty"><p>${children}</p>${command && html`<${Command} text=${command} />`}</div>`;

/** A text with a bar below it. @param {Parent & {share: number}} props */
export const Meter = ({ share, children }) =>
  html`<span class="number">${children}</span>
    <span class="meter ${share > 0.9 ? "bad" : share > 0.8 ? "warn" : ""}">
      <span style=${{ width: `${Math.min(share, 1) * 100}%` }}></span>
    </span>`;

/**
 * Links that set the parameter `name` of the address, and the parameters in `also`.
 * @param {{label: string, name: string, options: string[][], current?: string, also?: {}}} props
 */
export const Choice = ({ label, name, options, current = param(name), also }) =>
  html`<div class="choice" role="group" aria-label=${label}>
    ${options.map(
      ([value, text]) =>
        html`<a href=${changed({ ...also, [name]: value })}
          aria-current=${value === current ? "true" : null}>${text}</a>`,
    )}
  </div>`;

/**
 * Returns a table whose first column names the rows.
 * @template Row
 * @param {string} label
 * @param {Row[]} rows
 * @param {(row: Row) => string} key
 * @param {([title: string, cell: (row: Row) => unknown, style?: string] | false)[]} columns
 *   The style "optional" hides a column on narrow screens.
 * @param {((row: Row) => string) | false} [group] Returns the title of a row's group. The rows of
 *   a group must be adjacent.
 */
export const table = (label, rows, key, columns, group) =>
  html`<${Table} label=${label} rows=${rows} rowKey=${key} columns=${columns.filter(Boolean)} group=${group} />`;

/**
 * @param {{label: string, rows: unknown[], rowKey: Function, columns: [string, Function,
 *   string?][], group?: Function}} props
 */
function Table({ label, rows, rowKey, columns, group }) {
  const [limit, setLimit] = useState(ROWS_AT_FIRST);
  const [[, first, firstStyle], ...others] = columns;
  const actions = html`<span class="unseen">Actions</span>`;
  return html`<div class="scroll" role="group" aria-label=${label} tabindex="0">
    <table aria-label=${label}>
      <thead>
        <tr>${columns.map(([title, , style]) => html`<th scope="col" class=${style}>${title || actions}</th>`)}</tr>
      </thead>
      <tbody>
        ${rows.slice(0, limit).flatMap((row, index) => [
          group &&
            (!index || group(rows[index - 1]) !== group(row)) &&
            html`<tr key="group ${group(row)}" class="group"><th colspan=${columns.length}>${group(row)}</th></tr>`,
          html`<tr key=${rowKey(row)}>
            <th scope="row" class=${firstStyle}>${first(row)}</th>
            ${others.map(([title, cell, style]) => html`<td class=${style} data-title=${title}>${cell(row)}</td>`)}
          </tr>`,
        ])}
      </tbody>
    </table>
    ${
      rows.length > limit &&
      html`<p class="padded">
        <button onClick=${() => setLimit(limit * 2)}>Show more (${rows.length - limit} left)</button></p>`
    }
  </div>`;
}

/** Loads a module of `views/`, and draws its default export. @param {{view: string}} props */
export function View({ view, ...props }) {
  const [module, setModule] = useState(/** @type {{default?: unknown} | null} */ (null));
  useLayoutEffect(() => {
    const loading = Promise.all([import(`../views/${view}.js`), view === "overview" || loadStyles()]);
    loading.then(([module]) => setModule(module)).catch(() => setModule({}));
  }, []);
  if (!module) return null;
  if (module.default) return html`<${module.default} ...${props} />`;
  // A browser does not repeat a failed import, and an upgrade changes the addresses of all modules.
  return html`<${Notice} tone="bad">
    This part of the page could not be loaded. <button onClick=${() => location.reload()}>Reload</button>
  <//>`;
}

/** @type {Promise<unknown> | undefined} */
let styles;
/** Loads the styles that the overview does not need. */
const loadStyles = () =>
  (styles ??= new Promise((onload, onerror) => {
    const href = new URL("../views.css", import.meta.url).href;
    document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href, onload, onerror }));
  }));
