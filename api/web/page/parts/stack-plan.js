// The plan of a change to a stack, and the actions that show their plan before they run.

import { request, withoutQueries } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { html, useState } from "../lib/html.js";
import { go, url } from "../lib/router.js";
import { action, closeDialog, Dialog, restricted, useAnswer } from "./action.js";
import { Notice, Pending } from "./basics.js";
import { EffectList } from "./effects.js";
import { badge } from "./status.js";

/** @type {Record<Api.StackAction, import("./basics.js").Tone>} */
const TONES = { create: "good", update: "warn", unchanged: "idle", remove: "bad" };

/** @param {string} name */
const path = (name) => `/v1/stacks/${encodeURIComponent(name)}`;

/** Shows the lines of `shoal stack plan`. @param {{change: Api.StackChange}} props */
export const Steps = ({ change: { steps, warnings, effects = [] } }) =>
  html`<ul class="steps" aria-label="Plan">
      ${steps.map(({ action, kind, is_network, name, after = {}, changes = [] }) => {
        const waits = Object.entries(after).map(([other, { condition }]) => `${other} ${condition}`);
        return html`<li>
          <span>${badge([TONES[action], action])}</span>
          <span>
            <span class="muted">${kind ?? (is_network ? "network" : "")}</span> ${name}
            ${waits.length > 0 && html` <small>after ${waits.join(", ")}</small>`}
            ${changes.map((field) => html`<code class="field">${field}</code>`)}
          </span>
        </li>`;
      })}
    </ul>
    <${EffectList} effects=${effects.filter(({ kind }) => kind !== "detail")} />
    ${warnings.length > 0 && html`<${Notice} tone="warn">${warnings.map((text) => html`<p>${text}</p>`)}<//>`}`;

/** Shows the steps of a dry run. @param {{method: string, address: string}} props */
function DryRun({ method, address }) {
  const { data, error } = useAnswer(method, address);
  if (!data) return html`<${Pending} error=${error} />`;
  return data.steps.length ? html`<${Steps} change=${data} />` : html`<p>No service differs.</p>`;
}

/** @param {string} method @param {string} address */
const dryRun = (method, address) => html`<${DryRun} key=${address} method=${method} address=${address} />`;

/** A button that compares a release with the one before it. @param {{name: string, release: number}} props */
export function Changes({ name, release }) {
  const [isOpen, setOpen] = useState(false);
  return html`<button ...${restricted({ owner: name })} onClick=${() => setOpen(true)}>Changes</button>
    ${
      isOpen &&
      html`<${Dialog} title=${`Changes of release ${release}`} onClose=${() => setOpen(false)}>
        ${dryRun("GET", url(`${path(name)}/changes`, { release }))}
        <div class="row end"><button onClick=${closeDialog}>Close</button></div>
      <//>`
    }`;
}

/** @param {string} name @param {number} to The number of a release. */
export const rollBack = (name, to) =>
  action("Roll back", {
    title: `Roll ${name} back to release ${to}`,
    owner: name,
    explanation: "Jobs are neither undone nor run again.",
    fields: [
      {
        name: "prune",
        label: "Services and networks that the release lacks",
        options: [
          ["", "Keep them"],
          ["1", "Remove them"],
        ],
      },
    ],
    preview: ({ prune }) => dryRun("POST", url(`${path(name)}/rollback`, { to, prune, dry_run: true })),
    command: ({ prune }) => shoal("stack", "rollback", "--to", `${to}`, prune ? ["--prune"] : [], name),
    run: ({ prune }) => request("POST", url(`${path(name)}/rollback`, { to, prune })),
  });

/** @param {string} name */
export const removeStack = (name) =>
  action("Remove", {
    title: `Remove the stack ${name}`,
    owner: name,
    explanation: "Its volumes stay.",
    danger: true,
    preview: () => dryRun("DELETE", url(path(name), { dry_run: true })),
    command: () => shoal("stack", "rm", name),
    run: () =>
      withoutQueries(async () => {
        const answer = await request("DELETE", path(name));
        go("/stacks");
        return answer;
      }),
  });
