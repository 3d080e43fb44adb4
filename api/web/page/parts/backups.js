// The snapshots of volumes, and the actions that make, check and restore them.

import { request } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, bytes } from "../lib/format.js";
import { html, useEffect, useState, withCode } from "../lib/html.js";
import { changed } from "../lib/router.js";
import { action } from "./action.js";
import { Card, Empty, Notice, Pending, table, Time } from "./basics.js";

/** The page gives up if the job's node does not answer for this long, in ms. */
const SILENT_MAX = 60_000;

/**
 * Starts a job on a node and waits for its end. The node answers each poll after a pause.
 * @param {string} verb
 * @param {object} body
 * @returns {Promise<Required<Api.BackupJob>>}
 */
async function follow(verb, body) {
  let job = await request("POST", `/v1/volume-backups${verb}`, body);
  for (let answered = Date.now(); !job.ended; ) {
    try {
      job = await request("GET", `/v1/volume-backups/jobs/${job.node}/${job.id}`);
      answered = Date.now();
    } catch (error) {
      const { status, message } = /** @type {import("../lib/api.js").ApiError} */ (error);
      if ((status && status < 500) || Date.now() - answered > SILENT_MAX)
        throw new Error(`${message} The node may still finish the work.`);
      await new Promise((resume) => setTimeout(resume, 1000));
    }
  }
  return job;
}

/** Runs a job as an action, which fails if any part has failed. @type {typeof follow} */
async function perform(verb, body) {
  const job = await follow(verb, body);
  const messages = [...job.volumes.map((place) => `The data is in ${place}.`), ...job.notes, ...job.warnings];
  if (job.problems.length) throw new Error([...job.problems, ...messages].join("\n"));
  return { ...job, warnings: messages };
}

/** @param {string} volume @param {string} [node] */
const located = (volume, node) => (node ? `${node}:${volume}` : volume);

/** @param {string} volume @param {string} [node] */
export const backUp = (volume, node) =>
  action("Back up now", {
    title: `Back up the volume ${volume}`,
    owner: volume,
    explanation: "Its containers keep running. The snapshot also holds their other volumes.",
    command: () => shoal("backup", "create", located(volume, node)),
    run: () => perform("", { node, volumes: [volume] }),
  });

/** @param {string} target */
export const verify = (target) =>
  action("Verify", {
    title: `Verify the backups in ${target}`,
    explanation: "This reads all their data, which can take long.",
    command: () => shoal("backup", "verify", "--from", target),
    run: () => perform("/verify", { targets: [target] }),
  });

/** @param {string} volume @param {string | undefined} node @param {Required<Api.SnapshotView>} snapshot */
const restore = (volume, node, { id, time_ms }) =>
  action("Restore", {
    title: `Restore ${located(volume, node)} as it was ${ago(time_ms)}`,
    owner: volume,
    explanation: `To bring the service's data back, enter ${volume}. No running container may use that volume.`,
    fields: [
      { name: "name", label: "Volume to restore into", value: `${volume}-restored`, required: true },
      {
        name: "replace",
        label: "If that volume has data",
        options: [
          ["", "Change nothing"],
          ["1", "Replace its data for good"],
        ],
      },
    ],
    command: ({ name, replace }) =>
      shoal("backup", "restore", "--snapshot", id.slice(0, 8), name === volume ? [] : ["--as", name], replace ? ["--replace"] : [], located(volume, node)),
    run: ({ name, replace }) =>
      perform("/restore", { volume, node, snapshot: id, name: name === volume ? undefined : name, replace: !!replace }),
  });

/** Lists the snapshots once, because that opens every repository. @param {{name: string}} props */
export function Snapshots({ name }) {
  const [volume, node] = name.split(":").reverse();
  const [{ job, error }, setResult] = useState(/** @type {{job?: Required<Api.BackupJob>, error?: Error}} */ ({}));
  const load = () => {
    setResult({});
    follow("/list", { volume }).then(
      (job) => setResult({ job }),
      (error) => setResult({ error }),
    );
  };
  useEffect(load, []);
  const rows = /** @type {Required<Api.SnapshotView>[]} */ (job?.snapshots.toReversed() ?? []);
  const faults = job ? [...job.problems, ...job.warnings] : [];
  const tools = html`<div class="row">
    ${backUp(volume, node)}<button onClick=${load}>Refresh</button><a href=${changed({ snapshots: "" })}>Close</a>
  </div>`;
  return html`<${Card} title=${`Snapshots of ${name}`} tools=${tools}>
    ${!job && html`<${Pending} error=${error} />`}
    ${faults.length > 0 && html`<${Notice} tone="warn">${faults.map((text) => html`<p>${withCode(text)}</p>`)}<//>`}
    ${job && !rows.length && !faults.length && html`<${Empty}>The volume has no snapshot.<//>`}
    ${
      rows.length > 0 &&
      html`<div class="resources">${table("Snapshots", rows, ({ repository, id }) => `${repository} ${id}`, [
        ["Made", ({ time_ms }) => html`${ago(time_ms)}<small><${Time} ms=${time_ms} /></small>`],
        ["Snapshot", ({ id }) => id.slice(0, 8), "mono optional"],
        ["Taken on", ({ host }) => host, "optional"],
        ["Stored in", ({ repository }) => repository, "long"],
        ["Size", (snapshot) => bytes(snapshot.bytes), "number"],
        ["", (snapshot) => html`<div class="row">${restore(volume, node, snapshot)}</div>`, "buttons"],
      ])}</div>`
    }
  <//>`;
}
