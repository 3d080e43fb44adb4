// The actions that change a node.

import { request } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { html } from "../lib/html.js";
import { url } from "../lib/router.js";
import { action, difference, lines, pair, repeated } from "./action.js";
import { Effects } from "./effects.js";

/**
 * @param {Api.NodeView} node
 * @param {Api.NodePatch} changes
 */
const patch = (node, changes) => request("PATCH", `/v1/nodes/${encodeURIComponent(node.id)}`, changes);

/**
 * Returns the button that drains an active node, or activates any other.
 * @param {Api.NodeView} node
 */
export function availabilityAction(node) {
  const { name } = node;
  if (node.availability !== "active") {
    const plan = {
      title: `Activate ${name}`,
      explanation: "The node accepts new replicas again.",
      command: () => shoal("node", "activate", name),
      run: () => patch(node, { availability: "active" }),
    };
    return action("Activate", plan, "small");
  }
  const volumes = Object.keys(node.volumes ?? {});
  const options = [
    ["move", "Copy them to other nodes"],
    ["leave", "Leave them, and stop their services"],
  ];
  return action(
    "Drain",
    {
      title: `Drain ${name}`,
      explanation: "The node's replicas move to other nodes, and it gets no new ones.",
      preview: ({ volumes }) =>
        html`<${Effects} path=${url(`/v1/nodes/${encodeURIComponent(node.id)}/drain-plan`, { volumes })} />`,
      fields: volumes.length
        ? [{ name: "volumes", label: `Volumes on this node: ${volumes.join(", ")}`, options, value: "move" }]
        : [],
      command: ({ volumes }) => shoal("node", "drain", volumes ? [`--${volumes}-volumes`] : [], name),
      run: ({ volumes }) =>
        patch(node, { availability: "drain", volumes: /** @type {Api.VolumesAtDrain} */ (volumes) }),
    },
    "small",
  );
}

/** @param {Api.NodeView} node */
export function labelsAction(node) {
  const before = Object.entries(node.labels)
    .map((label) => label.join("="))
    .filter((label) => !/[\r\n]/.test(label));
  return action("Labels", {
    title: `Change the labels of ${node.name}`,
    fields: [
      { name: "labels", label: "Labels, one a line", type: "lines", value: before.join("\n"), hint: "KEY=VALUE" },
    ],
    command({ labels }) {
      const { added, removed } = difference(before, lines(labels));
      return shoal("node", "update", repeated("--label-add", added), repeated("--label-rm", removed), node.name);
    },
    run({ labels }) {
      const { added, removed } = difference(before, lines(labels));
      return patch(node, { label_add: Object.fromEntries(added.map(pair)), label_rm: removed });
    },
  });
}
