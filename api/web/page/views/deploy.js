// Plans and deploys a stack from a compose file. The files stay in this tab's memory until they are
// sent, because they may hold secrets.

import { request, update } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { may } from "../lib/rights.js";
import { go, param, url } from "../lib/router.js";
import { base64, FILE_BYTES_MAX } from "../parts/action.js";
import { Card, Command, Empty, Heading } from "../parts/basics.js";
import { stackUrl } from "../parts/resource.js";
import { Steps } from "../parts/stack-plan.js";

/**
 * @typedef {object} Draft
 * @property {string} name
 * @property {string} compose
 * @property {string} variables The content of `.env`.
 * @property {{path: string, data: string}[]} files Further files, as base64.
 * @property {boolean} prune
 * @property {string} resolve
 */

/** @typedef {{target: HTMLInputElement}} Edit */

const EXAMPLE = "services:\n  web:\n    image: nginx:${TAG}\n    ports: [8080:80]";
const RESOLVE = { always: "On every deploy", changed: "If the tag in the file has changed", never: "Never" };

export default function Deploy() {
  return html`<${Heading} title="Deploy a stack" />
    ${
      may("developer")
        ? html`<${Form} />`
        : html`<div class="card"><${Empty} command="shoal stack deploy -c compose.yaml shop">
            This needs the role developer in a project.<//></div>`
    }`;
}

function Form() {
  /** @type {Draft} */
  const empty = { name: param("stack"), compose: "", variables: "", files: [], prune: false, resolve: "always" };
  const [draft, setDraft] = useState(empty);
  const [result, setResult] = useState(/** @type {{of?: Draft, plan?: Api.UploadedStack, problem?: string}} */ ({}));
  const [busy, setBusy] = useState(false);
  const report = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => void (result.of && report.current?.scrollIntoView({ block: "nearest" })), [result]);
  /** @param {Partial<Draft>} changes */
  const edit = (changes) => setDraft((old) => ({ ...old, ...changes }));
  /**
   * Runs one piece of work at a time, and shows its failure.
   * @param {() => Promise<unknown>} work
   */
  const attempt = async (work) => {
    if (busy) return;
    setBusy(true);
    await work().catch((error) => setResult({ of: draft, problem: error.message }));
    setBusy(false);
  };
  /** @param {Event} event */
  const plan = (event) => {
    event.preventDefault();
    attempt(async () => setResult({ of: draft, plan: await send(draft, true) }));
  };
  const deploy = async () => {
    const { name, change } = await send(draft, false);
    const outcome = change.release ? `Release ${change.release.number} of stack ${name} has begun` : `Stack ${name} is up to date`;
    update({ outcome: [outcome, ...change.warnings] });
    go(stackUrl(name));
  };
  // A plan holds only for the draft from which it was made.
  const planned = result.of === draft ? result.plan : undefined;
  return html`<div class="columns deploy">
    <form class="card padded stack" onSubmit=${plan}>
      <${Fields} draft=${draft} edit=${edit} attempt=${attempt} />
      <div class="row end"><button class=${planned ? "" : "primary"} aria-disabled=${busy}>Plan</button></div>
    </form>
    <div ref=${report}>
      <${Card} title=${planned ? `Plan for ${planned.name}` : "Plan"}>
        <div class="padded stack">
          <div class="stack" role="status">
            ${result.problem && html`<div class="notice bad lines">${result.problem}</div>`}
            ${planned && html`<${Steps} change=${planned.change} />`}
            ${busy && html`<p class="muted">Working…</p>`}
            ${!busy && !planned && !result.problem && html`<p class="muted">The plan shows what a deploy would change.</p>`}
          </div>
          <small>In a folder with these files, this command does the same:</small>
          <${Command} text=${command(draft, planned ? "deploy" : "plan")} />
          ${
            planned &&
            html`<div class="row end">
              <button class="primary" aria-disabled=${busy} onClick=${() => attempt(deploy)}>Deploy</button>
            </div>`
          }
        </div>
      <//>
    </div>
  </div>`;
}

/**
 * @param {{draft: Draft, edit: (changes: Partial<Draft>) => void, attempt: (work: () =>
 *   Promise<unknown>) => void}} props
 */
function Fields({ draft, edit, attempt }) {
  /** @param {"name" | "compose" | "variables" | "resolve"} key */
  const bind = (key) => ({
    value: draft[key],
    onInput: (/** @type {Edit} */ event) => edit({ [key]: event.target.value }),
    spellcheck: false,
    autocomplete: "off",
  });
  /** @param {Edit} event */
  const upload = ({ target }) => {
    const chosen = [...(target.files ?? [])];
    target.value = "";
    attempt(async () => edit(await withFiles(draft, chosen)));
  };
  /** @param {number} index @param {Draft["files"]} replacement */
  const replace = (index, ...replacement) => edit({ files: draft.files.toSpliced(index, 1, ...replacement) });
  return html`<label class="stack">Name<input placeholder="The name in the compose file" ...${bind("name")} /></label>
    <label class="stack">Compose file
      <textarea rows="14" wrap="off" required placeholder=${EXAMPLE} ...${bind("compose")}></textarea>
    </label>
    <label class="stack">Variables, as in .env<textarea rows="3" placeholder="TAG=1.27" ...${bind("variables")}></textarea></label>
    <label class="stack">Upload files<input type="file" multiple onChange=${upload} /></label>
    <small>
      Upload the compose file, and each file that it names, under the path that it uses. The node reads none of its own.
    </small>
    ${draft.files.map(
      (file, index) => html`<div class="row">
        <input class="grow mono" aria-label="Path of file ${index + 1}" required value=${file.path}
          onInput=${(/** @type {Edit} */ event) => replace(index, { ...file, path: event.target.value })} />
        <button type="button" aria-label="Leave out ${file.path}" onClick=${() => replace(index)}>Leave out</button>
      </div>`,
    )}
    <label class="stack">Resolve image tags to digests
      <select ...${bind("resolve")}>
        ${Object.entries(RESOLVE).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
      </select>
    </label>
    <label class="check">
      <input type="checkbox" checked=${draft.prune} onChange=${() => edit({ prune: !draft.prune })} />
      Remove the services and networks that the file lacks
    </label>`;
}

/**
 * Adds chosen files to a draft. A compose file and `.env` go into their fields, and so does a
 * single YAML file of any name while the first field is empty.
 * @param {Draft} draft
 * @param {File[]} chosen
 */
async function withFiles(draft, chosen) {
  let { compose, variables, files } = draft;
  const yaml = chosen.filter(({ name }) => /\.ya?ml$/.test(name));
  const main = yaml.find(({ name }) => /^(docker-)?compose\.ya?ml$/.test(name)) ?? (!compose && yaml.length === 1 && yaml[0]);
  for (const file of chosen) {
    if (file.size > FILE_BYTES_MAX) throw new Error(`The file ${file.name} is larger than 2 MiB.`);
    if (file === main) compose = await file.text();
    else if (file.name === ".env") variables = await file.text();
    else files = [...files.filter(({ path }) => path !== file.name), { path: file.name, data: await base64(file) }];
  }
  return { compose, variables, files };
}

/**
 * @param {Draft} draft
 * @param {boolean} dry_run
 * @returns {Promise<Api.UploadedStack>}
 */
async function send({ name, compose, variables, files, prune, resolve }, dry_run) {
  const all = {
    ...Object.fromEntries(files.map(({ path, data }) => [path, data])),
    "compose.yaml": await base64(new Blob([compose])),
    ...(variables && { ".env": await base64(new Blob([variables])) }),
  };
  return request("POST", url("/v1/stacks", { prune, dry_run }), { name: name || null, files: all, resolve_image: resolve });
}

/** @param {Draft} draft @param {string} verb */
const command = ({ name, prune, resolve }, verb) =>
  shoal("stack", verb, prune ? ["--prune"] : [], resolve === "always" ? [] : ["--resolve-image", resolve], name || []);
