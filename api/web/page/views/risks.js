// The part of `shoal status` that follows the problems: the risks, and the cost of each failure.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { duration, plural } from "../lib/format.js";
import { html, withCode } from "../lib/html.js";
import { action } from "../parts/action.js";
import { Card, Pending, table } from "../parts/basics.js";
import { Problems } from "../parts/conditions.js";
import { remedy } from "../parts/remedies.js";
import { several } from "../parts/resource.js";

/** Pause between two reports, in ms. Each makes the scheduler plan for the loss of every host. */
const PAUSE = 30_000;

/** @param {{groupOf: import("./overview.js").GroupOf}} props */
export default function Risks({ groupOf }) {
  /** @type {{data?: Api.RiskReport, error?: Error}} */
  const { data, error } = useQuery("/v1/risks", PAUSE);
  if (!data) return html`<${Card} title="Risks"><${Pending} error=${error} /><//>`;
  const open = data.risks.filter((risk) => !risk.accepted);
  const accepted = data.risks.filter((risk) => risk.accepted);
  const costly = data.failures.filter(({ impacts, volumes }) => impacts.length + volumes.length > 0);
  /** @param {Api.Risk[]} risks */
  const list = (risks) =>
    html`<${Problems} isOpen=${false} problems=${risks.map((risk) => ({ ...entry(risk), group: groupOf(risk.subject) }))} />`;
  return html`<${Card} title=${open.length ? plural(open.length, "risk") : "No risks"} tools=${html`<code class="muted">shoal status</code>`}>
    <div class="stack padded risks">
      ${list(open)}
      ${accepted.length > 0 && html`<details><summary>${plural(accepted.length, "accepted risk")}</summary>${list(accepted)}</details>`}
      ${
        costly.length
          ? html`<details><summary>What the loss of a host or a site would cost</summary>${costs(costly)}</details>`
          : html`<p class="muted">The loss of one running host or site would interrupt no service and lose no data.</p>`
      }
    </div>
  <//>`;
}

/** @param {Api.Risk} risk @returns {import("../parts/conditions.js").Problem} */
function entry(risk) {
  const { kind, subject, cause, accepted } = risk;
  const id = `${kind}/${subject.name}`;
  const path = `/v1/risks/${kind}/${encodeURIComponent(subject.name)}`;
  const owner = subject.type === "service" ? subject.name : undefined;
  const button = accepted
    ? action("Reopen", {
        ...{ title: `Count ${id} as a risk again`, owner },
        command: () => shoal("status", "reopen", id),
        run: () => request("DELETE", path),
      })
    : action("Accept", {
        ...{ title: `Live with the risk ${id}`, owner },
        fields: [{ name: "reason", label: "Reason, which everybody who sees the risk can read", required: true }],
        command: ({ reason }) => shoal("status", "accept", "--reason", reason || "TEXT", id),
        run: (values) => request("PUT", path, values),
      });
  return {
    key: id,
    status: [accepted ? "idle" : "warn", kind.replaceAll("-", " ")],
    title: html`<b>${subject.name}</b>: ${withCode(cause)}`,
    body: html`${accepted && html`<p>Accepted: ${accepted}</p>`}<div class="row spread">${remedy(risk.remedy)}${button}</div>`,
  };
}

/** @param {Api.FailureCost[]} failures */
function costs(failures) {
  /** @param {Api.FailureCost} cost */
  const title = ({ is_site, name }) => `${is_site ? "site" : "host"} ${name}`;
  /** @param {Api.Impact} impact */
  const outage = ({ kind, subject, replicas, cause }) =>
    html`<span title=${cause}>${subject.name} ${kind}${kind === "reduced" && ` to ${replicas}`}</span>`;
  /** @param {Api.LostVolume} volume */
  const loss = ({ name, copy_ms }) => `${copy_ms ? duration(Date.now() - copy_ms) : "all"} of ${name}`;
  return html`<div class="resources">${table("Cost of a failure", failures, title, [
    ["Loss of", title],
    ["Outage", ({ impacts }) => several(impacts.map(outage))],
    ["Lost data", ({ volumes }) => several([...new Set(volumes.map(loss))])],
  ])}</div>`;
}
