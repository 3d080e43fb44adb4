// Dialogs, and the buttons that change something. Each action shows its command before it runs.

import { refresh, request, update } from "../lib/api.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { isOperator, may } from "../lib/rights.js";
import { Command } from "./basics.js";

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {string} [value] The initial value.
 * @property {string} [hint]
 * @property {"number" | "lines" | "file"} [type] The value of a file is its content as base64.
 * @property {string[][]} [options] The values and texts of a list.
 * @property {boolean} [required]
 */

/**
 * @typedef {object} Plan
 * @property {string} title
 * @property {unknown} [explanation]
 * @property {Field[]} [fields]
 * @property {(values: Record<string, string>) => unknown} [preview] Shows what the action would do.
 * @property {(values: Record<string, string>) => string} [command] Absent if no command does this.
 * @property {(values: Record<string, string>) => Promise<any>} run
 * @property {boolean} [danger]
 * @property {string} [owner] The name by which a project owns the object, or "" for any project.
 *   Without it, the action is for operators.
 * @property {Api.ProjectRole} [role] The role that it needs in that project, if not developer.
 */

/**
 * A modal dialog. The browser keeps the focus inside, and returns it when the dialog closes.
 * @param {{title: string, onClose: () => void, children: unknown}} props
 */
export function Dialog({ title, onClose, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${onClose}>
    <div class="stack"><h2>${title}</h2>${children}</div>
  </dialog>`;
}

/**
 * Sends a request that changes nothing, such as a dry run, once.
 * @param {string} method
 * @param {string} path
 */
export function useAnswer(method, path) {
  const [result, setResult] = useState(/** @type {{data?: any, error?: Error}} */ ({}));
  useLayoutEffect(() => {
    request(method, path).then(
      (data) => setResult({ data }),
      (error) => setResult({ error }),
    );
  }, []);
  return result;
}

/** Closes the dialog in which an event happened. @param {Event} event */
export const closeDialog = (event) => /** @type {Element} */ (event.target).closest("dialog")?.close();

/**
 * Returns the attributes that disable a button for a user who lacks the role.
 * @param {Pick<Plan, "owner" | "role">} plan
 */
export function restricted({ owner, role = "developer" }) {
  if (owner === undefined ? isOperator() : may(role, owner)) return {};
  return { disabled: true, title: `This needs the role ${owner === undefined ? "operator" : role}.` };
}

/**
 * Returns a button that opens the dialog of an action.
 * @param {string} label
 * @param {Plan} plan
 * @param {string} [variant] The class of the button.
 */
export const action = (label, plan, variant) => html`<${Action} label=${label} plan=${plan} variant=${variant} />`;

/** @param {{label: string, plan: Plan, variant?: string}} props */
function Action({ label, plan, variant = plan.danger ? "danger" : "" }) {
  // The dialog keeps the plan from when it was opened, so that it changes what the user has seen.
  const [opened, setOpened] = useState(/** @type {{label: string, plan: Plan} | null} */ (null));
  return html`<button class=${variant} data-action ...${restricted(plan)} onClick=${() => setOpened({ label, plan })}>
      ${label}
    </button>
    ${
      opened &&
      html`<${Dialog} title=${opened.plan.title}
      onClose=${() => setOpened(null)}><${Form} ...${opened} /><//>`
    }`;
}

/** @param {{label: string, plan: Plan}} props */
function Form({ label, plan }) {
  const { fields = [] } = plan;
  const [values, setValues] = useState(Object.fromEntries(fields.map((field) => [field.name, field.value ?? ""])));
  const [{ busy, problem }, setProgress] = useState({ busy: false, problem: "" });
  /** @param {string} name */
  const edit = (name) => (/** @type {{target: HTMLInputElement}} */ event) =>
    setValues((old) => ({ ...old, [name]: event.target.value }));
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    if (busy) return;
    setProgress({ busy: true, problem: "" });
    try {
      const answer = await plan.run(values);
      closeDialog(event);
      const local = answer?.durability === "local" ? ["No other node has confirmed the change yet."] : [];
      update({ outcome: [`Done: ${plan.title}`, ...(answer?.warnings ?? []), ...local] });
      refresh();
    } catch (error) {
      const problem = /** @type {Error} */ (error).message;
      // The user may have closed the dialog while the action was running.
      if (/** @type {Element} */ (event.target).isConnected) setProgress({ busy: false, problem });
      else update({ outcome: [`Failed: ${plan.title}`, problem] });
    }
  };
  return html`<form class="stack" onSubmit=${submit}>
    ${plan.explanation && html`<div class="muted">${plan.explanation}</div>`}
    ${fields.map((field) => html`<${Input} field=${field} value=${values[field.name]} onInput=${edit(field.name)} />`)}
    ${plan.preview?.(values)}
    ${plan.command && html`<small>This command does the same:</small><${Command} text=${plan.command(values)} />`}
    ${problem && html`<div class="notice bad" role="alert">${problem}</div>`}
    <div class="row end">
      <button type="button" onClick=${closeDialog}>Cancel</button>
      <button class="primary ${plan.danger ? "danger" : ""}" aria-disabled=${busy}>${busy ? "Working…" : label}</button>
    </div>
  </form>`;
}

/** @param {{field: Field, value: string, onInput: (event: {target: {value: string}}) => void}} props */
function Input({ field, value, onInput }) {
  const shared = { value, onInput, required: field.required, placeholder: field.hint, spellcheck: false };
  let control = html`<input autocomplete="off" ...${shared} />`;
  if (field.type === "number") control = html`<input type="number" min="0" ...${shared} />`;
  if (field.type === "lines") control = html`<textarea rows="3" ...${shared}></textarea>`;
  if (field.type === "file") {
    /** @param {{target: HTMLInputElement}} event */
    const read = async ({ target }) => {
      const file = target.files?.[0];
      target.setCustomValidity(file && file.size > FILE_BYTES_MAX ? "The file is larger than 2 MiB." : "");
      onInput({ target: { value: file && target.validity.valid ? await base64(file) : "" } });
    };
    control = html`<input type="file" required=${field.required} onChange=${read} />`;
  }
  if (field.options) {
    const options = field.options.map(([value, text]) => html`<option value=${value}>${text}</option>`);
    control = html`<select ...${shared}>${options}</select>`;
  }
  return html`<label class="stack">${field.label}${control}</label>`;
}

/** The largest file that the page reads. A request with it stays below the API's limit. */
export const FILE_BYTES_MAX = 2 << 20;

/** @param {Blob} blob */
export async function base64(blob) {
  const bytes = new Uint8Array(await blob.arrayBuffer());
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** Splits the value of a field into its lines that are not blank. @param {string} text */
export const lines = (text) => text.split("\n").filter((line) => line.trim());

/** Splits `KEY=VALUE`. @param {string} entry @returns {[string, string]} */
export function pair(entry) {
  const [key, ...value] = entry.split("=");
  return [key, value.join("=")];
}

/**
 * Compares two lists of `KEY=VALUE`. Returns the new or changed entries, and the removed keys.
 * @param {string[]} before
 * @param {string[]} after
 */
export function difference(before, after) {
  const kept = after.map((entry) => pair(entry)[0]);
  const removed = before.map((entry) => pair(entry)[0]).filter((key) => !kept.includes(key));
  return { added: after.filter((entry) => !before.includes(entry)), removed };
}

/**
 * Repeats a command-line option for each value.
 * @param {string} option
 * @param {string[]} values
 */
export const repeated = (option, values) =>
  values.flatMap((value) => (value.startsWith("-") ? [`${option}=${value}`] : [option, value]));
