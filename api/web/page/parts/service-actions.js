// The actions that create and change services.

import { request, withoutQueries } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { shortImage } from "../lib/format.js";
import { html } from "../lib/html.js";
import { go, serviceUrl, url } from "../lib/router.js";
import { action, difference, lines, repeated } from "./action.js";
import { Effects } from "./effects.js";

/** @param {string} name */
const path = (name) => `/v1/services/${encodeURIComponent(name)}`;

/** Parses `[PUBLISHED:]TARGET[/udp]`. @param {string} text */
function parsePort(text) {
  const [, published = 0, target, protocol = "tcp"] = /^(?:(\d+):)?(\d+)(?:\/(tcp|udp))?$/.exec(text) ?? [];
  if (!target) throw new Error(`"${text}" is not a port. Write it as 8080:80 or 53:53/udp.`);
  return { published: Number(published), target: Number(target), protocol };
}

/** @param {string} text */
const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** Checks that each variable has a value. @param {string[]} env */
function checkEnv(env) {
  const bare = env.find((entry) => !entry.includes("="));
  if (bare) throw new Error(`The variable "${bare}" has no value. Write it as KEY=VALUE.`);
  return env;
}

export const deploy = () =>
  action(
    "Deploy",
    {
      title: "Deploy a service",
      owner: "",
      fields: [
        { name: "name", label: "Name", hint: "web", required: true },
        { name: "image", label: "Image", hint: "nginx:1.27", required: true },
        { name: "replicas", label: "Replicas", type: "number", value: "1", required: true },
        { name: "ports", label: "Published ports", hint: "8080:80, 53:53/udp" },
        { name: "env", label: "Environment, one variable a line", type: "lines", hint: "KEY=VALUE" },
        { name: "args", label: "Command, one argument a line", type: "lines", hint: "The image's default" },
      ],
      command: ({ name, image, replicas, ports, env, args }) =>
        shoal(
          "service",
          "create",
          "--name",
          name || "NAME",
          "--replicas",
          replicas,
          repeated("-p", words(ports)),
          repeated("-e", lines(env)),
          image || "IMAGE",
          lines(args),
        ),
      async run({ name, image, replicas, ports, env, args }) {
        const answer = await request("POST", "/v1/services", {
          name,
          mode: { replicated: { replicas: Number(replicas) } },
          ports: words(ports).map(parsePort),
          template: { image, env: checkEnv(lines(env)), args: lines(args) },
        });
        go(serviceUrl(name));
        return answer;
      },
    },
    "primary",
  );

/** Returns the buttons of a service's view. @param {Api.ServiceView} view */
export function serviceActions({ service: { spec, generation }, rollback, rollout }) {
  const { name, template, mode } = spec;
  /**
   * Fails if somebody else has changed the service since the dialog was opened.
   * @param {object} changes
   */
  const change = (changes, resolve = false) =>
    request("PUT", url(path(name), { generation, resolve }), { ...spec, ...changes });
  const count = typeof mode === "object" && "replicated" in mode ? mode.replicated.replicas : null;
  return [
    rollout?.state === "awaiting_promotion" &&
      action(
        "Promote",
        {
          title: `Promote the update of ${name}`,
          owner: name,
          explanation:
            (rollout.message ? `The update is ${rollout.message}. ` : "") +
            `The image ${shortImage(template.image)} takes over all traffic, and the old replicas stop.`,
          command: () => shoal("service", "promote", name),
          run: () => request("POST", `${path(name)}/promote`),
        },
        rollout.message ? "" : "primary",
      ),
    count !== null &&
      !spec.autoscale &&
      action("Scale", {
        title: `Scale ${name}`,
        owner: name,
        fields: [{ name: "replicas", label: "Replicas", type: "number", value: `${count}`, required: true }],
        command: ({ replicas }) => shoal("service", "scale", `${name}=${replicas}`),
        run: ({ replicas }) => change({ mode: { replicated: { replicas: Number(replicas) } } }),
      }),
    action("Update", updatePlan(spec, change)),
    action("Restart", {
      title: `Restart ${name}`,
      owner: name,
      explanation: "A rolling update replaces every replica.",
      command: () => shoal("service", "restart", name),
      run: () => change({ template: { ...template, force: (template.force ?? 0) + 1 } }),
    }),
    rollback && action("Roll back", rollbackPlan(name, rollback)),
    action("Remove", {
      title: `Remove ${name}`,
      owner: name,
      explanation: "All replicas stop. Their volumes and logs stay.",
      preview: () => html`<${Effects} path=${`${path(name)}/removal-plan`} />`,
      danger: true,
      command: () => shoal("service", "rm", name),
      run: () =>
        withoutQueries(async () => {
          const answer = await request("DELETE", path(name));
          go("/services");
          return answer;
        }),
    }),
  ];
}

/**
 * @param {string} name
 * @param {Api.RevisionSummary} revision
 * @returns {import("./action.js").Plan}
 */
export const rollbackPlan = (name, { number, outcome, image }) => ({
  title: `Roll back ${name}`,
  owner: name,
  explanation: `The service returns to revision ${number} (outcome: ${outcome}), with the image ${shortImage(image)}.`,
  command: () => shoal("service", "rollback", "--to", `${number}`, name),
  run: () => request("POST", url(`${path(name)}/rollback`, { revision: number })),
});

/**
 * @param {Api.ServiceSpec} spec
 * @param {(changes: object, resolve: boolean) => Promise<unknown>} change
 * @returns {import("./action.js").Plan}
 */
function updatePlan({ name, template }, change) {
  // A value with a line break does not fit the field, so it stays as it is.
  const fixed = (template.env ?? []).filter((entry) => /[\r\n]/.test(entry));
  const editable = (template.env ?? []).filter((entry) => !fixed.includes(entry));
  return {
    title: `Update ${name}`,
    owner: name,
    explanation: "A rolling update replaces the replicas. Remove the digest to get the newest image of a tag.",
    fields: [
      { name: "image", label: "Image", value: template.image, required: true },
      { name: "env", label: "Environment, one variable a line", type: "lines", value: editable.join("\n") },
    ],
    command({ image, env }) {
      const { added, removed } = difference(editable, lines(env));
      const images = image === template.image ? [] : [image];
      return shoal(
        "service",
        "update",
        repeated("--image", images),
        repeated("--env-rm", removed),
        repeated("--env-add", added),
        name,
      );
    },
    run: async ({ image, env }) =>
      change({ template: { ...template, image, env: [...fixed, ...checkEnv(lines(env))] } }, image !== template.image),
  };
}
