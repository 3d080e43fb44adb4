// The TLS certificates of routes, and the names that still lack one.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { ago, duration, matches } from "../lib/format.js";
import { html } from "../lib/html.js";
import { isOperator } from "../lib/rights.js";
import { param } from "../lib/router.js";
import { action } from "../parts/action.js";
import { Heading, table } from "../parts/basics.js";
import { Filter } from "../parts/fields.js";
import { actionColumn, listing } from "../parts/resource.js";
import { badge } from "../parts/status.js";

/** @type {Record<Api.CertificateState, import("../parts/basics.js").Tone>} */
const TONES = { valid: "good", expired: "bad", pending: "idle", ordering: "warn", failed: "bad", unavailable: "bad" };
/** @type {Record<Api.CertificateOrigin, string>} */
const ORIGINS = { own: "Added by you", acme: "ACME", internal: "Internal", authority: "Internal authority" };

/** @param {string} name */
const path = (name) => `/v1/certificates/${encodeURIComponent(name)}`;

export default function Certificates() {
  /** @type {{data?: Api.CertificateView[], error?: Error}} */
  const { data, error } = useQuery("/v1/certificates", 5000);
  const rows = data?.filter(({ name, names, issuer, state }) => matches(param("q"), name, issuer, state, ...names));
  const empty = "There are no certificates. A route with a host name gets one by itself.";
  const list = { rows, error, empty, command: "shoal route create shop.example.com --service web:80" };
  return html`<${Heading} title="Certificates"><${Filter} label="Filter certificates" />${isOperator() && add()}<//>
    <div class="card">${listing(list, certificateTable)}</div>`;
}

/** @param {Api.CertificateView[]} views */
const certificateTable = (views) =>
  table("Certificates", views, ({ origin, name }) => `${origin} ${name}`, [
    ["Name", ({ name, names }) => html`${name}<small>${names.filter((other) => other !== name).join(", ")}</small>`],
    [
      "State",
      ({ state, error, next_attempt_ms }) =>
        html`${badge([error && state === "valid" ? "warn" : TONES[state], state])}<small>${error}</small>
        ${error && next_attempt_ms ? html`<small>Next attempt in ${duration(next_attempt_ms - Date.now())}</small>` : null}`,
    ],
    ["Issuer", ({ origin, issuer }) => html`${ORIGINS[origin]}<small>${issuer}</small>`],
    ["Expires", ({ not_after_ms }) => (not_after_ms ? expiry(not_after_ms) : "–"), "number"],
    actionColumn(
      ({ name, origin, state, error, not_after_ms }) =>
        html`${origin === "acme" && error && state !== "unavailable" && retry(name)}
        ${(origin === "own" || (origin === "acme" && (state === "failed" || not_after_ms))) && remove(name)}`,
    ),
  ]);

/** @param {number} ms */
const expiry = (ms) =>
  html`${ms > Date.now() ? `in ${duration(ms - Date.now())}` : ago(ms)}<small>${new Date(ms).toISOString().slice(0, 10)}</small>`;

const add = () =>
  action("Add certificate", {
    title: "Add a certificate",
    explanation: "It replaces an added certificate with the same name.",
    fields: [
      { name: "chain", label: "Certificate and its issuers, in PEM", type: "file", required: true },
      { name: "key", label: "Private key in PEM, unless the first file has it", type: "file" },
      { name: "name", label: "Name", hint: "Its first DNS name" },
    ],
    command: ({ name, key }) => shoal("route", "cert", "create", name ? ["--name", name] : [], "CHAIN", key ? "KEY" : []),
    run: ({ name, chain, key }) =>
      request("POST", "/v1/certificates", { name: name || null, chain: atob(chain), key: atob(key || chain) }),
  });

/** @param {string} name */
const retry = (name) =>
  action("Retry", {
    title: `Order the certificate for ${name} again`,
    explanation: "Certificate authorities limit the number of failed orders, so remove the cause first.",
    command: () => shoal("route", "cert", "retry", name),
    run: () => request("POST", `${path(name)}/retry`),
  });

/** @param {string} name */
const remove = (name) =>
  action("Remove", {
    title: `Remove the certificate ${name}`,
    explanation: "If a route still needs one, shoal obtains a new one.",
    danger: true,
    command: () => shoal("route", "cert", "rm", name),
    run: () => request("DELETE", path(name)),
  });
