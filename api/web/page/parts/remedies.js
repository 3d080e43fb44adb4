// Shows the next step of a problem or a risk, with a button for each command that the page can run.

import { request } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { duration } from "../lib/format.js";
import { html, withCode } from "../lib/html.js";
import { serviceUrl, url } from "../lib/router.js";
import { action, useAnswer } from "./action.js";
import { backUp, verify } from "./backups.js";
import { Pending } from "./basics.js";
import { Rebalance } from "./rebalance.js";

/** Matches a command in a remedy. It ends with its clause. */
const COMMAND = /(`shoal [^`]+`|(?<=^|: |\()shoal [^;,()`]+)/;
/** Matches the name of an object. A placeholder such as NAME is in upper case. */
const NAME = String.raw`([a-z0-9][\w./-]*)`;

const part = encodeURIComponent;

/**
 * Returns the button of a command that is one request.
 * @param {string} label
 * @param {string} command
 * @param {Omit<import("./action.js").Plan, "run" | "command">} plan
 * @param {Parameters<typeof request>} call
 */
const single = (label, command, plan, ...call) =>
  action(label, { ...plan, command: () => command, run: () => request(...call) });

/**
 * Returns a button that changes fields of a service's spec.
 * @param {string} label
 * @param {string} command
 * @param {string} name
 * @param {(spec: Api.ServiceSpec) => object} changes
 */
const update = (label, command, name, changes) =>
  action(label, {
    title: `${label}: ${name}`,
    owner: name,
    command: () => command,
    async run() {
      const path = `/v1/services/${part(name)}`;
      const { spec, generation } = (await request("GET", path)).service;
      return request("PUT", url(path, { generation }), { ...spec, ...changes(spec) });
    },
  });

export const addReceiver = () =>
  action("Add a receiver", {
    title: "Add a receiver of alerts",
    explanation: "It gets all alerts. A receiver with the same name is replaced. Test it afterwards.",
    fields: [
      { name: "name", label: "Name", hint: "ops", required: true },
      { name: "url", label: "Mail server, chat or webhook", hint: "smtp://mail.example.org?to=ops@example.org", required: true },
    ],
    command: ({ name }) => shoal("alert", "receiver", "create", name || "NAME", "URL"),
    run: (values) => request("POST", "/v1/alert-receivers", values),
  });

/** Tells which writes a failover would give up. @param {{path: string}} props */
function LostWrites({ path }) {
  /** @type {{data?: Api.VolumePromotion, error?: Error}} */
  const { data, error } = useAnswer("POST", url(path, { dry_run: true }));
  if (!data) return html`<${Pending} error=${error} />`;
  if (!data.gives_up) return html`<p>The standby on ${data.node} was promoted before, so nothing changes.</p>`;
  const { home, from_ms, until_ms, overrun_ms } = data.gives_up;
  return html`<p><b>This gives up the last ${duration(until_ms - from_ms)} of writes that ${home} is known to have made.</b>
    ${overrun_ms ? ` If it is only cut off, it wrote up to ${duration(overrun_ms)} longer.` : " If it is only cut off, its replica runs on, so switch it off first."}
    ${` The replica starts on ${data.node}.`}</p>`;
}

/** @type {[pattern: string, button: (command: string, ...names: string[]) => unknown][]} */
const BUTTONS = [
  ["alert receiver create NAME URL", addReceiver],
  [`backup create (?:${NAME}:)?${NAME}`, (_, node, volume) => backUp(volume, node)],
  [`backup restore (?:${NAME}:)?${NAME}`, (_, node, name) => html`<a class="button" href=${url("/volumes", { snapshots: node ? `${node}:${name}` : name })}>Choose a snapshot</a>`],
  // A folder can only be read on its own node.
  [String.raw`backup verify --from (mesh|s3:\S+)`, (_, target) => verify(target)],
  [`job resume ${NAME}`, (command, owner) => single("Resume", command, { title: `Resume ${owner}`, owner }, "POST", `/v1/jobs/${part(owner)}/resume`)],
  [`job run ${NAME}`, (command, owner) => single("Run now", command, { title: `Start a run of ${owner}`, owner }, "POST", `/v1/jobs/${part(owner)}/runs`)],
  [
    `mesh acknowledge ${NAME}`,
    (command, owner) => single("Acknowledge", command, { title: `Acknowledge the loss ${owner}`, owner }, "DELETE", `/v1/losses/${part(owner)}`),
  ],
  ["mesh rebalance", () => html`<${Rebalance} />`],
  [
    `node activate ${NAME}`,
    (command, name) => single(`Activate ${name}`, command, { title: `Activate ${name}` }, "PATCH", `/v1/nodes/${part(name)}`, { availability: "active" }),
  ],
  [`service (?:explain|logs|ps) ${NAME}`, (_, name) => html`<a class="button" href=${serviceUrl(name)}>Open ${name}</a>`],
  [
    `service promote ${NAME}`,
    (command, owner) => single("Promote", command, { title: `Promote the update of ${owner}`, owner }, "POST", `/v1/services/${part(owner)}/promote`),
  ],
  [
    `service (?:restart|update --force) ${NAME}`,
    (command, name) => update("Restart", command, name, ({ template }) => ({ template: { ...template, force: (template.force ?? 0) + 1 } })),
  ],
  [
    `service rollback ${NAME}`,
    (command, owner) =>
      single("Roll back", command, { title: `Roll ${owner} back to its last healthy revision`, owner }, "POST", `/v1/services/${part(owner)}/rollback`),
  ],
  [
    `service update --backup @daily ${NAME}`,
    (command, name) => update("Back up daily", command, name, ({ backup }) => ({ backup: backup ?? { schedule: "@daily" } })),
  ],
  [
    `service update --replicas 2 ${NAME}`,
    (command, name) => update("Run two replicas", command, name, () => ({ mode: { replicated: { replicas: 2 } } })),
  ],
  [
    `volume failover ${NAME}`,
    (command, owner) => {
      const path = `/v1/volume-standbys/${part(owner)}`;
      const plan = { title: `Start on the standby of ${owner}`, owner, danger: true, preview: () => html`<${LostWrites} path=${path} />` };
      return single("Fail over", command, plan, "POST", path);
    },
  ],
];

/** @param {string} command */
function button(command) {
  for (const [pattern, draw] of BUTTONS) {
    const found = new RegExp(`^shoal ${pattern}$`).exec(command);
    if (found) return draw(command, ...found.slice(1));
  }
  return html`<code>${command}</code>`;
}

/** @param {string} text A text of the node. Users write those of alerts, which get no buttons. */
export const remedy = (text) =>
  html`<div class="remedy">Next step: ${text
    .split(COMMAND)
    .map((piece, index) => (index % 2 ? button(piece.replaceAll("`", "").trim()) : withCode(piece)))}</div>`;
