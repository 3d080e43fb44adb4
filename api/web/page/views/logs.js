// Log search over all nodes, with a histogram and the fields of JSON lines as filters.

import { refresh, request, update, useQuery, useStream } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { bytes, plural } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { changed, go, param, url } from "../lib/router.js";
import { repeated } from "../parts/action.js";
import { Card, Command, Empty, Heading, Notice, Pending } from "../parts/basics.js";
import { Select } from "../parts/fields.js";
import { BUCKETS, fieldTerm, Histogram, LogLines, source, Truncation, WITHOUT_CHECKS } from "../parts/log.js";
import { searchAlert } from "../parts/new-alert.js";
import { currentRange, RangePicker } from "../parts/range.js";

/** Number of lines on the screen while following. */
const FOLLOWED_MAX = 300;
/** Number of lines in a download: the most that one answer holds. */
const DOWNLOAD_MAX = 5000;

/**
 * @typedef {{q: string, service: string, container: string, node: string, since: string, until:
 *   string}} Search
 */

/** @param {{mesh: boolean}} props */
export default function Logs({ mesh }) {
  const range = currentRange();
  const checks = !!param("checks") || param("q").includes(WITHOUT_CHECKS.slice(1));
  const search = {
    q: withTerms(param("q"), param("source") && `source:${param("source")}`, checks ? "" : WITHOUT_CHECKS),
    service: param("service"),
    container: param("container"),
    node: param("node"),
    ...range,
  };
  const follow = !!param("follow") && !range.until;
  const toggle = () => go(changed({ follow: !follow, before: "", ...(range.until && { since: "", until: "" }) }));
  return html`<${Heading} title="Logs"><${RangePicker} range=${range} /><//>
    <${Form} mesh=${mesh}>
      <button type="button" aria-pressed=${follow} onClick=${toggle}>Follow</button>
      <button type="button" onClick=${() => download(search)}>Download</button>
      ${mesh && searchAlert(alertQuery(search))}
      <label class="row">
        <input type="checkbox" checked=${checks} onChange=${() => go(changed({ checks: !checks, before: "" }))} />
        shoal's own checks
      </label>
    <//>
    ${
      follow
        ? html`<${Followed} key=${JSON.stringify(search)} search=${search} />`
        : html`<${Found} search=${search} />`
    }
    <${Command} text=${command(search, follow)} />`;
}

/** @param {{mesh: boolean, children: unknown}} props */
function Form({ mesh, children }) {
  /** @type {Api.ServiceView[]} */
  const services = useQuery(mesh && "/v1/services", 30_000).data ?? [];
  /** @type {Api.NodeView[]} */
  const nodes = useQuery(mesh && "/v1/nodes", 30_000).data ?? [];
  const [text, setText] = useState(param("q"));
  useEffect(() => setText(param("q")), [param("q")]);
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    if (text === param("q") && !param("before")) refresh();
    else go(changed({ q: text, before: "" }));
  };
  return html`<form class="row" role="search" onSubmit=${submit}>
    <input class="grow mono" type="search" aria-label="Query" placeholder='timeout -healthz level:error "a phrase"'
      value=${text} onInput=${(/** @type {{target: HTMLInputElement}} */ event) => setText(event.target.value)} />
    <button class="primary">Search</button>
    ${
      (mesh || param("service")) &&
      html`<${Select} label="All services" name="service" values=${services.map((view) => view.service.spec.name)} />`
    }
    ${mesh && html`<${Select} label="All nodes" name="node" values=${nodes.map((node) => node.name)} />`}
    ${mesh && html`<${Select} label="All sources" name="source" values=${["container", "access", "gelf"]} />`}
    ${param("container") && html`<${Select} label="All containers" name="container" values=${[]} />`}
    ${children}
  </form>`;
}

/** Narrows a query. @param {string} q @param {...string} terms */
function withTerms(q, ...terms) {
  const added = terms.filter(Boolean);
  return [added.length && q.includes(" OR ") ? `(${q})` : q, ...added].join(" ").trim();
}

/** Returns the address that adds a term to the query. @param {string} term */
const filterUrl = (term) => changed({ q: withTerms(param("q"), term), before: "" });

/** Returns one query for a search and its filters. @param {Search} search */
const alertQuery = ({ q, service, container, node }) =>
  withTerms(q, ...Object.entries({ service, container, node }).map(([name, value]) => value && `${name}:${value}`));

/** @param {{search: Search}} props */
function Found({ search }) {
  const before = param("before");
  /** @type {{data?: Api.LogsView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/observe/logs", { ...search, before, buckets: BUCKETS }), Infinity);
  if (!data) return html`<${Pending} error=${error} />`;
  const { lines = [], fields = [], more, bytes_read = 0, containers = 0 } = data;
  const searched = `Searched ${bytes(bytes_read)} of ${plural(containers, "container")}.`;
  const pages = html`<div class="row">
    <small role="status">${searched}</small>
    ${before && html`<a class="button" href=${changed({ before: "" })}>Newest</a>`}
    ${more && html`<a class="button" href=${changed({ before: lines.at(-1)?.id })}>Older</a>`}
  </div>`;
  return html`<${Truncation} answer=${data} />
    ${
      lines.length > 0 &&
      html`<div class="card"><${Histogram} answer=${data}
      range=${{ since: search.since, until: search.until }} /></div>`
    }
    <div class=${fields.length ? "sidebar" : ""}>
      <${Card} title="Lines" tools=${pages}>
        ${
          lines.length
            ? html`<${LogLines} lines=${lines} tall filterUrl=${filterUrl} />`
            : html`<${Empty}>No line matches in this time range.<//>`
        }
      <//>
      ${fields.length > 0 && html`<${Fields} fields=${fields} />`}
    </div>`;
}

/** @param {{fields: Api.LogField[]}} props */
const Fields = ({ fields }) =>
  html`<${Card} title="Fields of these lines">
    <div class="stack padded values">
      ${fields.map(
        ({ name, values }) => html`<div>
          <h3 class="mono">${name}</h3>
          ${values.map(
            ([value, count]) =>
              html`<a href=${filterUrl(fieldTerm(name, value))}>${value || '""'}<small>${count}</small></a>`,
          )}
        </div>`,
      )}
    </div>
  <//>`;

/** @param {{search: Search}} props */
function Followed({ search }) {
  const [lines, setLines] = useState(/** @type {Api.LogLine[]} */ ([]));
  const [warnings, setWarnings] = useState(/** @type {string[]} */ ([]));
  useStream(url("/v1/observe/logs", { ...search, follow: true, limit: 100 }), (events) => {
    const added = events.flatMap(({ data }) => data.lines ?? []);
    setWarnings(events[events.length - 1].data.warnings ?? []);
    setLines((old) => {
      const unique = new Map([...added, ...old].map((line) => [line.id, line]));
      return [...unique.values()].sort((a, b) => (a.id < b.id ? 1 : -1)).slice(0, FOLLOWED_MAX);
    });
  });
  return html`${warnings.map((text) => html`<${Notice} tone="warn">${text}<//>`)}
    <${Card} title="Lines" tools=${html`<small>New lines appear at the top.</small>`}>
      ${
        lines.length
          ? html`<${LogLines} lines=${lines} tall filterUrl=${filterUrl} />`
          : html`<${Empty}>Waiting for lines…<//>`
      }
    <//>`;
}

/** Saves the newest matching lines as a text file, oldest first. @param {Search} search */
async function download(search) {
  try {
    /** @type {Api.LogsView} */
    const {
      lines = [],
      more,
      warnings = [],
      truncated = [],
    } = await request("GET", url("/v1/observe/logs", { ...search, limit: DOWNLOAD_MAX }));
    const text = lines.reverse().map((line) => `${line.time} ${line.node} ${source(line)} ${line.text}\n`);
    const href = URL.createObjectURL(new Blob(text, { type: "text/plain" }));
    Object.assign(document.createElement("a"), { href, download: "shoal.log" }).click();
    URL.revokeObjectURL(href);
    const rest = more ? ["Older lines match too. The command at the end of the page prints them."] : [];
    update({
      outcome: [
        `Saved ${plural(lines.length, "line")}.`,
        ...rest,
        ...warnings,
        ...truncated.map(({ reason }) => reason),
      ],
    });
  } catch (error) {
    update({ outcome: ["The download failed.", /** @type {Error} */ (error).message] });
  }
}

/**
 * @param {Search} search
 * @param {boolean} follow
 */
function command({ q, ...filters }, follow) {
  const options = Object.entries(filters).flatMap(([name, value]) => repeated(`--${name}`, value ? [value] : []));
  return shoal("grep", options, follow ? ["-f"] : [], q.startsWith("-") ? ["--"] : [], q);
}
