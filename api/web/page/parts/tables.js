// The tables of services and containers, which the overview shares with their own views.

import { ago, shortIds, shortImage } from "../lib/format.js";
import { html, withCode } from "../lib/html.js";
import { containerUrl, serviceUrl } from "../lib/router.js";
import { table } from "./basics.js";
import { badge, containerStatus, replicas, serviceStatus } from "./status.js";

/** The commands that empty lists suggest. */
export const FIRST_SERVICE = "shoal service create --name web --replicas 3 -p 8080:80 nginx";
export const FIRST_CONTAINER = "shoal run -d --name web -p 8080:80 nginx";

/** @param {Api.ServiceSpec} spec */
export const ports = (spec) =>
  (spec.ports ?? []).map((port) => `${port.published}:${port.target}/${port.protocol}`).join(", ");

/** @param {Api.ServiceView} view */
export const stackOf = (view) => view.service.spec.labels?.["com.docker.stack.namespace"] ?? "";

/** Marks an image that only runs on trial. @param {Api.ServiceView} view */
const serviceImage = ({ service: { spec, history } }) =>
  html`${shortImage(spec.template.image)} ${history?.trial?.stage === "open" && badge(["warn", spec.rollout?.strategy ?? "canary"])}`;

/**
 * @param {Api.ServiceView[]} views
 * @param {boolean} full Adds the less important columns.
 * @param {((view: Api.ServiceView) => string) | false} [group]
 * @param {(view: Api.ServiceView) => unknown} [note] Returns a line below the service's state.
 */
export const serviceTable = (views, full, group, note = (view) => full && withCode(view.conditions?.[0]?.cause)) =>
  table(
    "Services",
    views,
    (view) => view.service.id,
    [
      ["Name", ({ service: { spec } }) => html`<a href=${serviceUrl(spec.name)}>${spec.name}</a>`],
      ["State", (view) => html`${badge(serviceStatus(view))}<small>${note(view)}</small>`],
      ["Replicas", replicas, "number"],
      ["Image", serviceImage, "image long optional muted"],
      full && ["Ports", (view) => ports(view.service.spec), "optional"],
      full && ["Changed", (view) => ago(view.service.updated_ms), "number optional"],
    ],
    group,
  );

/**
 * @param {Api.ContainerView[]} containers
 * @param {boolean} mesh
 * @param {[string, (container: Api.ContainerView) => unknown, string][]} usage Further columns.
 */
export const containerTable = (containers, mesh, usage = []) =>
  table("Containers", containers, (container) => container.id, [
    ["Name", ({ id, name, node_id }) => html`<a href=${containerUrl(id, node_id)}>${shortIds(name)}</a>`, "long"],
    ["State", (container) => badge(containerStatus(container))],
    ...usage,
    mesh && ["Node", (container) => container.node],
    [
      "Service",
      ({ service, instance }) => (service && instance ? html`<a href=${serviceUrl(service)}>${service}</a>` : service),
      "optional",
    ],
    ["Image", (container) => shortImage(container.image), "image long optional muted"],
    ["Created", (container) => ago(container.created_ms), "number optional"],
  ]);
