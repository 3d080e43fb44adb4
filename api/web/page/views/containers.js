// The containers of all nodes.

import { useQuery } from "../lib/api.js";
import { matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param, url } from "../lib/router.js";
import { Choice, Empty, Filter, Heading, Pending, Select } from "../parts/basics.js";
import { containerTable, FIRST_CONTAINER } from "../parts/tables.js";

const STATES = [
  ["", "Existing"],
  ["running", "Running"],
  ["exited", "Exited"],
  ["removed", "Removed"],
];

/** @param {{mesh: boolean}} props */
export default function Containers({ mesh }) {
  const [state, node] = [param("state"), param("node")];
  /** @type {{data?: Api.ContainersView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/containers", { removed: Number(state === "removed") }));
  const all = data?.containers ?? [];
  const shown = all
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
      <${Choice} label="State" name="state" options=${STATES} />
    <//>
    <div class="card">${
      !data ? html`<${Pending} error=${error} />` : shown.length ? containerTable(shown, mesh) : empty
    }</div>`;
}
