// The containers of all nodes.

import { useQuery } from "../lib/api.js";
import { bytes, matches, percent } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param, url } from "../lib/router.js";
import { Choice, Empty, Heading, Pending } from "../parts/basics.js";
import { Filter, Select } from "../parts/fields.js";
import { useInstant } from "../parts/status.js";
import { containerTable, FIRST_CONTAINER } from "../parts/tables.js";

const STATES = [
  ["", "Existing"],
  ["running", "Running"],
  ["exited", "Exited"],
  ["removed", "Removed"],
];

/** A compose project counts as a stack. @param {Api.ContainerView} container */
const stackOf = ({ stack, project }) => stack ?? project ?? "";

/**
 * @param {string} title
 * @param {Map<string, number>} values By container id.
 * @param {(value: number) => string} format
 * @returns {[string, (container: Api.ContainerView) => string, string]}
 */
const usageColumn = (title, values, format) => [
  title,
  ({ id, status }) => {
    const value = values.get(id);
    return status === "running" && value !== undefined ? format(value) : "–";
  },
  "number",
];

/** Sums an expression for each container, by its bare id. @param {string} query */
const byId = (query) => `label_replace(sum by (id) (${query}), "id", "$1", "id", "/docker/(.+)")`;

/** @param {{mesh: boolean}} props */
export default function Containers({ mesh }) {
  const [state, node] = [param("state"), param("node")];
  /** @type {{data?: Api.ContainersView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/containers", { removed: Number(state === "removed") }));
  const all = data?.containers ?? [];
  const stacks = all.map(stackOf).filter(Boolean);
  const cpu = useInstant(byId("rate(container_cpu_usage_seconds_total[1m])"), "id");
  const memory = useInstant(byId("container_memory_working_set_bytes"), "id");
  const usage = [usageColumn("CPU", cpu, percent), usageColumn("Memory", memory, bytes)];
  const shown = all
    .filter((container) => !param("stack") || stackOf(container) === param("stack"))
    .filter((container) => !state || container.status === state)
    .filter((container) => !node || container.node === node)
    .filter(({ name, id, image, service, project, stack }) =>
      matches(param("q"), name, id, image, service, project, stack),
    );
  const empty = all.length
    ? html`<${Empty}>No container matches the filters.<//>`
    : html`<${Empty} command=${FIRST_CONTAINER}>There are no containers.<//>`;
  return html`<${Heading} title="Containers">
      <${Filter} label="Filter containers" />
      ${mesh && html`<${Select} label="All nodes" name="node" values=${all.map((container) => container.node)} />`}
      ${(stacks.length > 0 || param("stack")) && html`<${Select} label="All stacks" name="stack" values=${stacks} />`}
      <${Choice} label="State" name="state" options=${STATES} />
    <//>
    <div class="card">${
      !data ? html`<${Pending} error=${error} />` : shown.length ? containerTable(shown, mesh, usage) : empty
    }</div>`;
}
