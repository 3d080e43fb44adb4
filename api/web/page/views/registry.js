// The repositories of the registry, the tags of one, and the storage that each project uses.

import { request, useQuery, withoutQueries } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, bytes, matches, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { seesMesh } from "../lib/rights.js";
import { go, param, url } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Heading, Meter, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { actionColumn, ConditionsOf, listing } from "../parts/resource.js";
import { badge } from "../parts/status.js";

/** @param {{name: string, mesh: boolean}} props `name` is a repository, or "" for all. */
export default function Registry({ name, mesh }) {
  /** @type {Api.RegistryView | undefined} */
  const registry = useQuery("/v1/registry", 10_000).data;
  return name
    ? html`<${Tags} repository=${name} host=${registry?.host} />`
    : html`<${Repositories} registry=${registry} mesh=${mesh} />`;
}

/** @param {{registry?: Api.RegistryView, mesh: boolean}} props */
function Repositories({ registry, mesh }) {
  /** @type {{data?: Api.RepositoryView[], error?: Error}} */
  const { data, error } = useQuery("/v1/registry/repositories", 10_000);
  const rows = data?.filter(({ name }) => matches(param("q"), name));
  const start = mesh ? "shoal registry enable registry.example.com" : "shoal image serve";
  const command = registry?.is_enabled ? `shoal push ${registry.host}/PROJECT/NAME` : start;
  return html`<${Heading} title="Registry" detail=${registry?.host}>
      <${Filter} label="Search repositories" />
      ${mesh && seesMesh() && html`<a class="button" href="/images">Mirrors</a>`}
    <//>
    <${ConditionsOf} types=${["mirror"]} />
    <div class="card">
      ${listing({ rows, error, empty: "There are no repositories.", command }, (rows) =>
        table("Repositories", rows, ({ name }) => name, [
          ["Name", ({ name }) => html`<a href=${`/registry/${name.split("/").map(encodeURIComponent).join("/")}`}>${name}</a>`, "long"],
          ["Tags", ({ tags }) => tags, "number"],
          ["Size", (view) => bytes(view.bytes), "number"],
          ["Pushed", pushed, "number optional"],
        ]),
      )}
    </div>
    ${!!registry?.projects.length && html`<${Storage} projects=${registry.projects} />`}`;
}

/** @param {{pushed_ms: number}} view */
const pushed = ({ pushed_ms }) => (pushed_ms ? ago(pushed_ms) : "–");

/** @param {{projects: Api.RegistryUsage[]}} props */
const Storage = ({ projects }) =>
  html`<${Card} title="Storage">
    ${table("Storage", projects, ({ project }) => project, [
      ["Project", ({ project }) => project || "Without a project"],
      ["Repositories", ({ repositories }) => repositories, "number"],
      [
        "Used",
        ({ bytes: used, quota_bytes: quota }) =>
          quota ? html`<${Meter} share=${used / quota}>${bytes(used)} of ${bytes(quota)}<//>` : bytes(used),
      ],
    ])}
  <//>`;

/** @param {{repository: string, host?: string | null}} props */
function Tags({ repository, host }) {
  /** @type {{data?: Api.TagView[], error?: Error}} */
  const { data, error } = useQuery(url("/v1/registry/tags", { repository }), 10_000);
  const rows = data?.filter(({ tag, digest }) => matches(param("q"), tag, digest));
  return html`<${Heading} title=${repository} detail=${host && html`<code>shoal pull ${host}/${repository}:TAG</code>`}>
      <${Filter} label="Search tags" />${data && removeRepository(repository, data.length)}
    <//>
    <div class="card">
      ${listing({ rows, error, empty: "The repository has no tags." }, (rows) =>
        table("Tags", rows, ({ tag }) => tag, [
          ["Tag", ({ tag, digest }) => html`${tag}<small class="mono" title=${digest}>${digest.slice(0, 19)}</small>`, "long"],
          [
            "State",
            ({ is_in_use, has_artifacts, is_immutable }) =>
              html`${is_in_use && badge(["good", "in use"])} ${has_artifacts && badge(["good", "artifacts"])}
              ${" "}${is_immutable && badge(["idle", "immutable"])}`,
          ],
          ["Size", (view) => bytes(view.bytes), "number"],
          ["Pushed", pushed, "number optional"],
          actionColumn((view) => !view.is_immutable && removeTag(repository, view.tag), repository),
        ]),
      )}
    </div>`;
}

/** @param {string} repository @param {string} tag */
const removeTag = (repository, tag) =>
  action("Delete", {
    title: `Delete ${repository}:${tag}`,
    explanation: "The image stays available by its digest until retention deletes it.",
    owner: repository,
    danger: true,
    command: () => shoal("registry", "rm", `${repository}:${tag}`),
    run: () => request("DELETE", url("/v1/registry/tags", { repository, tag })),
  });

/** @param {string} repository @param {number} tags */
const removeRepository = (repository, tags) =>
  action("Delete repository", {
    title: `Delete the repository ${repository}`,
    explanation: `Its ${plural(tags, "tag")} and all of its images cannot be restored.`,
    owner: repository,
    role: "administrator",
    danger: true,
    command: () => shoal("registry", "rm", "--all", repository),
    run: () =>
      withoutQueries(async () => {
        const answer = await request("DELETE", url("/v1/registry/repositories", { repository }));
        go("/registry");
        return answer;
      }),
  });
