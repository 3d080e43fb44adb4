// One HTTP route: its requests over time, its backends and its settings.

import { request, useQuery, withoutQueries } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { number } from "../lib/format.js";
import { html } from "../lib/html.js";
import { may } from "../lib/rights.js";
import { go, url } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Empty, Heading, Notice, Pending, table } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { Facts } from "../parts/fields.js";
import { matcher, seconds } from "../parts/promql.js";
import { currentRange, RangePicker } from "../parts/range.js";
import { serviceLink, several, useConditions } from "../parts/resource.js";
import { badge } from "../parts/status.js";
import { RequestGraphs } from "../parts/traffic.js";
import { routeStatus, targets } from "./routes.js";

/** @param {string} name */
const path = (name) => `/v1/http-routes/${encodeURIComponent(name)}`;

/** @param {{name: string}} props */
export default function Route({ name }) {
  /** @type {{data?: Api.RouteDetails, error?: Error}} */
  const { data, error } = useQuery(path(name), 5000);
  const conditions = useConditions().filter(({ subject }) => subject.type === "route" && subject.name === name);
  const range = currentRange("15m");
  const log = url("/logs", { container: `route/${name}`, ...range });
  return html`<${Heading} title=${name} badge=${data && badge(routeStatus(data, conditions))}
      detail=${data && html`<code>${data.route.rule}</code>`}>
      <a class="button" href=${log}>Access log</a>
      ${data?.route.source === "command" && may("developer", name) && remove(name)}
    <//>
    <${Conditions} conditions=${conditions} />
    ${
      data
        ? html`<div class="row end"><${RangePicker} range=${range} /></div>
          <${RequestGraphs} filter=${matcher("route", name)} range=${range} />
          <${Backends} ...${data} />
          <${Settings} route=${data.route} />`
        : html`<${Pending} error=${error} />`
    }`;
}

/** @param {Api.RouteDetails} props */
function Backends({ route, pools }) {
  /** @type {Api.NodeStats[]} */
  const proxies = useQuery("/v1/proxy/stats", 10_000).data ?? [];
  const counted = proxies.flatMap(({ stats }) => stats?.routes?.find(({ name }) => name === route.name)?.backends ?? []);
  const backends = pools.flatMap(({ backends }) =>
    backends.map((backend) => {
      const own = counted.filter(({ name, address }) => name === backend.name && address === backend.address);
      /** @param {(counts: Api.RequestCounts) => number | undefined} part */
      const sum = (part) => own.reduce((sum, { counts = {} }) => sum + (part(counts) ?? 0), 0);
      const answered = sum(({ latency }) => latency?.reduce((sum, count) => sum + count));
      return {
        ...backend,
        avoided: own.some(({ ejected }) => ejected),
        requests: sum(({ statuses }) => statuses?.reduce((sum, count) => sum + count)),
        errors: sum(({ statuses }) => statuses?.[4]),
        failures: sum(({ errors }) => errors),
        mean: answered ? seconds(sum((counts) => counts.latency_sum_us) / answered / 1e6) : "–",
      };
    }),
  );
  const silent = proxies.filter(({ error }) => error);
  return html`${silent.length > 0 && html`<${Notice} tone="warn">${silent.map(({ node, error }) => html`<p>${node}: ${error}</p>`)}<//>`}
    <${Card} title="Backends" tools=${html`<small>Counted since the proxies started</small>`}>
      ${
        backends.length
          ? table("Backends", backends, ({ name, address }) => `${name} ${address}`, [
              ["Name", ({ name, avoided }) => html`${name} ${avoided && badge(["warn", "avoided"])}`],
              ["Node", (backend) => backend.node],
              ["Address", (backend) => backend.address, "mono optional"],
              ["Requests", (backend) => number(backend.requests), "number"],
              ["5xx", (backend) => number(backend.errors), "number"],
              ["No answer", (backend) => number(backend.failures), "number optional"],
              ["Mean latency", (backend) => backend.mean, "number optional"],
            ])
          : html`<${Empty} command=${shoal("route", "inspect", "--pretty", route.name)}>The route has no ready backend.<//>`
      }
    <//>`;
}

/** @param {{route: Api.Route}} props */
function Settings({ route }) {
  /** @type {Api.ServiceView[]} */
  const services = useQuery("/v1/services", Infinity).data ?? [];
  // A route can also lead to a container, which has no view under this name.
  const link = (/** @type {string} */ name) => (services.some(({ service }) => service.spec.name === name) ? serviceLink(name) : name);
  const [kind, owner] = typeof route.source === "object" ? Object.entries(route.source)[0] : [];
  const middlewares = (route.middlewares ?? []).map((step) => (typeof step === "string" ? step : Object.keys(step)[0]));
  const ends = (route.targets ?? []).map(({ endpoint: { service } }, index) => [link(service), targets(route)[index].slice(service.length)]);
  return html`<${Card} title="Settings" tools=${html`<code class="muted">${shoal("route", "inspect", route.name)}</code>`}>
    <${Facts} facts=${[
      ["Fault", route.fault],
      ["Target", ends.length > 0 && several(ends)],
      ["Defined by", owner ? html`${kind === "compose" ? "x-mesh" : "Traefik's labels"} of ${link(owner)}` : "shoal route create"],
      ["Protocol", route.kind?.toUpperCase()],
      ["TLS", route.tls?.mode],
      ["Entry points", route.entry_points?.join(", ") || "web, websecure"],
      ["Priority", route.priority],
      ["Middlewares", middlewares.join(", ")],
    ]} />
  <//>`;
}

/** @param {string} name */
const remove = (name) =>
  action("Remove", {
    title: `Remove the route ${name}`,
    owner: name,
    danger: true,
    command: () => shoal("route", "rm", name),
    run: () =>
      withoutQueries(async () => {
        const answer = await request("DELETE", path(name));
        go("/routes");
        return answer;
      }),
  });
