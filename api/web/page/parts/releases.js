// The releases of stacks: the latest one of each stack, or the history of one stack.

import { useQuery } from "../lib/api.js";
import { ago } from "../lib/format.js";
import { html } from "../lib/html.js";
import { serviceUrl } from "../lib/router.js";
import { Card, table } from "./basics.js";
import { badge } from "./status.js";

/** @type {Record<Api.ReleaseState, import("./basics.js").Tone>} */
const TONES = { running: "warn", succeeded: "good", failed: "bad", replaced: "idle" };

/** @param {Api.StackRelease} release */
const state = (release) => html`${badge([TONES[release.state], release.state])}<small>${release.message}</small>`;

/** @param {Api.StackRelease} release */
const changes = (release) => (release.restores ? `rollback to ${release.restores}` : release.changes);

/** @returns {Api.StackView[]} */
const useStacks = () => useQuery("/v1/stacks", 2000).data ?? [];

/** Shows the latest release of each stack. */
export function LatestReleases() {
  const rows = useStacks().flatMap(({ name, releases }) => releases.slice(-1).map((release) => ({ name, release })));
  if (!rows.length) return null;
  return html`<${Card} title="Stacks">
    ${table("Stacks", rows, (row) => row.name, [
      ["Stack", (row) => row.name],
      ["Release", (row) => row.release.number, "number"],
      ["State", (row) => state(row.release)],
      ["Changes", (row) => changes(row.release), "long optional muted"],
      ["Created", (row) => ago(row.release.created_ms), "number optional"],
    ])}
  <//>`;
}

/** Shows the releases of a stack, and the progress of the latest one. @param {{stack: string}} props */
export function Releases({ stack }) {
  const view = useStacks().find(({ name }) => name === stack);
  if (!view) return null;
  const progress = Object.entries(view.progress);
  return html`<${Card} title=${`Releases of stack ${stack}`}>
    ${table("Releases", [...view.releases].reverse(), (release) => release.id, [
      ["Release", (release) => release.number],
      ["State", state],
      ["Changes", changes, "long optional muted"],
      ["Created", (release) => ago(release.created_ms), "number optional"],
    ])}
    ${
      !!progress.length &&
      table("Services of the latest release", progress, ([name]) => name, [
        ["Service", ([name]) => html`<a href=${serviceUrl(name)}>${name}</a>`],
        ["Progress", ([, line]) => line, "long"],
      ])
    }
  <//>`;
}
