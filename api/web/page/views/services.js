// The list of services.

import { useQuery } from "../lib/api.js";
import { matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { param } from "../lib/router.js";
import { Empty, Filter, Heading, Pending } from "../parts/basics.js";
import { Quotas } from "../parts/quotas.js";
import { LatestReleases } from "../parts/releases.js";
import { deploy } from "../parts/service-actions.js";
import { serviceStatus } from "../parts/status.js";
import { FIRST_SERVICE, serviceTable } from "../parts/tables.js";

export default function Services() {
  /** @type {{data?: Api.ServiceView[], error?: Error}} */
  const { data, error } = useQuery("/v1/services");
  const shown = data?.filter((view) => {
    const { name, template } = view.service.spec;
    return matches(param("q"), name, template.image, serviceStatus(view)[1]);
  });
  return html`<${Heading} title="Services"><${Filter} label="Filter services" />${deploy()}<//>
    <div class="card">
      ${!shown && html`<${Pending} error=${error} />`}
      ${data?.length === 0 && html`<${Empty} command=${FIRST_SERVICE}>The mesh has no services.<//>`}
      ${!!data?.length && (shown?.length ? serviceTable(shown, true) : html`<${Empty}>No service matches the filter.<//>`)}
    </div>
    <${LatestReleases} />
    <${Quotas} />`;
}
