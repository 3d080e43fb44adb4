// The list of services, grouped by stack.

import { useQuery } from "../lib/api.js";
import { matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param } from "../lib/router.js";
import { Empty, Heading, Pending } from "../parts/basics.js";
import { Filter, Select } from "../parts/fields.js";
import { deploy } from "../parts/service-actions.js";
import { serviceStatus, useFailing } from "../parts/status.js";
import { FIRST_SERVICE, serviceTable, stackOf } from "../parts/tables.js";

/** @param {Api.ServiceView} view */
const group = (view) => (stackOf(view) ? `Stack ${stackOf(view)}` : "Without a stack");

export default function Services() {
  /** @type {{data?: Api.ServiceView[], error?: Error}} */
  const { data, error } = useQuery("/v1/services");
  const withFailing = useFailing();
  const all = data?.map(withFailing);
  const stacks = all?.map(stackOf).filter(Boolean) ?? [];
  const shown = all
    ?.filter((view) => !param("stack") || stackOf(view) === param("stack"))
    .filter((view) => {
      const { name, template } = view.service.spec;
      return matches(param("q"), name, template.image, serviceStatus(view)[1]);
    })
    .sort((a, b) => stackOf(a).localeCompare(stackOf(b)));
  return html`<${Heading} title="Services">
      <${Filter} label="Filter services" />
      ${(stacks.length > 0 || param("stack")) && html`<${Select} label="All stacks" name="stack" values=${stacks} />`}
      ${deploy()}
    <//>
    <div class="card">
      ${!shown && html`<${Pending} error=${error} />`}
      ${data?.length === 0 && html`<${Empty} command=${FIRST_SERVICE}>The mesh has no services.<//>`}
      ${!!data?.length && !shown?.length && html`<${Empty}>No service matches the filter.<//>`}
      ${!!shown?.length && serviceTable(shown, true, stacks.length > 0 && group)}
    </div>`;
}
