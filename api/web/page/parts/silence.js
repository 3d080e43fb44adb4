// The action that creates a silence.

import { request } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { action, lines } from "./action.js";

const HOURS = [1, 2, 8, 24, 168];

/**
 * Returns a button whose dialog proposes to silence the alerts with these labels.
 * @param {Record<string, string>} labels
 * @param {string} variant
 */
export const silence = (labels, variant) =>
  action(
    "Silence",
    {
      title: `Silence ${labels.alertname ?? "alerts"}`,
      explanation: "Alerts that meet all conditions cause no messages. Remove a condition to cover more alerts.",
      fields: [
        {
          name: "matchers",
          label: "Conditions, one a line",
          type: "lines",
          value: Object.entries(labels).map(matcher).join("\n"),
          hint: "service=web",
          required: true,
        },
        {
          name: "hours",
          label: "Duration",
          value: "2",
          options: HOURS.map((hours) => [`${hours}`, hours > 24 ? `${hours / 24} days` : `${hours} h`]),
        },
        { name: "comment", label: "Reason", required: true },
      ],
      command: ({ matchers, hours, comment }) =>
        shoal("alert", "silence", "create", "--for", `${hours}h`, `--comment=${comment || "REASON"}`, lines(matchers)),
      run: ({ matchers, hours, comment }) =>
        request("POST", "/v1/alert-silences", {
          matchers: lines(matchers),
          duration_ms: Number(hours) * 3_600_000,
          comment,
        }),
    },
    variant,
  );

/** @param {[string, string]} label */
function matcher([name, value]) {
  const quoted = `"${value.replace(/["\\]/g, "\\$&").replaceAll("\n", "\\n")}"`;
  return `${name}=${/^[\w./:-]+$/.test(value) ? value : quoted}`;
}
