// The images of all nodes, and the mirrors that the mesh keeps in sync.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, bytes, bytesPerSecond, duration, matches, plural, shortImage } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param, url } from "../lib/router.js";
import { action, lines, repeated } from "../parts/action.js";
import { Card, Empty, Heading, Pending, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { PromqlGraph } from "../parts/promql.js";
import { currentRange, RangePicker } from "../parts/range.js";
import { badge } from "../parts/status.js";

/** @param {{mesh: boolean}} props */
export default function Images({ mesh }) {
  /** @type {{data?: Api.ImagesView, error?: Error}} */
  const { data, error } = useQuery("/v1/images", 10_000);
  const shown = data?.images.filter(({ id, digest, tags, repositories }) =>
    matches(param("q"), id, digest, ...tags, ...repositories),
  );
  return html`<${Heading} title="Images"><${Filter} label="Filter images" /><//>
    <div class="card">
      ${!shown && html`<${Pending} error=${error} />`}
      ${
        shown?.length === 0 &&
        html`<${Empty}
        command="shoal pull nginx">${param("q") ? "No image matches the filter." : "There are no images."}<//>`
      }
      ${
        !!shown?.length &&
        table("Images", shown, (image) => image.id + image.digest, [
          [
            "Name",
            (image) =>
              html`${names(image).map(
                (name) => html`<div>${name}</div>`,
              )}<small class="mono">${image.digest.slice(0, 19)}</small>`,
            "long",
          ],
          ["Size", (image) => bytes(image.size_bytes), "number optional"],
          ["Built", ({ created_ms }) => (created_ms ? ago(created_ms) : "–"), "number optional"],
          [
            "Nodes",
            (image) =>
              image.nodes.map(
                ({ node, running }) => html`<span class="tag">${node}${running > 0 && `: ${running} running`}</span>`,
              ),
            "long",
          ],
          ["", (image) => html`<div class="row">${deleteAction(image)}</div>`],
        ])
      }
    </div>
    ${mesh && html`<${Mirrors} />`}`;
}

/** @param {Api.ImageView} image */
const names = ({ tags, repositories }) =>
  (tags.length ? tags : repositories.length ? repositories : ["no name"]).map(shortImage);

/** @param {Api.ImageView} image */
function deleteAction(image) {
  const references = image.tags.length ? image.tags : [image.id];
  const nodes = image.nodes.map(({ node }) => [node, node]);
  return action("Delete", {
    title: `Delete ${names(image)[0]}`,
    explanation: "A node keeps an image that its containers use. The command acts on the host on which it runs.",
    danger: true,
    fields: [
      { name: "image", label: "Name", value: references[0], options: references.map((name) => [name, name]) },
      { name: "node", label: "Node", options: [["", nodes.length > 1 ? "All nodes with this image" : nodes[0]?.[0]], ...(nodes.length > 1 ? nodes : [])] },
    ],
    command: ({ image }) => shoal("rmi", image),
    run: (values) => deleteImage(image, values.image, values.node),
  });
}

/**
 * Deletes a name only where it names this image. On other nodes, it can name another image.
 * @param {Api.ImageView} image
 * @param {string} name
 * @param {string} only The name of one node, or "".
 */
async function deleteImage(image, name, only) {
  const copies = image.nodes.filter(({ node, tags }) => (!only || node === only) && [image.id, ...tags].includes(name));
  if (!copies.length) throw new Error(`This image does not have the name ${name} on ${only}.`);
  const results = await Promise.allSettled(
    copies.map(({ node }) => request("DELETE", url("/v1/images", { image: name, node }))),
  );
  const warnings = results.flatMap((result) =>
    result.status === "fulfilled" ? result.value.warnings : [result.reason.message],
  );
  if (results.every(({ status }) => status === "rejected")) throw new Error(warnings.join("; "));
  return { warnings };
}

/** Returns the bytes, the rate and the remaining time of a transfer. @param {Api.MirrorState | null} [state] */
function progress(state) {
  if (!state?.progress?.left) return "";
  const { moved, left, rate } = state.progress;
  const pace = rate ? `, ${bytesPerSecond(rate)}, ${duration((1000 * left) / rate)} left` : ", no bytes move now";
  return `${bytes(moved)} of ${bytes(moved + left)}${pace}`;
}

function Mirrors() {
  /** @type {{data?: Api.MirrorView[], error?: Error}} */
  const { data, error } = useQuery("/v1/mirrors", 5000);
  const example = "shoal image mirror create base docker.io/library/alpine registry.example/alpine";
  return html`<${Card} title="Mirrors" tools=${addMirror()}>
    ${!data && html`<${Pending} error=${error} />`}
    ${data?.length === 0 && html`<${Empty} command=${example}>A mirror keeps a copy of a repository up to date.<//>`}
    ${
      !!data?.length &&
      table("Mirrors", data, (mirror) => mirror.policy.name, [
        ["Name", (mirror) => mirror.policy.name],
        [
          "State",
          ({ state }) =>
            html`${badge(mirrorStatus(state))}<small>${progress(state) || state?.error || state?.report?.reasons?.[0]}</small>`,
          "long",
        ],
        [
          "From and to",
          ({ policy }) =>
            html`${policy.from} ${policy.two_way ? "↔" : "→"} ${policy.to}${policy.delete && html`<small>with deletions</small>`}`,
          "long optional",
        ],
        [
          "Saved by deltas",
          ({ state }) =>
            html`${bytes(state?.saved_total ?? 0)}<small>${progress(state) ? "" : state?.report?.whole}</small>`,
          "long optional",
        ],
        [
          "Last run",
          ({ state, node_name }) =>
            state?.ended_ms
              ? html`${ago(state.ended_ms)}<small>${plural(state.report?.tags ?? 0, "tag")}, on ${node_name}</small>`
              : "–",
          "number optional",
        ],
        ["", ({ policy: { name } }) => html`<div class="row">${removeMirror(name)}</div>`],
      ])
    }
  <//>
  ${!!data?.length && html`<${MirrorDelay} />`}`;
}

function MirrorDelay() {
  const range = currentRange();
  return html`<div class="row end"><${RangePicker} range=${range} /></div>
    <${PromqlGraph} title="Delay of mirrors" query="max by (mirror) (shoal_mirror_delay_seconds)" unit="seconds"
      legend=${(/** @type {{mirror: string}} */ { mirror }) => mirror} range=${range} />`;
}

/** @param {Api.MirrorState | null} [state] @returns {import("../parts/status.js").Status} */
function mirrorStatus(state) {
  if (!state) return ["idle", "waiting"];
  // The errors are those of the previous run.
  if (state.progress?.rate) return ["warn", "copying"];
  if (state.error || state.report?.failed) return ["bad", "failed"];
  return state.running ? ["warn", "copying"] : ["good", "in sync"];
}

/** @param {string} name @param {string} label @param {string} off @param {string} on */
const choice = (name, label, off, on) => ({ name, label, options: [["", off], ["1", on]] });

const addMirror = () =>
  action("Add mirror", {
    title: "Add a mirror",
    explanation: "End both sides with /* to mirror a whole project or registry.",
    fields: [
      { name: "name", label: "Name", hint: "base", required: true },
      { name: "from", label: "Source repository", hint: "docker.io/library/alpine", required: true },
      { name: "to", label: "Destination repository", hint: "registry.example/alpine", required: true },
      { name: "include", label: "Patterns of the tags to copy, one a line", type: "lines", hint: "All tags" },
      choice("all", "Signatures and other artifacts", "Leave them out", "Copy them"),
      choice("two_way", "Direction", "One way", "Both ways"),
      choice("deletes", "Deleted tags", "Keep their copies", "Delete their copies"),
      { name: "mebibytes", label: "Bandwidth limit in MiB/s", type: "number", hint: "None" },
      { name: "from_secret", label: "Secret with USER:PASSWORD for reading", hint: "The login of each node" },
      { name: "to_secret", label: "Secret with USER:PASSWORD for writing", hint: "The login of each node" },
    ],
    command: ({ name, from, to, include, all, two_way, deletes, mebibytes, from_secret, to_secret }) =>
      shoal(
        "image",
        "mirror",
        "create",
        repeated("--include", lines(include)),
        [all && "--all", two_way && "--two-way", deletes && "--delete"].filter(Boolean),
        Number(mebibytes) ? ["--bandwidth", `${Number(mebibytes) * 2 ** 20}`] : [],
        repeated("--src-secret", lines(from_secret)),
        repeated("--dest-secret", lines(to_secret)),
        name || "NAME",
        from || "SOURCE",
        to || "DESTINATION",
      ),
    run: ({ name, from, to, include, all, two_way, deletes, mebibytes, from_secret, to_secret }) =>
      request("POST", "/v1/mirrors", {
        ...{ name, from, to, include: lines(include), all: !!all, two_way: !!two_way, delete: !!deletes },
        ...{ bandwidth: Number(mebibytes) * 2 ** 20 || null, from_secret: from_secret || null, to_secret: to_secret || null },
        // The pauses between two checks of the source are the command's defaults.
        ...{ every_ms: 15_000, every_ms_max: 300_000 },
      }),
  });

/** @param {string} name */
const removeMirror = (name) =>
  action("Remove", {
    title: `Remove the mirror ${name}`,
    explanation: "The images that it has copied stay.",
    danger: true,
    command: () => shoal("image", "mirror", "rm", name),
    run: () => request("DELETE", `/v1/mirrors/${encodeURIComponent(name)}`),
  });
