// One container: graphs, log, processes, exits and a terminal. It also shows removed containers.

import { request, useQuery } from "../lib/api.js";
import { commandLine, shoal } from "../lib/command.js";
import { ago, bytes, percent, shortImage } from "../lib/format.js";
import { html, useEffect, useRef, useState } from "../lib/html.js";
import { param, serviceUrl, url } from "../lib/router.js";
import { action, restricted } from "../parts/action.js";
import { Card, Heading, Notice, Pending, table, Time } from "../parts/basics.js";
import { ContainerGraphs } from "../parts/container-graphs.js";
import { Facts, tags } from "../parts/fields.js";
import { LogCard } from "../parts/log.js";
import { currentRange, iso, RangePicker, sinceCreation } from "../parts/range.js";
import { badge, containerStatus } from "../parts/status.js";

/** An ended container opens with this much time before its end, in ms. */
const BEFORE_END = 5 * 60_000;

/** @param {{name: string, mesh: boolean}} props The id or name as it is written in the address. */
export default function Container({ name, mesh }) {
  // Once the node is known, only that node is asked.
  const known = useRef(mesh ? param("node") : "");
  /** @type {{data?: Api.ContainerDetails, error?: Error}} */
  const { data: container, error } = useQuery(
    url(`/v1/containers/${encodeURIComponent(name)}`, { node: mesh && known.current }),
  );
  if (container) known.current = mesh ? container.node_id : "";
  const [terminal, setTerminal] = useState(false);
  const button = useRef(/** @type {HTMLElement | null} */ (null));
  const running = container?.status === "running";
  const detail = container && `${shortImage(container.image)} on ${container.node}`;
  return html`<${Heading} title=${container?.name ?? name} badge=${container && badge(containerStatus(container))}
    detail=${detail}>
      ${
        (running || terminal) &&
        html`<button ref=${button} data-action aria-pressed=${terminal} ...${restricted({ owner: container && ownerOf(container) })}
        onClick=${() => setTerminal(!terminal)}>Terminal</button>`
      }
      ${container && container.status !== "removed" && actions(container, mesh)}
    <//>
    ${terminal && container && html`<${Terminal} container=${container} mesh=${mesh}
      onLeave=${() => button.current?.focus()} />`}
    ${container ? html`<${Details} container=${container} />` : html`<${Pending} error=${error} />`}`;
}

/** Only the replicas of a service belong to a project. @param {Api.ContainerDetails} container */
const ownerOf = ({ service, instance }) => (instance && service) || undefined;

/**
 * @param {Api.ContainerDetails} container
 * @param {boolean} mesh
 */
function actions(container, mesh) {
  const { id, name, node, node_id, status, instance } = container;
  const explanation = [mesh && `The command must run on ${node}.`, instance && "The service may replace this replica."];
  /** @param {string} label */
  const button = (label, verb = label.toLowerCase()) =>
    action(label, {
      title: `${label} ${name}`,
      owner: ownerOf(container),
      explanation: explanation.filter(Boolean).join(" "),
      danger: verb === "stop",
      command: () => shoal(verb, name),
      run: () => request("POST", url(`/v1/containers/${encodeURIComponent(id)}/${verb}`, { node: mesh && node_id })),
    });
  const stopped = status === "exited" || status === "created";
  // The mesh starts the replicas of a service.
  return stopped ? [null, !instance && button("Start")] : [!instance && button("Restart"), button("Stop")];
}

/** @param {{container: Api.ContainerDetails, mesh: boolean, onLeave: () => void}} props */
function Terminal({ container: { id, node, node_id, name, instance }, mesh, onLeave }) {
  const screen = useRef(/** @type {HTMLElement | null} */ (null));
  const [ended, setEnded] = useState("");
  useEffect(() => {
    const opened = import("../parts/terminal.js").then(
      ({ openTerminal }) =>
        screen.current && openTerminal(screen.current, { id, node: node_id, onEnd: setEnded, onLeave }),
      () => setEnded("The terminal could not be loaded. Reload the page."),
    );
    return () => void opened.then((close) => close?.());
  }, [id]);
  const command = instance ? shoal("service", "exec", "-it", instance, "sh") : shoal("exec", "-it", name, "sh");
  const tools = html`<small role="status">${ended || html`<kbd>Shift</kbd> <kbd>Esc</kbd> leaves the terminal`}</small>
    <code class="muted long">${command}</code>${mesh && !instance && html`<small>on ${node}</small>`}`;
  return html`<${Card} title="Terminal"
    tools=${tools}><div class="terminal-screen"><div ref=${screen}></div></div><//>`;
}

/** @param {{container: Api.ContainerDetails}} props */
function Details({ container }) {
  const { id, status, finished_ms, exit_code, oom_killed, error, limits, processes, exits } = container;
  const end = ["exited", "removed", "dead"].includes(status) && finished_ms;
  const range = end
    ? currentRange(iso(end - BEFORE_END), iso(end + 5000))
    : currentRange(sinceCreation(container.created_ms));
  return html`${
    end &&
    html`<${Notice} tone=${exit_code || oom_killed ? "bad" : "idle"}>
      The container exited ${ago(end)} with code ${exit_code}.
      ${oom_killed && " The kernel killed one of its processes for lack of memory."} ${error}
    <//>`
  }
    ${!end && error && html`<${Notice} tone="bad">${error}<//>`}
    <div class="row end"><${RangePicker} range=${range} /></div>
    <${ContainerGraphs} label="id" value=${id} range=${range} limits=${limits}
      marks=${exits.map(({ at_ms }) => ({ at: at_ms }))} />
    <${LogCard} scope=${{ container: id.slice(0, 12) }} range=${range} />
    ${
      processes.length > 0 &&
      html`<${Card} title="Processes">
      ${table("Processes", processes, (process) => `${process.pid}`, [
        ["PID", (process) => process.pid],
        ["User", (process) => process.user, "optional"],
        ["State", (process) => process.state, "optional"],
        ["CPU", (process) => percent(process.cpu_percent / 100), "number"],
        ["Memory", (process) => bytes(process.memory_bytes), "number"],
        ["Command", (process) => process.command, "long mono"],
      ])}
    <//>`
    }
    <div class="columns">
      <${Configuration} container=${container} />
      ${
        exits.length > 0 &&
        html`<${Card} title="Exits">
        ${table("Exits", [...exits].reverse(), (exit) => `${exit.at_ms}`, [
          ["Time", (exit) => html`<${Time} ms=${exit.at_ms} />`],
          ["Code", ({ code }) => (code > 128 && code < 193 ? `${code} (signal ${code - 128})` : code)],
        ])}
      <//>`
      }
    </div>`;
}

/** @param {{container: Api.ContainerDetails}} props */
function Configuration({ container }) {
  const { id, service, instance, command, env, mounts, started_ms, removed_ms } = container;
  return html`<${Card} title="Configuration">
    <${Facts} facts=${[
      ["ID", html`<code>${id}</code>`],
      ["Image", container.image],
      ["Service", service && instance ? html`<a href=${serviceUrl(service)}>${service}</a>` : service],
      ["Command", command.length > 0 && html`<code>${commandLine(command)}</code>`],
      ["Started", started_ms && html`<${Time} ms=${started_ms} />`],
      ["Removed", removed_ms && html`<${Time} ms=${removed_ms} />`],
      ["Restarts", container.restart_count],
      ["Ports", container.ports.join(", ")],
      ["Addresses", container.addresses.join(", ")],
      ["Mounts", mounts.map((mount) => `${mount.source ?? ""}:${mount.target}`).join(", ")],
      ["Environment", env.length > 0 && env.map((entry) => html`<span class="tag">${entry.split("=")[0]}</span>`)],
      ["Labels", tags(container.labels)],
    ]} />
  <//>`;
}
