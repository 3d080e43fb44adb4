// The dialog that searches the objects of the mesh by name, and log lines.

import { state, useQuery } from "../lib/api.js";
import { matches, shortImage } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { seesMesh } from "../lib/rights.js";
import { containerUrl, go, serviceUrl, url } from "../lib/router.js";
import { closeDialog, Dialog } from "../parts/action.js";
import { routeUrl, stackUrl } from "../parts/resource.js";

/** Number of results of each kind. */
const EACH_MAX = 4;
/** Pause in typing after which the logs are searched, in ms. */
const TYPING_REST = 300;

/** @param {{menu: {name: string, path: string}[], onClose: () => void}} props */
export default function Search({ menu, onClose }) {
  const [text, setText] = useState("");
  const [selected, setSelected] = useState(0);
  const results = useResults(text.trim(), menu);
  const index = Math.min(selected, results.length - 1);
  useEffect(() => document.getElementById(`result-${index}`)?.scrollIntoView({ block: "nearest" }), [index]);
  /**
   * @param {Event} event
   * @param {string} href
   */
  const open = (event, href) => {
    closeDialog(event);
    go(href);
  };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    if (event.key === "ArrowDown") setSelected((index + 1) % results.length);
    else if (event.key === "ArrowUp") setSelected((index + results.length - 1) % results.length);
    else if (event.key === "Enter") open(event, results[index].href);
    else return;
    event.preventDefault();
  };
  /** @param {{target: HTMLInputElement}} event */
  const onInput = (event) => {
    setText(event.target.value);
    setSelected(0);
  };
  return html`<${Dialog} title="Search" onClose=${onClose}>
    <input role="combobox" aria-label="Search everything" aria-expanded="true" aria-controls="results"
      aria-activedescendant="result-${index}" placeholder="Stacks, services, routes, nodes, log lines, …"
      autocomplete="off" value=${text} onInput=${onInput} onKeyDown=${onKeyDown} />
    <ul class="results" id="results" role="listbox" aria-label="Results">
      ${results.map(
        ({ kind, name, href }, at) => html`<li id="result-${at}" role="option" aria-selected=${at === index}
          onClick=${(/** @type {Event} */ event) => open(event, href)}><small>${kind}</small>${name}</li>`,
      )}
    </ul>
    <div class="row end"><button onClick=${closeDialog}>Close</button></div>
  <//>`;
}

/**
 * @param {string} text
 * @param {{name: string, path: string}[]} menu
 */
function useResults(text, menu) {
  const mesh = state.session?.mesh;
  /** @type {Api.ServiceView[]} */
  const services = useQuery(mesh && "/v1/services", Infinity).data ?? [];
  /** @type {Api.NodeView[]} */
  const nodes = useQuery(mesh && "/v1/nodes", Infinity).data ?? [];
  /** @type {Api.ContainerView[]} */
  const containers = useQuery("/v1/containers?removed=0", Infinity).data?.containers ?? [];
  /** @type {Api.ImageView[]} */
  const images = useQuery(seesMesh() && "/v1/images", Infinity).data?.images ?? [];
  const resources = useResources(!!text);
  const [rested, setRested] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setRested(text), TYPING_REST);
    return () => clearTimeout(timer);
  }, [text]);
  const q = `"${rested.replace(/["\\]/g, "\\$&")}"`;
  /** @type {Api.LogLine[]} */
  const lines =
    useQuery(rested.length > 2 && url("/v1/observe/logs", { q, since: "1h", limit: EACH_MAX }), Infinity).data?.lines ??
    [];

  const pages = menu.map(({ name, path }) => ({ kind: "Page", name, href: path, id: "" }));
  if (!text) return pages;
  const kinds = [
    services.map(
      ({
        service: {
          spec: { name },
        },
      }) => ({ kind: "Service", name, href: serviceUrl(name), id: "" }),
    ),
    nodes.map(({ name, id }) => ({ kind: "Node", name, href: url("/nodes", { q: name }), id })),
    containers.map(({ name, id, node }) => ({
      kind: "Container",
      name: `${name} on ${node}`,
      href: containerUrl(id, node),
      id,
    })),
    images.flatMap(({ tags }) =>
      tags.map((tag) => ({ kind: "Image", name: shortImage(tag), href: url("/images", { q: tag }), id: "" })),
    ),
    ...resources,
    pages,
  ];
  return [
    ...kinds.flatMap((all) =>
      all.filter(({ name, id }) => matches(text, name) || (text.length > 3 && id.startsWith(text))).slice(0, EACH_MAX),
    ),
    { kind: "Logs", name: `Search all logs for ${text}`, href: url("/logs", { q: text, since: "24h" }) },
    ...lines
      .filter((line) => matches(text, line.text))
      .map((line) => ({
        kind: "Log line",
        name: line.text.slice(0, 160),
        href: url("/logs", { q, container: line.container.slice(0, 12) }),
      })),
  ];
}

/**
 * Returns the results of each kind that has only a name.
 * @param {boolean} wanted False until the user types, because some lists ask every node.
 */
function useResources(wanted) {
  const mesh = wanted && state.session?.mesh;
  /** @param {string | false | undefined} path */
  const useList = (path) => useQuery(path, Infinity).data;
  /** @param {string} path @returns {(name: string) => string} */
  const filtered = (path) => (q) => url(path, { q });
  /** @type {Api.RouteDetails[]} */
  const routes = useList(mesh && "/v1/http-routes")?.routes ?? [];
  /** @type {Api.NetworkView[]} */
  const overlays = useList(mesh && "/v1/networks") ?? [];
  /** @type {Api.AddressView[]} */
  const addresses = useList(mesh && seesMesh() && "/v1/addresses") ?? [];
  const networks = [...overlays.map((view) => view.network), ...(useList(wanted && seesMesh() && "/v1/host-networks")?.networks ?? [])];
  /** @type {[string, {name: string}[] | undefined, (name: string) => string][]} */
  const kinds = [
    ["Stack", useList(mesh && "/v1/stacks"), stackUrl],
    ["Route", routes.map((details) => details.route), routeUrl],
    ["Certificate", useList(mesh && seesMesh() && "/v1/certificates"), filtered("/certificates")],
    ["Network", networks, filtered("/networks")],
    ["Address", addresses.map(({ ip }) => ({ name: ip })), filtered("/networks")],
    ["Volume", useList(wanted && "/v1/volumes")?.volumes, filtered("/volumes")],
    ["Secret", useList(mesh && "/v1/secrets"), filtered("/secrets")],
    ["Repository", useList(wanted && "/v1/registry/repositories"), (name) => `/registry/${name}`],
    ["Project", useList(wanted && "/v1/projects"), (name) => `/projects/${name}`],
    ["Config", useList(mesh && "/v1/configs"), filtered("/secrets")],
  ];
  return kinds.map(([kind, all = [], href]) =>
    [...new Set(all.map(({ name }) => name))].map((name) => ({ kind, name, href: href(name), id: "" })),
  );
}
