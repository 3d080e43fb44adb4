// The conditions and alerts of the overview, which loads this module once there is one.

import { html } from "../lib/html.js";
import { conditionProblem, Problems } from "../parts/conditions.js";
import { alertProblem } from "./firing.js";

/** The kinds of conditions that built-in alerts repeat, besides the kind with the alert's name. */
const REPEATED = new Map([
  ["CertificateExpiresSoon", /^certificate-/],
  ["ContainerOutOfMemory", /^out-of-memory/],
  ["DiskFullSoon", /^disk-(full|low)/],
  ["NodeDown", /^node-stopped/],
  ["RouteErrorRate", /^route-/],
]);

/** @param {{conditions: Api.Condition[], alerts: Api.AlertView[], groupOf: import("./overview.js").GroupOf}} props */
export default function AllProblems({ conditions, alerts, groupOf }) {
  const news = alerts.filter((alert) => !conditions.some((condition) => repeats(alert, condition)));
  const all = [
    ...conditions.map((condition) => ({ ...conditionProblem(condition), group: groupOf(condition.subject) })),
    ...news.map((alert) => {
      const { project, service, route } = alert.labels;
      return { ...alertProblem(alert), group: groupOf({ type: "service", name: project ?? service ?? route ?? "" }) };
    }),
  ];
  const problems = ["bad", "warn", "idle"].flatMap((tone) => all.filter(({ status }) => status[0] === tone));
  return html`<${Problems} problems=${problems} />`;
}

/**
 * Compares no texts, because those of an alert are older, and a project's members get others.
 * @param {Api.AlertView} alert
 * @param {Api.Condition} condition
 */
function repeats({ labels }, { kind, subject, affects = [] }) {
  const { alertname = "" } = labels;
  if (alertname === "PartitionSuspected") return kind === "node-down";
  if (alertname === "ServiceDegraded") return affects.includes(labels.service);
  const isOfKind = alertname.toLowerCase() === kind.replaceAll("-", "") || REPEATED.get(alertname)?.test(kind);
  const name = labels[subject.type === "path" ? "node" : subject.type];
  return isOfKind && (subject.type === "mesh" || name === subject.name);
}
