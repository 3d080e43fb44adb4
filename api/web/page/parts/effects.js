// The plan of a disruptive action.

import { useQuery } from "../lib/api.js";
import { html } from "../lib/html.js";

/** @param {{effects: Api.Effect[]}} props */
export function EffectList({ effects }) {
  return html`${effects.map(({ kind, text }) =>
    ["detail", "handover"].includes(kind) ? html`<p>${text}</p>` : html`<p><b>${text}</b></p>`,
  )}`;
}

/** Lists the effects in the plan at `path`. @param {{path: string}} props */
export function Effects({ path }) {
  return html`<${EffectList} effects=${useQuery(path, Infinity).data?.effects ?? []} />`;
}
