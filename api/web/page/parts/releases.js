// The releases of a stack.

import { useQuery } from "../lib/api.js";
import { ago, shortImage } from "../lib/format.js";
import { html } from "../lib/html.js";
import { Card, table } from "./basics.js";
import { actionColumn, serviceLink, stackUrl } from "./resource.js";
import { Changes, rollBack } from "./stack-plan.js";
import { badge } from "./status.js";

/** @type {Record<Api.ReleaseState, import("./basics.js").Tone>} */
const TONES = { running: "warn", succeeded: "good", failed: "bad", replaced: "idle" };

/** @param {Api.StackRelease} release */
export const releaseBadge = (release) => badge([TONES[release.state], release.state]);

/** @param {Api.StackRelease} release */
export const releaseChanges = (release) => (release.restores ? `rollback to ${release.restores}` : release.changes);

/** Shows the releases of a stack beside one of its services. @param {{stack: string}} props */
export function Releases({ stack }) {
  /** @type {Api.StackView[]} */
  const stacks = useQuery("/v1/stacks", 2000).data ?? [];
  const view = stacks.find(({ name }) => name === stack);
  if (!view) return null;
  return html`<${Card} title=${`Releases of stack ${stack}`} tools=${html`<a href=${stackUrl(stack)}>Open the stack</a>`}>
    ${releaseTable(view, false)}${progressTable(view)}
  <//>`;
}

/**
 * @param {Api.StackView} view
 * @param {boolean} canRollBack Adds a button to each earlier release.
 */
export const releaseTable = ({ name, releases }, canRollBack) =>
  table("Releases", [...releases].reverse(), (release) => release.id, [
    ["Release", (release) => release.number],
    ["State", (release) => html`${releaseBadge(release)}<small>${release.message}</small>`],
    [
      "Changes",
      (release) => html`${releaseChanges(release)}<small>${release.images?.map(shortImage).join(", ")}</small>`,
      "long optional muted",
    ],
    ["Created", ({ created_ms, author, commit }) => html`${ago(created_ms)}<small>${[author, commit].filter(Boolean).join(", ")}</small>`],
    canRollBack &&
      actionColumn(
        (release) => [
          // The release before the oldest one that is kept is gone.
          (release !== releases[0] || release.number === 1) && html`<${Changes} name=${name} release=${release.number} />`,
          release !== releases.at(-1) && rollBack(name, release.number),
        ],
        name,
      ),
  ]);

/**
 * Returns a line for each service of the latest release, until that has succeeded.
 * @param {Api.StackView} view
 */
export function progressTable(view) {
  const progress = Object.entries(view.progress);
  if (!progress.length) return null;
  return table("Services of the latest release", progress, ([name]) => name, [
    ["Service", ([name]) => serviceLink(name)],
    ["Progress", ([, line]) => line, "long"],
  ]);
}
