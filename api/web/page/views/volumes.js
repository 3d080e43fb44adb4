// The volumes of all hosts, and the data of services that lies on nodes that do not answer.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, bytes, matches, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { changed, param } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Snapshots } from "../parts/backups.js";
import { Card, Heading, Notice, table } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { Filter, Select } from "../parts/fields.js";
import { actionColumn, listing, serviceLink, useConditions } from "../parts/resource.js";
import { badge, nodeStatus } from "../parts/status.js";

/**
 * A row of the table `volume-home`. Nodes are given by id.
 * @typedef {{volume: string, slot: number, node: string, moving_to?: string, left?: string[]}} Home
 */

/** Pause between two lists, in ms. Each list makes every node measure its volumes. */
const PAUSE = 30_000;
/** Matches the kinds of the conditions about backups. */
const ABOUT_BACKUPS = /^(backup|recovery-key)-/;

/** @param {{mesh: boolean}} props */
export default function Volumes({ mesh }) {
  /** @type {{data?: Api.VolumesView, error?: Error}} */
  const { data, error } = useQuery("/v1/volumes", PAUSE);
  /** @type {{body?: Home}[]} */
  const records = useQuery(mesh && "/v1/rows/volume-home", 5000).data ?? [];
  const homes = records.flatMap(({ body }) => body ?? []);
  const conditions = useConditions();
  const rows = data?.volumes.filter(
    ({ name, service, node_name }) => matches(param("q"), name, service) && [node_name, ""].includes(param("node")),
  );
  const silent = Object.entries(data?.silent ?? {}).map(([node, why]) => html`<p>${node} did not answer: ${why}</p>`);
  const list = { rows, error, empty: "There are no volumes.", command: "shoal volume create data" };
  return html`<${Heading} title="Volumes">
      <${Filter} label="Filter volumes" />
      ${mesh && html`<${Select} label="All nodes" name="node" values=${data?.volumes.map((view) => view.node_name) ?? []} />`}
    <//>
    <${Conditions} conditions=${conditions.filter(({ kind, subject }) => ["volume", "loss"].includes(subject.type) || ABOUT_BACKUPS.test(kind))} />
    ${silent.length > 0 && html`<${Notice} tone="warn">${silent}<//>`}
    ${mesh && param("snapshots") && html`<${Snapshots} key=${param("snapshots")} name=${param("snapshots")} />`}
    <div class="card">${listing(list, (rows) => volumeTable(rows, homes, conditions, mesh))}</div>
    ${mesh && html`<${Unreachable} homes=${homes} standbys=${data?.standbys ?? []} />`}`;
}

/**
 * @param {Api.VolumeView[]} views
 * @param {Home[]} homes
 * @param {Api.Condition[]} conditions
 * @param {boolean} mesh
 */
const volumeTable = (views, homes, conditions, mesh) =>
  table("Volumes", views, ({ node, name }) => `${node} ${name}`, [
    ["Name", ({ name }) => (/^[0-9a-f]{64}$/.test(name) ? html`<span title=${name}>${name.slice(0, 12)}</span><small>anonymous</small>` : name)],
    ["State", (view) => html`${badge(volumeStatus(view, homes))}<small>${view.loss ? `may be the only copy, see ${view.loss}` : view.copy_of ? `copy from ${view.copy_of}` : view.unneeded}</small>`],
    mesh && ["Node", (view) => view.node_name],
    ["Used by", (view) => user(view, mesh)],
    ["Size", ({ bytes: size = 0, whole }) => `${whole ? "" : "over "}${bytes(size)}`, "number"],
    ["Last used", ({ running, used_ms }) => (running ? "now" : used_ms ? ago(used_ms) : "never"), "number optional"],
    views.some((view) => view.backups) && ["Last backup", ({ backups }) => (backups ? lastBackup(backups) : "–")],
    views.some((view) => view.standby) && ["Standby", ({ standby }) => standbyCopy(standby, conditions)],
    actionColumn(
      (view) => [
        mesh && html`<a class="button" href=${changed({ snapshots: `${view.node_name}:${view.name}` })} onClick=${() => scrollTo(0, 0)}>Snapshots</a>`,
        !view.containers && !view.loss && !view.copy_of && remove(view, mesh),
      ],
      "",
    ),
  ]);

/**
 * @param {Api.VolumeView} view
 * @param {Home[]} homes
 * @returns {import("../parts/status.js").Status}
 */
function volumeStatus({ name, node, running, unneeded, slots, containers, service, loss, superseded_by }, homes) {
  if (homes.some((home) => home.moving_to && home.volume === name && home.node === node)) return ["warn", "moving"];
  if (loss) return ["warn", "lost writes"];
  if (running) return ["good", "in use"];
  if (superseded_by) return ["idle", "superseded"];
  if (unneeded) return ["warn", "not needed"];
  return ["idle", slots?.length || containers || service ? "idle" : "unused"];
}

/** @param {Api.VolumeView} view @param {boolean} mesh */
function user({ service, slots = [], containers, unneeded }, mesh) {
  if (!service) return containers ? plural(containers, "container") : "–";
  return html`${mesh && !unneeded ? serviceLink(service) : service}
  ${slots.length > 0 && html`<small>home of replica ${slots.map((slot) => slot + 1).join(", ")}</small>`}`;
}

/** Shows the oldest of the last backups to each target. @param {Api.BackupStatus[]} backups */
function lastBackup(backups) {
  const oldest = Math.min(...backups.map(({ last_ms }) => last_ms ?? 0));
  const problem = backups.some(({ error }) => error) ? "failing" : backups.some(({ is_overdue }) => is_overdue) && "overdue";
  const targets = new Set(backups.map(({ target }) => target));
  return html`${oldest ? ago(oldest) : "pending"} ${problem && badge(["warn", problem])}<small>to ${[...targets].join(", ")}</small>`;
}

/**
 * @param {Api.VolumeStandby | null | undefined} standby
 * @param {Api.Condition[]} conditions
 */
function standbyCopy(standby, conditions = []) {
  if (!standby) return "–";
  const own = conditions.filter(({ subject }) => subject.type === "volume" && subject.name === standby.volume);
  const isLate = own.some(({ kind }) => kind === "standby-late" || kind === "standby-failing");
  return html`${ago(standby.as_of_ms)} ${isLate && badge(["warn", "late"])}<small>on ${standby.node}</small>`;
}

/** Shows the volumes whose home node cannot list them. @param {{homes: Home[], standbys: Api.VolumeStandby[]}} props */
function Unreachable({ homes, standbys }) {
  /** @type {Api.NodeView[]} */
  const nodes = useQuery(homes.length > 0 && "/v1/nodes", 5000).data ?? [];
  const gone = nodes.filter(({ liveness }) => liveness === "down" || liveness === "left");
  const rows = gone.flatMap((node) =>
    homes.filter((home) => home.node === node.id && !home.left?.includes(node.id)).map((home) => ({ home, node })),
  );
  if (!rows.length) return null;
  return html`<${Card} title="Data on nodes that are gone">
    ${table("Data on nodes that are gone", rows, ({ home }) => `${home.volume} ${home.slot}`, [
      ["Volume", ({ home }) => home.volume],
      ["Replica", ({ home }) => home.slot + 1, "number"],
      ["Home", ({ node }) => html`${node.name} ${badge(nodeStatus(node))}`],
      standbys.length > 0 && [
        "Standby",
        ({ home, node }) => standbyCopy(standbys.find((copy) => copy.volume === home.volume && copy.home === node.name)),
      ],
    ])}
  <//>`;
}

/** @param {Api.VolumeView} view @param {boolean} mesh */
const remove = ({ name, node, node_name, service, unneeded }, mesh) =>
  action("Remove", {
    title: `Remove the volume ${name} from ${node_name}`,
    owner: name,
    explanation: `Its data cannot be restored.${service && !unneeded ? ` The service ${service} may still need it.` : ""}`,
    danger: true,
    command: () => shoal("volume", "rm", mesh ? `${node_name}:${name}` : name),
    run: () => request("DELETE", `/v1/volumes/${encodeURIComponent(node)}/${encodeURIComponent(name)}`),
  });
