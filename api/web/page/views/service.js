// One service: its replicas, and its graphs, log and deployments on one time axis.

import { useQuery } from "../lib/api.js";
import { commandLine, duration, plural, shoal, shortImage } from "../lib/format.js";
import { html } from "../lib/html.js";
import { containerUrl, param, url } from "../lib/router.js";
import { Card, Choice, Empty, Facts, Heading, Pending, table, tags, Time } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { ContainerGraphs } from "../parts/graphs.js";
import { LogCard } from "../parts/log.js";
import { currentRange, RangePicker, sinceCreation } from "../parts/range.js";
import { Releases } from "../parts/releases.js";
import { Runs } from "../parts/runs.js";
import { serviceActions } from "../parts/service-actions.js";
import { badge, replicas, serviceStatus, taskStatus } from "../parts/status.js";
import { ports } from "../parts/tables.js";

/** @param {{name: string}} props */
export default function Service({ name }) {
  /** @type {{data?: Api.ServiceView, error?: Error}} */
  const { data: view, error } = useQuery(`/v1/services/${encodeURIComponent(name)}`, 2000);
  const detail = view && `${replicas(view)} replicas · ${shortImage(view.service.spec.template.image)}`;
  return html`<${Heading} title=${name} badge=${view && badge(serviceStatus(view))} detail=${detail}>
      ${view && serviceActions(view)}
    <//>
    ${view ? html`<${Details} view=${view} />` : html`<${Pending} error=${error} />`}`;
}

/** @param {{view: Api.ServiceView}} props */
function Details({ view }) {
  const { name, template, mode } = view.service.spec;
  const range = currentRange(sinceCreation(view.service.created_ms));
  /** @type {Api.Deployment[]} */
  const deployments = useQuery(`/v1/services/${encodeURIComponent(name)}/deployments`, 5000).data ?? [];
  const stack = view.service.spec.labels?.["com.docker.stack.namespace"];
  const changes = describe(deployments);
  const marks = changes.map(({ at_ms, generation, text }) => ({ at: at_ms, text: `Version ${generation}: ${text}` }));
  return html`<${Conditions} conditions=${view.conditions ?? []} />
    ${view.schedule && html`<${Runs} name=${name} />`}
    <${Autoscaling} view=${view} />
    <div class="row spread">
      <small>Dashed vertical lines mark deployments. Drag over a graph to zoom.</small>
      <${RangePicker} range=${range} />
    </div>
    <${ContainerGraphs} label="service" value=${name} by=${typeof mode === "string" ? "node" : "slot"}
      range=${range} marks=${marks} limits=${template.resources?.limits} />
    <div class="columns">
      <${Replicas} name=${name} />
      <${Card} title="Deployments">
        ${table("Deployments", changes, (change) => `${change.generation} ${change.at_ms}`, [
          ["Version", (change) => change.generation],
          ["Time", (change) => html`<${Time} ms=${change.at_ms} />`],
          ["Change", (change) => change.text, "long"],
        ])}
      <//>
    </div>
    ${stack && html`<${Releases} stack=${stack} />`}
    <${LogCard} scope=${{ service: name }} range=${range} marks=${marks} />
    <${Specification} view=${view} />`;
}

/**
 * Tells what each deployment changed. The newest comes first.
 * @param {Api.Deployment[]} deployments
 */
function describe(deployments) {
  const sorted = [...deployments].sort((a, b) => b.at_ms - a.at_ms);
  return sorted.map((now, index) => {
    const before = sorted[index + 1]?.id === now.id ? sorted[index + 1] : null;
    const image = shortImage(now.image);
    if (now.rolled_back && before?.revision !== now.revision) return { ...now, text: `rolled back to ${image}` };
    if (!before) return { ...now, text: `${now.generation === 1 ? "created with" : "runs"} ${image}` };
    const changes = [
      before.image !== now.image
        ? `new image ${image}`
        : before.revision !== now.revision && "new container settings, or a restart",
      before.replicas !== now.replicas && `scaled from ${before.replicas} to ${now.replicas}`,
    ];
    return { ...now, text: changes.filter(Boolean).join(", ") || "new service settings" };
  });
}

/** @param {{name: string}} props */
function Replicas({ name }) {
  /** @type {{data?: Api.InstanceView[], error?: Error}} */
  const { data, error } = useQuery(url("/v1/instances", { service: name }), 2000);
  const shown = data?.filter((view) => view.desired || param("replicas") === "all");
  const choice = html`<${Choice} label="Replicas to show" name="replicas" options=${[
    ["", "Current"],
    ["all", "With ended"],
  ]} />`;
  return html`<${Card} title="Replicas" tools=${choice}>
    ${!shown && html`<${Pending} error=${error} />`}
    ${shown?.length === 0 && html`<${Empty} command=${shoal("service", "explain", name)}>No replica runs.<//>`}
    ${
      !!shown?.length &&
      table("Replicas", shown, (view) => view.instance.id, [
        [
          "Task",
          ({ name, instance: { container, node } }) =>
            container ? html`<a href=${containerUrl(container, node)}>${name}</a>` : name,
        ],
        [
          "State",
          ({ instance, node_liveness }) =>
            html`${badge(taskStatus(instance, node_liveness))}<small>${instance.unready ?? instance.message}</small>`,
        ],
        ["Node", (view) => view.node_name],
        ["Version", (view) => view.instance.generation, "optional"],
        ["For", (view) => duration(view.age_ms), "number optional"],
      ])
    }
  <//>`;
}

/** @param {{view: Api.ServiceView}} props */
function Autoscaling({ view: { service, scale, wanted } }) {
  if (!service.spec.autoscale) return null;
  const { min, max, cpu_percent, memory_percent, rps, idle_ms = 0 } = service.spec.autoscale;
  const targets = [
    cpu_percent && `${cpu_percent} % CPU`,
    memory_percent && `${memory_percent} % memory`,
    rps && `${rps} requests a second`,
  ];
  return html`<${Card} title="Autoscaling">
    <${Facts} facts=${[
      ["Replicas", `${wanted || "Asleep"}, between ${min} and ${max}`],
      ["Target for a replica", targets.filter(Boolean).join(", ")],
      ["Sleeps after", min === 0 && `${duration(idle_ms)} without a request`],
      ["Last step", scale && html`<${Time} ms=${scale.changed_ms} />: ${scale.reason}`],
    ]} />
  <//>`;
}

/** @param {{view: Api.ServiceView}} props */
function Specification({ view: { service, guarantee, virtual_addresses = [] } }) {
  const { spec, previous } = service;
  const { image, args = [], env = [], mounts = [] } = spec.template;
  const changes = previous ? differences(previous, spec, "") : [];
  return html`<div class="columns">
    <${Card} title="Specification" tools=${html`<code class="muted">${shoal("service", "inspect", spec.name)}</code>`}>
      <${Facts} facts=${[
        ["Image", html`<code>${image}</code>`],
        ["Command", args.length > 0 && html`<code>${commandLine(args)}</code>`],
        ["Ports", ports(spec)],
        ["Addresses", virtual_addresses.join(", ")],
        ["Environment", env.length > 0 && env.map((entry) => html`<span class="tag">${entry.split("=")[0]}</span>`)],
        ["Mounts", mounts.map((mount) => `${mount.source ?? ""}:${mount.target}`).join(", ")],
        ["Priority", String(spec.priority ?? 50)],
        ["Labels", tags(spec.labels)],
        ["Guarantee", guarantee],
      ]} />
    <//>
    ${
      changes.length > 0 &&
      html`<${Card} title="${plural(changes.length, "change")} since the previous specification">
      ${table("Changes", changes, (change) => change.path, [
        ["Setting", (change) => change.path, "long"],
        ["Before", (change) => change.before, "long mono"],
        ["Now", (change) => change.after, "long mono"],
      ])}
    <//>`
    }
  </div>`;
}

/**
 * Lists the values in which two JSON documents differ.
 * @param {any} before
 * @param {any} after
 * @param {string} path
 * @returns {{path: string, before: string, after: string}[]}
 */
function differences(before, after, path) {
  /** @param {unknown} value */
  const isObject = (value) => value instanceof Object && !Array.isArray(value);
  if (isObject(before) && isObject(after)) {
    return Object.keys({ ...before, ...after }).flatMap((key) =>
      differences(before[key], after[key], path ? `${path}.${key}` : key),
    );
  }
  if (Array.isArray(before) && Array.isArray(after) && path.endsWith(".env")) {
    // Variables may hold passwords, so show only those that differ.
    [before, after] = [
      before.filter((entry) => !after.includes(entry)),
      after.filter((entry) => !before.includes(entry)),
    ];
  }
  const [old, now] = [before, after].map((value) => JSON.stringify(value) ?? "–");
  return old === now ? [] : [{ path, before: old, after: now }];
}
