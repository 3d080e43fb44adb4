// The map: nodes grouped by site, with a box for each task. A slider moves it back in time.

import { useQuery } from "../lib/api.js";
import { ago, byName, clock, COLORS, matches, plural } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { changed, containerUrl, go, param, serviceUrl, url } from "../lib/router.js";
import { Pending } from "./basics.js";
import { availabilityAction } from "./node-actions.js";
import { iso } from "./range.js";
import { badge, hasEnded, nodeStatus, taskStatus } from "./status.js";

/** Time for which the slider must rest before the map follows it, in ms. */
const SLIDER_REST = 120;

/** @param {{current: Api.NodeView[]}} props The nodes as they are now, for their actions. */
export function TaskMap({ current }) {
  const at = Date.parse(param("at")) || null;
  /** @type {{data?: Api.TasksView, error?: Error}} */
  const { data, error } = useQuery(url("/v1/observe/tasks", { at: at && iso(at) }), at ? Infinity : 1500);
  if (!data)
    return html`<${Pending} error=${error} />${at && html`<p><a href=${changed({ at: "" })}>Show the present</a></p>`}`;
  const nodes = data.nodes.filter((node) => node.liveness !== "left").sort(byName);
  const services = [...new Set(data.tasks.map((task) => task.service))].sort();
  /** @param {string} service */
  const color = (service) => COLORS[services.indexOf(service) % COLORS.length];
  const tasks = data.tasks
    .filter((task) => isCurrent(task, data.tasks) && matches(param("q"), task.name, task.image))
    .sort(byName);
  return html`<${Slider} at=${at} oldest=${data.oldest_ms} />
    <ul class="legend" aria-label="Services">
      ${services.map((name) => html`<li><span class="dot" style=${{ background: color(name) }}></span>${name}</li>`)}
    </ul>
    ${[...new Set(nodes.map((node) => node.site))].sort().map(
      (site) => html`<h2>Site ${site}</h2>
        <div class="map">
          ${nodes
            .filter((node) => node.site === site)
            .map(
              (node) => html`<${Node} key=${node.id} node=${node} color=${color}
                tasks=${tasks.filter((task) => task.node_id === node.id)}
              live=${!at && current.find(({ id }) => id === node.id)} />`,
            )}
        </div>`,
    )}`;
}

/**
 * A task is shown until it ends, and a failed one until it is replaced.
 * @param {Api.Task} task
 * @param {Api.Task[]} all
 */
function isCurrent(task, all) {
  if (task.phase !== "failed") return !hasEnded(task.phase);
  const attempts = all.filter((other) => other.name === task.name);
  return attempts.every((other) => hasEnded(other.phase) && other.id <= task.id);
}

/**
 * @param {{node: Api.NodeState, tasks: Api.Task[], live?: Api.NodeView, color: (service: string) =>
 *   string}} props
 */
function Node({ node, tasks, live, color }) {
  const status = nodeStatus(node);
  return html`<section class="card ${node.liveness === "down" ? "lost" : ""}">
    <div class="row">
      <h3>${node.name}</h3>${badge(status)}
      <small class="fill">${plural(tasks.length, node.liveness === "down" ? "lost replica" : "replica")}</small>
        ${live && availabilityAction(live)}
    </div>
    <ul class="tasks padded">
      ${tasks.map((task) => {
        const [tone, text] = taskStatus(task, node.liveness);
        return html`<li key=${task.id}>
          <a class="task ${tone}" style=${{ "--service": color(task.service) }} title=${task.message || task.image}
            href=${task.container && text !== "lost" ? containerUrl(task.container, node.id) : serviceUrl(task.service)}>
            ${task.name.replace(`.${node.id}`, "")}<small><span class="dot"></span> ${text}</small>
          </a>
        </li>`;
      })}
    </ul>
  </section>`;
}

/** @param {{at: number | null, oldest: number}} props `at` is null for the present. */
function Slider({ at, oldest }) {
  const [dragged, setDragged] = useState(/** @type {{at: number | null} | null} */ (null));
  useEffect(() => {
    if (!dragged) return;
    const timer = setTimeout(() => {
      go(changed({ at: dragged.at && iso(dragged.at) }), true);
      setDragged(null);
    }, SLIDER_REST);
    return () => clearTimeout(timer);
  }, [dragged]);
  const shown = dragged ? dragged.at : at;
  const [first, last] = [Math.ceil(oldest / 1000), Math.ceil(Date.now() / 1000)];
  const text = shown ? `${clock(shown)}, ${ago(shown)}` : "Now";
  /** @param {{target: HTMLInputElement}} event */
  const move = ({ target }) => setDragged({ at: target.value === target.max ? null : target.valueAsNumber * 1000 });
  return html`<div class="card padded row">
    <small>${clock(oldest)}</small>
    <input class="grow" type="range" aria-label="Time" aria-valuetext=${text} min=${first} max=${last}
      value=${shown ? shown / 1000 : last} onInput=${move} />
    <span class="moment number">${text}</span>
    <button aria-pressed=${!shown} onClick=${() => setDragged({ at: null })}>Live</button>
  </div>`;
}
