// Current alerts, silences, and receivers with their latest messages.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, duration, matches, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { seesMesh } from "../lib/rights.js";
import { changed, param } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Card, Choice, Empty, Heading, Notice, Pending, table, Time } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { addReceiver } from "../parts/remedies.js";
import { Rules } from "../parts/rules.js";
import { silence } from "../parts/silence.js";
import { badge } from "../parts/status.js";
import Firing from "./firing.js";

const TABS = [
  ["", "Current"],
  ["rules", "Rules"],
  ["silences", "Silences"],
  ["receivers", "Receivers"],
];
/** Number of alerts that are drawn until the user asks for all. */
const ALERTS_AT_FIRST = 50;
const FIRST_RECEIVER = "shoal alert receiver create ops 'smtp://mail.example.org?to=ops@example.org'";

export default function Alerts() {
  const tab = seesMesh() && param("tab");
  const content = tab === "rules" ? Rules : tab === "silences" ? Silences : tab === "receivers" ? Receivers : Current;
  return html`<${Heading} title="Alerts">
      ${(content === Current || content === Rules) && html`<${Filter} label=${tab ? "Filter rules" : "Filter alerts"} />`}
      ${seesMesh() && html`<${Choice} label="Section" name="tab" options=${TABS} also=${{ q: "", all: "" }} />`}
    <//>
    <${content} />`;
}

function Current() {
  /** @type {{data?: Api.AlertView[], error?: Error}} */
  const { data, error } = useQuery("/v1/alerts");
  /** @type {Api.FiringView[]} */
  const routed = useQuery(seesMesh() && "/v1/alert-routing", 10_000).data ?? [];
  /** @type {Api.ReceiverView[] | undefined} */
  const receivers = useQuery(seesMesh() && "/v1/alert-receivers", 10_000).data;
  if (!data) return html`<${Pending} error=${error} />`;
  const posted = routed
    .filter(({ posted, fingerprint }) => posted && !data.some((own) => own.fingerprint === fingerprint))
    .map(({ alert, ...view }) => ({ annotations: {}, ...alert, ...view, state: "firing", active_ms: alert.starts_ms }));
  const all = [...data, ...posted].filter(({ labels }) => labels.severity !== "none");
  const shown = all.filter(({ labels, annotations }) =>
    matches(param("q"), ...Object.entries({ ...annotations, ...labels }).map((entry) => entry.join("="))),
  );
  const none = all.length ? "No alert matches the filter." : "No alert is pending or firing.";
  return html`${
    receivers?.length === 0 &&
    html`<${Notice} tone="warn">Nobody is told about alerts. <a href=${changed({ tab: "receivers" })}>Add a receiver</a>.<//>`
  }
    ${!shown.length && html`<div class="card"><${Empty}>${none}<//></div>`}
    <div class="stack" aria-live="polite" aria-relevant="additions">
      <${Firing} alerts=${shown} limit=${param("all") ? Infinity : ALERTS_AT_FIRST} more=${changed({ all: true })} />
    </div>`;
}

/** @param {string[]} matchers */
const conditions = (matchers) => matchers.map((text) => html`<span class="tag">${text}</span>`);

function Silences() {
  /** @type {{data?: Api.SilenceView[], error?: Error}} */
  const { data, error } = useQuery("/v1/alert-silences");
  /** @param {Api.SilenceView} view */
  const period = ({ state, starts_ms, ends_ms }) =>
    state === "expired"
      ? ago(ends_ms)
      : state === "pending"
        ? `in ${duration(starts_ms - Date.now())}`
        : `${duration(ends_ms - Date.now())} left`;
  return html`<${Card} title="Silences" tools=${silence({}, "primary")}>
    ${!data && html`<${Pending} error=${error} />`}
    ${data?.length === 0 && html`<${Empty}>A silence stops the messages about some alerts for a while.<//>`}
    ${
      !!data?.length &&
      table("Silences", data, (view) => view.id, [
        ["Conditions", (view) => html`${conditions(view.matchers)}<small>${view.comment}</small>`, "long"],
        [
          "State",
          (view) =>
            html`${badge([view.state === "active" ? "warn" : "idle", view.state])}<small>${period(view)}</small>`,
        ],
        ["Matches", (view) => plural(view.alerts, "alert"), "number optional"],
        ["Created by", (view) => view.created_by, "long optional muted"],
        ["", (view) => view.state !== "expired" && html`<div class="row">${expire(view)}</div>`],
      ])
    }
  <//>`;
}

/** @param {Api.SilenceView} view */
const expire = ({ id, matchers }) =>
  action("Expire", {
    title: "End the silence",
    explanation: html`Alerts with ${conditions(matchers)} cause messages again.`,
    command: () => shoal("alert", "silence", "rm", id),
    run: () => request("DELETE", `/v1/alert-silences/${encodeURIComponent(id)}`),
  });

function Receivers() {
  /** @type {{data?: Api.ReceiverView[], error?: Error}} */
  const { data, error } = useQuery("/v1/alert-receivers");
  /** @type {Api.AlertDelivery[]} */
  const deliveries = useQuery("/v1/alert-notifications").data ?? [];
  return html`<${Card} title="Receivers" tools=${addReceiver()}>
      ${!data && html`<${Pending} error=${error} />`}
      ${
        data?.length === 0 &&
        html`<${Empty} command=${FIRST_RECEIVER}>A receiver sends alerts by mail, to a chat or to a webhook.<//>`
      }
      ${
        !!data?.length &&
        table("Receivers", data, (view) => view.name, [
          ["Name", ({ name, kind }) => html`${name}<small>${kind}</small>`],
          ["State", (view) => html`${badge(receiverStatus(view))}<small>${view.last && ago(view.last.at_ms)}</small>`],
          ["Server", (view) => view.server, "long optional muted"],
          ["Gets", ({ route }) => (route.matchers.length ? conditions(route.matchers) : "all alerts"), "long optional"],
          ["", (view) => html`<div class="row">${test(view.name)}</div>`],
        ])
      }
    <//>
    ${
      deliveries.length > 0 &&
      html`<${Card} title="Latest messages">
        ${table("Messages", deliveries, ({ receiver, at_ms, title }) => `${receiver} ${at_ms} ${title}`, [
          [
            "Message",
            ({ title, receiver, at_ms }) => html`${title}<small>to ${receiver}, <${Time} ms=${at_ms} /></small>`,
            "long",
          ],
          [
            "Answer",
            ({ delivered, partial, attempts, answer }) =>
              html`${badge(partial ? ["warn", "sent to some"] : delivered ? ["good", "delivered"] : ["bad", attempts > 1 ? `failed ${attempts} times` : "failed"])}
                <small>${answer}</small>`,
            "long",
          ],
          ["From", (delivery) => delivery.node, "optional"],
        ])}
      <//>`
    }`;
}

/** @param {Api.ReceiverView} view @returns {import("../parts/status.js").Status} */
function receiverStatus({ failing, last }) {
  if (failing) return ["bad", "failing"];
  if (last?.partial) return ["warn", "sent to some"];
  return !last ? ["idle", "unused"] : last.delivered ? ["good", "working"] : ["warn", "last message failed"];
}

/** @param {string} name */
const test = (name) =>
  action("Test", {
    title: `Send a test message to ${name}`,
    command: () => shoal("alert", "test", name),
    async run() {
      /** @type {Api.AlertDelivery} */
      const { delivered, partial, answer } = await request("POST", `/v1/alert-receivers/${encodeURIComponent(name)}/test`);
      if (partial) throw new Error(`The message did not reach everybody: ${answer}`);
      if (!delivered) throw new Error(`The message was not delivered: ${answer}`);
    },
  });
