// One service: its replicas, and its graphs, log and deployments on one time axis.

import { useQuery } from "../lib/api.js";
import { commandLine, shoal } from "../lib/command.js";
import { duration, plural, shortImage } from "../lib/format.js";
import { html } from "../lib/html.js";
import { containerUrl, param, url } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Choice, Empty, Heading, Pending, table, Time } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { ContainerGraphs } from "../parts/container-graphs.js";
import { Facts, tags } from "../parts/fields.js";
import { LogCard } from "../parts/log.js";
import { matcher } from "../parts/promql.js";
import { currentRange, RangePicker, sinceCreation } from "../parts/range.js";
import { Releases } from "../parts/releases.js";
import { Runs } from "../parts/runs.js";
import { rollbackPlan, serviceActions } from "../parts/service-actions.js";
import { badge, replicas, serviceStatus, taskStatus, useFailing } from "../parts/status.js";
import { ports, stackOf } from "../parts/tables.js";
import { RequestGraphs, StateGraphs, useOomMarks } from "../parts/traffic.js";

/** @param {{name: string}} props */
export default function Service({ name }) {
  /** @type {{data?: Api.ServiceView, error?: Error}} */
  const { data, error } = useQuery(`/v1/services/${encodeURIComponent(name)}`, 2000);
  const withFailing = useFailing();
  const view = data && withFailing(data);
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
  const stack = stackOf(view);
  const changes = describe(deployments);
  const marks = [
    ...changes.map(({ at_ms, generation, text }) => ({ at: at_ms, text: `Revision ${generation}: ${text}` })),
    ...useOomMarks(name, range),
  ];
  return html`<${Conditions} conditions=${view.conditions ?? []} />
    ${view.schedule && html`<${Runs} name=${name} />`}
    <${Autoscaling} view=${view} />
    <div class="row spread">
      <small>Grey vertical lines mark deployments, and red ones a lack of memory. Drag over a graph to zoom.</small>
      <${RangePicker} range=${range} />
    </div>
    <${RequestGraphs} filter=${matcher("service", name)} range=${range} marks=${marks} />
    <${ContainerGraphs} label="service" value=${name} by=${typeof mode === "string" ? "node" : "slot"}
      range=${range} marks=${marks} limits=${template.resources?.limits}>
      <${StateGraphs} view=${view} range=${range} marks=${marks} />
    <//>
    <div class="columns">
      <${Replicas} view=${view} />
      <${Deployments} name=${name} changes=${changes} />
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

/**
 * Lists the changes that this node has seen, and the older revisions that the mesh can restore.
 * @param {{name: string, changes: {generation: number, at_ms: number, text: string}[]}} props
 */
function Deployments({ name, changes }) {
  /** @type {Api.RevisionSummary[]} */
  const revisions = useQuery(`/v1/services/${encodeURIComponent(name)}/history`, 5000).data ?? [];
  // A removed service of the same name has used the same numbers.
  const since = Math.min(...revisions.map(({ created_ms }) => created_ms));
  const rows = [
    ...changes,
    ...revisions
      .filter(({ number }) => !changes.some(({ generation, at_ms }) => generation === number && at_ms >= since))
      .map(({ number, created_ms, image }) => ({ generation: number, at_ms: created_ms, text: shortImage(image) })),
  ]
    .map((row) => ({
      ...row,
      revision: revisions.find(({ number }) => number === row.generation && row.at_ms >= since),
    }))
    .sort((a, b) => b.at_ms - a.at_ms);
  return html`<${Card} title="Deployments">
    ${table("Deployments", rows, (row) => `${row.generation} ${row.at_ms}`, [
      ["Revision", (row) => html`${row.generation}<small><${Time} ms=${row.at_ms} /></small>`],
      ["Change", ({ text, revision }) => html`${text}<small>${revision?.outcome}</small>`, "long"],
      [
        "",
        ({ revision }) =>
          revision &&
          !revision.current &&
          html`<div class="row">${action("Restore", rollbackPlan(name, revision))}</div>`,
      ],
    ])}
  <//>`;
}

/** @param {{view: Api.ServiceView}} props */
function Replicas({ view: { service } }) {
  const { name, rollout } = service.spec;
  const trial = service.history?.trial;
  /** @param {Api.InstanceView} view */
  const mark = ({ instance }) =>
    trial?.stage === "open" && instance.revision !== trial.stable && badge(["warn", rollout?.strategy ?? "canary"]);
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
          "Replica",
          (view) => {
            const { container, node } = view.instance;
            return html`${container ? html`<a href=${containerUrl(container, node)}>${view.name}</a>` : view.name} ${mark(view)}`;
          },
        ],
        [
          "State",
          ({ instance, node_liveness }) =>
            html`${badge(taskStatus(instance, node_liveness))}<small>${instance.unready ?? instance.message}</small>
              ${instance.oom && html`<small>${plural(instance.oom.count, "kill")} for lack of memory</small>`}`,
        ],
        ["Node", (view) => view.node_name],
        ["Revision", (view) => view.instance.generation, "optional"],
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
        ["Sites", spec.placement?.sites?.join(", then ")],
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
