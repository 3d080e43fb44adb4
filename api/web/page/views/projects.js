// The projects, and the limits and members of one.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { bytes, matches, number } from "../lib/format.js";
import { html } from "../lib/html.js";
import { may, ROLES } from "../lib/rights.js";
import { param, url } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Heading, Pending, table } from "../parts/basics.js";
import { Facts, Filter } from "../parts/fields.js";
import { actionColumn, listing, several } from "../parts/resource.js";

/** @param {string} project */
const path = (project) => `/v1/projects/${encodeURIComponent(project)}`;
/** @param {string} project @param {string} member */
const memberPath = (project, member) => `${path(project)}/members/${encodeURIComponent(member)}`;
/** @param {Api.ProjectView} view */
const visibility = (view) => (view.is_public ? "public" : "private");

/** @param {{name: string}} props `name` is a project, or "" for all. */
export default function Projects({ name }) {
  return name ? html`<${Project} name=${name} />` : html`<${List} />`;
}

function List() {
  /** @type {{data?: Api.ProjectView[], error?: Error}} */
  const { data, error } = useQuery("/v1/projects", 5000);
  const rows = data?.filter(({ name, members }) => matches(param("q"), name, ...Object.keys(members)));
  const empty = "A project lets a team use its own part of the mesh and the registry.";
  return html`<${Heading} title="Projects"><${Filter} label="Filter by name or member" /><//>
    <div class="card">
      ${listing({ rows, error, empty, command: "shoal project create shop" }, (rows) =>
        table("Projects", rows, ({ name }) => name, [
          ["Name", ({ name }) => html`<a href=${`/projects/${encodeURIComponent(name)}`}>${name}</a>`],
          ["Images", visibility],
          ["Members", ({ members }) => several(Object.keys(members))],
        ]),
      )}
    </div>`;
}

/** @param {{name: string}} props */
function Project({ name }) {
  /** @type {{data?: Api.ProjectView, error?: Error}} */
  const { data, error } = useQuery(path(name), 5000);
  return html`<${Heading} title=${name}><a class="button" href=${url("/registry", { q: name })}>Repositories</a><//>
    ${data ? html`<${Members} ...${data} /><${Limits} ...${data} />` : html`<${Pending} error=${error} />`}`;
}

/** @param {Api.ProjectView} props */
function Members({ name, members }) {
  const rows = Object.entries(members);
  return html`<${Card} title="Members" tools=${may("administrator", name) && addMember(name)}>
    ${listing({ rows, empty: "The project has no members." }, (rows) =>
      table("Members", rows, ([member]) => member, [
        ["Member", ([member]) => member, "long"],
        ["Role", ([, role]) => role],
        actionColumn(([member, role]) => html`${changeRole(name, member, role)}${removeMember(name, member)}`, name, "administrator"),
      ]),
    )}
  <//>`;
}

/** @param {Api.ProjectView} view */
function Limits(view) {
  const { cpu_nanos, memory_bytes, replicas, storage_bytes, disk_bytes } = view.quota;
  /** @param {number | null | undefined} limit @param {(value: number) => string} show */
  const shown = (limit, show) => (typeof limit === "number" ? show(limit) : "no limit");
  return html`<${Card} title="Limits">
    <${Facts} facts=${[
      ["Images", visibility(view)],
      ["Host names", several(view.hosts)],
      ["Ports", several(view.ports.map(({ first, last }) => (first === last ? first : `${first}-${last}`)))],
      ["CPUs", shown(cpu_nanos, (nanos) => number(nanos / 1e9))],
      ["Memory", shown(memory_bytes, bytes)],
      ["Replicas", shown(replicas, number)],
      ["Storage", shown(storage_bytes, bytes)],
      ["Disk of each node", shown(disk_bytes, bytes)],
    ]} />
  <//>`;
}

/**
 * Returns the parts of a plan that gives a role to a member. Without `member`, a field names it.
 * @param {string} project
 * @param {string} [member]
 * @returns {Omit<import("../parts/action.js").Plan, "title">}
 */
const grant = (project, member) => ({
  owner: project,
  role: "administrator",
  command: ({ name, role }) => shoal("project", "member", "add", project, member ?? (name || "USER"), "--role", role),
  run: ({ name, role }) => request("PUT", memberPath(project, member ?? name.trim()), { role }),
});

/** @param {string} value */
const roleField = (value) => ({ name: "role", label: "Role", value, options: ROLES.map((role) => [role, role]) });

/** @param {string} project */
const addMember = (project) =>
  action("Add member", {
    ...grant(project),
    title: `Add a member to ${project}`,
    fields: [{ name: "name", label: "User, or group:NAME", hint: "anna", required: true }, roleField("viewer")],
  });

/** @param {string} project @param {string} member @param {string} role */
const changeRole = (project, member, role) =>
  action("Change role", { ...grant(project, member), title: `Change the role of ${member}`, fields: [roleField(role)] });

/** @param {string} project @param {string} member */
const removeMember = (project, member) =>
  action("Remove", {
    title: `Remove ${member} from ${project}`,
    owner: project,
    role: "administrator",
    danger: true,
    command: () => shoal("project", "member", "rm", project, member),
    run: () => request("DELETE", memberPath(project, member)),
  });
