// The overlay networks of the mesh, its tunnels and floating addresses, and the networks of hosts.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { byName, matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { isOperator, may, seesMesh } from "../lib/rights.js";
import { param } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Heading, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { actionColumn, ConditionsOf, listing, serviceLink, several } from "../parts/resource.js";
import { badge } from "../parts/status.js";

/** @param {{mesh: boolean}} props */
export default function Networks({ mesh }) {
  return html`<${Heading} title="Networks"><${Filter} label="Filter networks" /><//>
    ${
      mesh &&
      html`<${ConditionsOf} types=${["address", "path"]} />
        <${Overlays} />
        ${seesMesh() && html`<div class="columns"><${Addresses} /><${Tunnels} /></div>`}`
    }
    ${seesMesh() && html`<${HostNetworks} mesh=${mesh} />`}`;
}

/** @param {Record<string, unknown>} flags */
const flags = (flags) => Object.keys(flags).filter((name) => flags[name]).join(", ");

function Overlays() {
  /** @type {{data?: Api.NetworkView[], error?: Error}} */
  const { data, error } = useQuery("/v1/networks", 5000);
  const rows = data?.filter((view) => matches(param("q"), view.network.name, ...view.services, ...view.containers));
  return html`<${Card} title="Overlay networks" tools=${may("developer") && createNetwork()}>
    ${listing({ rows, error, empty: "The mesh has no networks." }, (rows) =>
      table("Overlay networks", rows, ({ network }) => `${network.name}`, [
        [
          "Name",
          ({ network: { name, internal, attachable, options = {} } }) =>
            html`${name}<small>${flags({ internal, attachable, "always encrypted": "encrypted" in options })}</small>`,
        ],
        [
          "Subnets",
          ({ network: { subnets } }) =>
            subnets?.length ? several(subnets.map(({ subnet }) => subnet)) : html`<span class="muted">The mesh's range</span>`,
        ],
        ["Members", ({ services, containers }) => several([...services.map(serviceLink), ...containers])],
        actionColumn(
          ({ network: { name = "" }, services, containers }) =>
            name !== "mesh" && !services.length && !containers.length && removeNetwork(name),
          "",
        ),
      ]),
    )}
  <//>`;
}

function Addresses() {
  /** @type {{data?: Api.AddressView[], error?: Error}} */
  const { data, error } = useQuery("/v1/addresses", 5000);
  const rows = data?.filter(({ ip, service, holders }) => matches(param("q"), ip, service, ...holders));
  const empty = "A floating address moves to a healthy node.";
  return html`<${Card} title="Floating addresses" tools=${isOperator() && addAddress()}>
    ${listing({ rows, error, empty, command: "shoal address create 192.168.1.50" }, (rows) =>
      table("Floating addresses", rows, (view) => view.ip, [
        ["Address", ({ ip, service }) => html`${ip}${service && html`<small>follows ${service}</small>`}`],
        ["Held by", ({ holders }) => badge([holders.length === 1 ? "good" : "bad", holders.join(", ") || "nobody"])],
        ["Candidates", (view) => several(view.candidates)],
        actionColumn((view) => removeAddress(view.ip)),
      ]),
    )}
  <//>`;
}

function Tunnels() {
  /** @type {{data?: Api.MemberView[], error?: Error}} */
  const { data, error } = useQuery("/v1/members", 5000);
  const rows = data?.filter(({ name, tunnel }) => tunnel && matches(param("q"), name)).sort(byName);
  return html`<${Card} title="Encryption" tools=${html`<small>From ${data?.find((member) => member.is_self)?.name} to each peer</small>`}>
    ${listing({ rows, error, empty: "This node has no tunnel to a peer.", command: "shoal mesh token create" }, (rows) =>
      table("Tunnels", rows, (member) => member.id, [
        ["Peer", (member) => member.name],
        ["Traffic", ({ tunnel }) => badge(tunnel?.is_encrypted ? ["good", "encrypted"] : ["warn", "plain"])],
        ["Path", ({ tunnel }) => (tunnel?.via ? `through ${tunnel.via}` : "direct")],
        ["MTU", ({ tunnel }) => tunnel?.mtu, "number"],
      ]),
    )}
  <//>`;
}

/** @param {{mesh: boolean}} props */
function HostNetworks({ mesh }) {
  /** @type {{data?: Api.HostNetworksView, error?: Error}} */
  const { data, error } = useQuery("/v1/host-networks", 10_000);
  const rows = data?.networks.filter(({ name, node, containers }) => matches(param("q"), name, node, ...containers));
  const list = { rows, error, empty: "No host has a network of its own.", command: "shoal network create backend" };
  return html`<${Card} title=${mesh ? "Networks of single hosts" : "Networks of this host"}>
    ${listing(list, (rows) =>
      table("Networks of hosts", rows, ({ node, name }) => `${node} ${name}`, [
        ["Name", ({ name, internal }) => html`${name}<small>${flags({ internal })}</small>`],
        mesh && ["Node", (network) => network.node],
        ["Driver", (network) => network.driver],
        ["Subnets", (network) => several(network.subnets)],
        ["Members", (network) => several(network.containers)],
      ]),
    )}
  <//>`;
}

const createNetwork = () =>
  action("Create network", {
    title: "Create an overlay network",
    owner: "",
    fields: [
      { name: "name", label: "Name", hint: "backend", required: true },
      {
        name: "attachable",
        label: "Open to",
        options: [
          ["", "Services"],
          ["1", "Services and other containers"],
        ],
      },
    ],
    command: ({ name, attachable }) =>
      shoal("network", "create", "-d", "overlay", attachable ? "--attachable" : [], name || "NAME"),
    run: ({ name, attachable }) => request("POST", "/v1/networks", { name, attachable: !!attachable }),
  });

/** @param {string} name */
const removeNetwork = (name) =>
  action("Remove", {
    title: `Remove the network ${name}`,
    owner: name,
    danger: true,
    command: () => shoal("network", "rm", name),
    run: () => request("DELETE", `/v1/networks/${encodeURIComponent(name)}`),
  });

const addAddress = () =>
  action("Add address", {
    title: "Add a floating address",
    fields: [
      { name: "ip", label: "A free address of this node's LAN", hint: "192.168.1.50", required: true },
      { name: "service", label: "Prefer the nodes of this service", hint: "None" },
    ],
    command: ({ ip, service }) => shoal("address", "create", service ? ["--service", service] : [], ip || "IP"),
    run: ({ ip, service }) => request("POST", "/v1/addresses", { ip, service: service || null }),
  });

/** @param {string} ip */
const removeAddress = (ip) =>
  action("Remove", {
    title: `Remove the address ${ip}`,
    explanation: "No node answers on it afterwards.",
    danger: true,
    command: () => shoal("address", "rm", ip),
    run: () => request("DELETE", `/v1/addresses/${encodeURIComponent(ip)}`),
  });
