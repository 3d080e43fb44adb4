// The overview: problems, totals, risks, services, nodes, graphs of all hosts and the latest events.

import { state, useQuery, useStream } from "../lib/api.js";
import { byName, bytes, number, plural } from "../lib/format.js";
import { html, useState, withCode } from "../lib/html.js";
import { owns } from "../lib/rights.js";
import { url } from "../lib/router.js";
import { Card, Empty, Heading, Meter, Notice, Pending, table, Time, View } from "../parts/basics.js";
import { HostGraphs } from "../parts/graphs.js";
import { currentRange, RangePicker } from "../parts/range.js";
import { badge, isProblem, nodeStatus, serviceStatus, useFailing, useInstant } from "../parts/status.js";
import { containerTable, FIRST_CONTAINER, FIRST_SERVICE, serviceTable, stackOf } from "../parts/tables.js";

const EVENTS_SHOWN = 20;
const ROWS_SHOWN = 10;
/** Rows with problems come first. */
const URGENCY = ["bad", "warn", "good", "idle"];

/** The types of the objects that a project or a stack can own. */
const OWNED = ["loss", "repository", "route", "service", "stack", "volume"];
const REQUESTS = "sum by (service) (rate(shoal_route_requests_total[5m]))";

/** @typedef {(subject: {type: string, name: string}) => string} GroupOf */

/**
 * Returns a function that names the project of an object, or else its stack, or else nothing.
 * @param {Api.ProjectView[]} projects
 * @param {Api.ServiceView[]} services
 * @returns {GroupOf}
 */
function grouping(projects = [], services = []) {
  const stacks = [...new Set(services.map(stackOf))].filter(Boolean).sort().reverse();
  const owners = [...projects.map(({ name }) => ["Project", name]), ...stacks.map((name) => ["Stack", name])];
  return ({ type, name }) => (OWNED.includes(type) && owners.find(([, owner]) => owns(owner, name))?.join(" ")) || "";
}

/** @param {{mesh: boolean}} props */
export default function Overview({ mesh }) {
  const range = currentRange();
  /** @type {{data?: Api.ServiceView[], error?: Error}} */
  const listed = useQuery(mesh && "/v1/services");
  const withFailing = useFailing(mesh);
  const services = { ...listed, data: listed.data?.map(withFailing) };
  /** @type {Api.NodeView[] | undefined} */
  const nodes = useQuery(mesh && "/v1/nodes").data?.filter(
    (/** @type {Api.NodeView} */ node) => node.liveness !== "left",
  );
  /** @type {{data?: Api.ContainersView, error?: Error}} */
  const { data, error } = useQuery("/v1/containers?removed=0", 10_000);
  // The mesh keeps the containers of replaced replicas for their logs.
  const containers = data?.containers.filter(({ instance, status }) => !instance || status !== "exited");
  /** @type {{data?: Api.Condition[], error?: Error}} */
  const conditions = useQuery(mesh && "/v1/conditions");
  const problems = conditions.data?.filter(isProblem) ?? [];
  const alerts = firing(useQuery(mesh && "/v1/alerts").data);
  const groupOf = grouping(useQuery(mesh && "/v1/projects", 30_000).data, listed.data);
  return html`<${Heading} title="Overview" />
    ${conditions.error && html`<${Notice} tone="warn">The health of the mesh is unknown: ${conditions.error.message}<//>`}
    <div class="notices stack" aria-live="polite" aria-relevant="additions">
      ${problems.length + alerts.length > 0 && html`<${View} view="problems" conditions=${problems} alerts=${alerts} groupOf=${groupOf} />`}
    </div>
    <div class="tiles">
      ${mesh && tile("Nodes alive", "/nodes", nodes, (node) => node.liveness === "alive")}
      ${mesh && tile("Services as desired", "/services", services.data, (view) => ["good", "idle"].includes(serviceStatus(view)[0]))}
      ${tile("Containers running", "/containers", containers, (container) => container.status === "running")}
    </div>
    ${mesh && html`<${View} view="risks" groupOf=${groupOf} />`}
    ${mesh && html`<div class="columns"><${Services} ...${services} groupOf=${groupOf} /><${Nodes} nodes=${nodes} /></div>`}
    ${state.session?.rights.mesh && html`<div class="row end"><${RangePicker} range=${range} /></div><${HostGraphs} range=${range} />`}
    ${
      mesh
        ? html`<${Events} nodes=${nodes} />`
        : html`<${Card} title="Containers" tools=${html`<a href="/containers">All containers</a>`}>
            ${
              !containers
                ? html`<${Pending} error=${error} />`
                : containers.length
                  ? containerTable(containers.slice(0, ROWS_SHOWN), false)
                  : html`<${Empty} command=${FIRST_CONTAINER}>This host has no containers.<//>`
            }
          <//>
          <${Notice} tone="idle">No node runs on this host. <code>shoal mesh up</code> adds services and other hosts.<//>`
    }`;
}

/** Returns the firing alerts that are not muted. @param {Api.AlertView[]} alerts */
const firing = (alerts = []) =>
  alerts
    .filter(({ state, labels }) => state === "firing" && labels.severity !== "none")
    .filter(({ silenced_by, inhibited_by }) => !silenced_by.length && !inhibited_by.length);

/**
 * Shows how many of `items` are fine.
 * @template Item
 * @param {string} title
 * @param {string} href
 * @param {Item[] | undefined} items
 * @param {(item: Item) => boolean} isFine
 */
const tile = (title, href, items, isFine) =>
  html`<a class="card padded" href=${href}>
    <span class="muted">${title}</span>
    <strong class=${href !== "/containers" && items && !items.every(isFine) ? "warn" : ""}>
      ${items ? html`${items.filter(isFine).length} <small>of ${items.length}</small>` : "–"}</strong>
  </a>`;

/**
 * @template Item
 * @param {Item[]} items
 * @param {(item: Item) => string[]} status
 */
const mostUrgent = (items, status) =>
  [...items].sort((a, b) => URGENCY.indexOf(status(a)[0]) - URGENCY.indexOf(status(b)[0])).slice(0, ROWS_SHOWN);

/** @param {{data?: Api.ServiceView[], error?: Error, groupOf: GroupOf}} props */
function Services({ data, error, groupOf }) {
  const requests = useInstant(REQUESTS, "service");
  /** @param {Api.ServiceView} view */
  const group = ({ service }) => groupOf({ type: "service", name: service.spec.name }) || "Other services";
  /** @param {Api.ServiceView} view */
  const rate = ({ service: { spec } }) => requests.has(spec.name) && `${number(requests.get(spec.name) ?? 0)} requests/s`;
  const urgent = mostUrgent(data ?? [], serviceStatus);
  const groups = [...new Set(urgent.map(group))];
  const rows = groups.flatMap((name) => urgent.filter((view) => group(view) === name));
  return html`<${Card} title="Services" tools=${html`<a href="/services">All services</a>`}>
    ${
      !data
        ? html`<${Pending} error=${error} />`
        : data.length
          ? serviceTable(rows, false, groups.length > 1 && group, rate)
          : html`<${Empty} command=${FIRST_SERVICE}>The mesh has no services.<//>`
    }
  <//>`;
}

/** @param {{nodes?: Api.NodeView[]}} props */
const Nodes = ({ nodes = [] }) =>
  html`<${Card} title="Nodes" tools=${html`<a href="/nodes?view=map">Map of replicas</a>`}>
    ${table("Nodes", mostUrgent([...nodes].sort(byName), nodeStatus), (node) => node.id, [
      ["Name", ({ name }) => html`<a href=${url("/containers", { node: name })}>${name}</a>`],
      ["State", (node) => badge(nodeStatus(node))],
      ["Runs", (node) => (node.liveness === "alive" ? plural(node.instances, "replica") : "unknown"), "number"],
      ["Memory reserved", reservedMemory, "optional"],
    ])}
  <//>`;

/** @param {Api.NodeView} node */
function reservedMemory({ reserved: { memory_bytes: reserved = 0 }, capacity: { memory_bytes: capacity = 0 } }) {
  return capacity > 0 && html`<${Meter} share=${reserved / capacity}>${bytes(reserved)} of ${bytes(capacity)}<//>`;
}

/** @param {{nodes?: Api.NodeView[]}} props */
function Events({ nodes = [] }) {
  const [events, setEvents] = useState(
    /** @type {{time_ms: number, kind: string, subject: string, message: string}[]} */ ([]),
  );
  useStream("/v1/events?past=1", (received) =>
    setEvents((old) => {
      const kept = received.some(({ kind }) => kind === "reset") ? [] : old;
      const added = received.map(({ data }) => data).filter((data) => data.time_ms);
      return [...added.reverse(), ...kept].slice(0, EVENTS_SHOWN);
    }),
  );
  return html`<${Card} title="Latest events" tools=${html`<code class="muted">shoal mesh events --node self</code>`}>
    ${
      events.length
        ? html`<ol class="events" aria-label="Events, newest first" tabindex="0">
          ${events.map(
            ({ time_ms, kind, subject, message }) => html`<li>
              <${Time} ms=${time_ms} />
              <p><span class="tag">${kind}</span> <b>
                ${nodes.find((node) => node.id === subject)?.name ?? subject}</b> ${withCode(message)}</p>
            </li>`,
          )}
        </ol>`
        : html`<${Empty}>This node has recorded no events.<//>`
    }
  <//>`;
}
