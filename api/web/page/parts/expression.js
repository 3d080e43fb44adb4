// A field for a PromQL expression. It completes metrics, functions, labels and their values.

import { useQuery } from "../lib/api.js";
import { shortIds } from "../lib/format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { url } from "../lib/router.js";
import { PROMETHEUS } from "./promql.js";

const FUNCTIONS = `rate sum increase avg max min count histogram_quantile topk bottomk abs absent absent_over_time
  acos acosh asin asinh atan atanh avg_over_time ceil changes clamp clamp_max clamp_min cos cosh count_over_time
  count_values day_of_month day_of_week day_of_year days_in_month deg delta deriv exp floor group hour idelta irate
  label_join label_replace last_over_time ln log10 log2 max_over_time min_over_time minute month pi predict_linear
  present_over_time quantile quantile_over_time rad resets round scalar sgn sin sinh sort sort_desc sqrt stddev
  stddev_over_time stdvar stdvar_over_time sum_over_time tan tanh time timestamp vector year`.split(/\s+/);
const KEYWORDS = "by without on ignoring group_left group_right offset and or unless bool".split(" ");
const OPTIONS_MAX = 10;

/**
 * Returns the names that a path of Prometheus's API lists for the last hour.
 * @param {string | false} path
 * @param {string} [metric]
 * @returns {string[] | undefined}
 */
export function useNames(path, metric) {
  const lastHour = { key: "", text: () => `&start=${Math.floor(Date.now() / 1000) - 3600}` };
  const query = { "match[]": metric, limit: 5000 };
  return useQuery(path && url(`${PROMETHEUS}/${path}`, query), Infinity, lastHour).data?.data;
}

/**
 * Tells what may follow a text: `path` lists the candidates, and `word` is the part already typed.
 * @param {string} text
 * @returns {{kind: string, word: string, path: string, metric?: string} | null}
 */
function context(text) {
  const code = text.replace(/"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`/g, "0");
  const [, metric, matchers] = /([A-Za-z_][\w:]*)?\{([^{}]*)$/.exec(code) ?? [];
  const [, label, value] = /([A-Za-z_]\w*)\s*(?:=~?|![=~])\s*"(?:[^"]*\|)?([^"|]*)$/.exec(matchers ?? "") ?? [];
  if (label) return { kind: "value", word: value, path: `label/${label}/values`, metric };
  if (/["'`#]|\[[^\]]*$/.test(code)) return null;
  const [word] = /[\w:]*$/.exec(code) ?? [""];
  if (matchers !== undefined)
    return /(^|,)\s*\w*$/.test(matchers) ? { kind: "label", word, path: "labels", metric } : null;
  if (/\b(by|without|on|ignoring|group_left|group_right)\s*\([\w\s,]*$/.test(code))
    return { kind: "label", word, path: "labels" };
  return /^[A-Za-z_]/.test(word) ? { kind: "metric", word, path: "label/__name__/values" } : null;
}

/**
 * Returns the completions of a text, those that begin with the typed word first.
 * @param {string} text
 * @param {string[]} metrics
 */
function useOptions(text, metrics) {
  const { kind, word = "", path = "", metric } = context(text) ?? {};
  const listed = useNames(!!kind && kind !== "metric" && path, metric) ?? [];
  /** @param {string[]} names @param {string} kind */
  const options = (names, kind, end = "") => names.map((name) => ({ name, kind, insert: name + end }));
  const all =
    kind === "metric"
      ? [...options(FUNCTIONS, "function", "("), ...options(KEYWORDS, "keyword", " "), ...options(metrics, "metric")]
      : kind === "label"
        ? options(
            listed.filter((name) => name !== "__name__"),
            kind,
          )
        : listed.map((name) => ({ name, kind: "value", insert: JSON.stringify(name).slice(1) }));
  /** @param {{name: string}} option */
  const place = ({ name }) => name.toLowerCase().indexOf(word.toLowerCase());
  const fitting = kind ? all.filter((option) => place(option) >= 0 && option.insert !== word) : [];
  return { word, options: fitting.sort((a, b) => Math.sign(place(a)) - Math.sign(place(b))).slice(0, OPTIONS_MAX) };
}

/** @param {{value: string, metrics: string[], onSubmit: (text: string) => void}} props */
export function ExpressionForm({ value, metrics, onSubmit }) {
  const field = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  // `cursor` is 0 while the list is closed, and `selected` is -1 until an arrow key is pressed.
  const [{ text, cursor, selected }, setState] = useState({ text: value, cursor: 0, selected: -1 });
  useEffect(() => setState({ text: value, cursor: 0, selected: -1 }), [value]);
  const { word, options } = useOptions(text.slice(0, cursor), metrics);
  const caret = useRef(0);
  useLayoutEffect(() => {
    if (caret.current) field.current?.setSelectionRange(caret.current, caret.current);
    caret.current = 0;
  });
  const close = () => setState((old) => ({ ...old, cursor: 0, selected: -1 }));
  /** @param {{insert: string}} option */
  const accept = ({ insert }) => {
    const rest = text.slice(cursor);
    const before = text.slice(0, cursor - word.length) + insert;
    caret.current = before.length;
    // The closing quote or opening parenthesis may be there already.
    const repeats = /["(]$/.test(insert) && rest[0] === insert.at(-1);
    setState({ text: before + rest.slice(Number(repeats)), cursor: 0, selected: -1 });
  };
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    close();
    onSubmit(text.trim());
  };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    const { key, shiftKey } = event;
    const count = options.length;
    if (key === "Enter" && !shiftKey && !options[selected]) return submit(event);
    if (!count || shiftKey) return;
    if (key === "ArrowDown") setState({ text, cursor, selected: (selected + 1) % count });
    else if (key === "ArrowUp") setState({ text, cursor, selected: (selected > 0 ? selected : count) - 1 });
    else if (key === "Enter" || key === "Tab") accept(options[selected] ?? options[0]);
    else return void (/^(Escape|Arrow|Home|End)/.test(key) && close());
    event.preventDefault();
  };
  /** @param {{target: HTMLTextAreaElement}} event */
  const onInput = ({ target }) => setState({ text: target.value, cursor: target.selectionStart, selected: -1 });
  return html`<form class="expression" onSubmit=${submit}>
    <textarea ref=${field} rows="1" aria-label="PromQL expression" placeholder="A metric, or any PromQL expression"
      spellcheck=${false} autocapitalize="off" aria-autocomplete="list" aria-controls="completions"
      aria-activedescendant=${options[selected] && `completion-${selected}`} value=${text}
      onInput=${onInput} onKeyDown=${onKeyDown} onBlur=${close} onClick=${close}></textarea>
    <button class="primary">Show</button>
    <ul class="results card mono" id="completions" role="listbox" aria-label="Completions" hidden=${!options.length}
      onMouseDown=${(/** @type {Event} */ event) => event.preventDefault()}>
      ${options.map(
        (option, index) => html`<li id="completion-${index}" role="option" aria-selected=${index === selected}
          onClick=${() => accept(option)}><small>${option.kind}</small>${shortIds(option.name)}</li>`,
      )}
    </ul>
  </form>`;
}
