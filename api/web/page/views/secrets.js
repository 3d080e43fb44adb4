// The secrets and configs of the mesh. The page sends values, but never asks for one.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { may } from "../lib/rights.js";
import { param, url } from "../lib/router.js";
import { action, base64 } from "../parts/action.js";
import { Card, Heading, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { actionColumn, listing, serviceLink, several } from "../parts/resource.js";
import { badge } from "../parts/status.js";

/** @typedef {"secret" | "config"} Kind */

/** @type {import("../parts/action.js").Field[]} */
const VALUE = [
  { name: "text", label: "Value", type: "lines" },
  { name: "file", label: "Or a file", type: "file" },
];

/** @param {Kind} kind @param {string} name */
const path = (kind, name) => `/v1/${kind}s/${encodeURIComponent(name)}`;

export default function Secrets() {
  return html`<${Heading} title="Secrets and configs"><${Filter} label="Filter by name or service" /><//>
    <${Files} kind="secret" title="Secrets" command="shoal secret create db-password FILE" />
    <${Files} kind="config" title="Configs" command="shoal config create nginx.conf FILE" />`;
}

/** @param {{kind: Kind, title: string, command: string}} props */
function Files({ kind, title, command }) {
  /** @type {{data?: Api.FileView[], error?: Error}} */
  const { data, error } = useQuery(`/v1/${kind}s`, 5000);
  const rows = data?.filter(({ name, services }) => matches(param("q"), name, ...services));
  return html`<${Card} title=${title} tools=${may("developer") && create(kind)}>
    ${listing({ rows, error, empty: `The mesh has no ${kind}s.`, command }, (rows) =>
      table(title, rows, (view) => view.id, [
        [
          "Name",
          ({ name, templated, has_key }) =>
            html`${name} ${!has_key && badge(["bad", "no key"])}${templated && html`<small>template</small>`}`,
        ],
        ["Version", ({ generation, version }) => html`${generation}<small class="mono">${version.slice(0, 12)}</small>`, "number"],
        ["Changed", (view) => ago(view.updated_ms), "number"],
        ["Used by", (view) => several(view.services.map(serviceLink))],
        actionColumn((view) => html`${rotate(kind, view)}${!view.services.length && remove(kind, view.name)}`, ""),
      ]),
    )}
  <//>`;
}

/** Returns the value in a dialog as base64. @param {Record<string, string>} values */
async function value({ text, file }) {
  if (!text === !file) throw new Error("Give either a value or a file that is not empty.");
  return file || base64(new Blob([text]));
}

/** @param {Kind} kind */
const create = (kind) =>
  action(`Create ${kind}`, {
    title: `Create a ${kind}`,
    owner: "",
    fields: [{ name: "name", label: "Name", required: true }, ...VALUE],
    command: ({ name }) => shoal(kind, "create", name || "NAME", "FILE"),
    run: async (values) => request("POST", `/v1/${kind}s`, { name: values.name, data: await value(values) }),
  });

/** @param {Kind} kind @param {Api.FileView} view */
const rotate = (kind, { name, generation, services }) =>
  action(kind === "secret" ? "Rotate" : "Update", {
    title: `Give the ${kind} ${name} a new value`,
    owner: name,
    explanation: services.length > 0 && `These services replace their replicas: ${services.join(", ")}.`,
    fields: VALUE,
    command: () => shoal(kind, "update", name, "FILE"),
    async run(values) {
      /** @type {Api.FileChange} */
      const change = await request("PATCH", url(path(kind, name), { generation }), { data: await value(values) });
      const unchanged = change.changed ? [] : ["The value was the same as before."];
      return { ...change, warnings: [...unchanged, ...change.failures, ...(change.warnings ?? [])] };
    },
  });

/** @param {Kind} kind @param {string} name */
const remove = (kind, name) =>
  action("Remove", {
    title: `Remove the ${kind} ${name}`,
    owner: name,
    explanation: "A stack can no longer return to a release that used it.",
    danger: true,
    command: () => shoal(kind, "rm", name),
    run: () => request("DELETE", path(kind, name)),
  });
