// The actions that save a PromQL expression or a log search as an alerting rule.

import { request } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { action, repeated } from "./action.js";

/** @type {import("./action.js").Field} */
const NAME = { name: "name", label: "Name", hint: "TooManyErrors", required: true };
/** @type {import("./action.js").Field[]} */
const DETAILS = [
  { name: "summary", label: "Message", hint: "What is wrong" },
  {
    name: "severity",
    label: "Severity",
    value: "warning",
    options: ["warning", "critical"].map((name) => [name, name]),
  },
];

/**
 * @param {string} explanation
 * @param {import("./action.js").Field[]} fields Each is a field of the rule and an option too.
 */
const saveAsAlert = (explanation, fields) =>
  action("Save as alert", {
    title: "Save as alert",
    explanation,
    fields: [NAME, ...fields, ...DETAILS],
    command: ({ name, severity, summary, ...rule }) =>
      shoal(
        ["alert", "rules", "create", name || "NAME"],
        Object.entries(rule).flatMap(([option, value]) => repeated(`--${option}`, value ? [value] : [])),
        ["--label", `severity=${severity}`],
        summary ? ["--annotation", `summary=${summary}`] : [],
      ),
    run: ({ severity, summary, above, ...rule }) =>
      request("POST", "/v1/alert-rules", {
        ...Object.fromEntries(Object.entries(rule).filter(([, value]) => value)),
        above: above ? Number(above) : undefined,
        labels: { severity },
        annotations: summary ? { summary } : {},
      }),
  });

/** @param {string} expression */
export const expressionAlert = (expression) =>
  saveAsAlert("Each series of the result is an alert, so the expression usually ends in a comparison such as > 0.9.", [
    { name: "expr", label: "Expression", type: "lines", value: expression, required: true },
    { name: "for", label: "Fires after", value: "2m", hint: "At once" },
  ]);

/** @param {string} query */
export const searchAlert = (query) =>
  saveAsAlert("The alert fires while the search finds too many recent lines.", [
    { name: "search", label: "Search", type: "lines", value: query, required: true },
    { name: "above", label: "Fires above this number of lines", type: "number", value: "0", required: true },
    { name: "within", label: "Within", value: "5m", required: true },
  ]);
