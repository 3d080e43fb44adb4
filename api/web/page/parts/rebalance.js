// The buttons that start and stop a rebalance, and its progress.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { html } from "../lib/html.js";
import { seesMesh } from "../lib/rights.js";
import { action } from "./action.js";

const PATH = "/v1/rebalance";

/** Shows the move that is under way, and the button that fits the state. */
export function Rebalance() {
  /** @type {Api.RebalancePlan | undefined} */
  const plan = useQuery(seesMesh() && PATH, 5000).data;
  if (!plan) return null;
  const moving = plan.moves.find((move) => move.state === "moving");
  if (!moving && plan.request?.state !== "running") {
    return action("Rebalance", {
      title: "Rebalance the mesh",
      explanation: html`<${Plan} />`,
      command: () => shoal("mesh", "rebalance"),
      run: () => request("POST", PATH),
    });
  }
  const stop = action("Stop rebalancing", {
    title: "Stop the rebalance",
    explanation: html`<${Plan} />`,
    command: () => shoal("mesh", "rebalance", "--stop"),
    run: () => request("DELETE", PATH),
  });
  return html`<small role="status">${moving ? `${moving.replica} moves to ${moving.to}` : "Rebalancing"}</small>${stop}`;
}

/** Lists the moves that are left, and the reason of each service that stays. */
function Plan() {
  /** @type {Api.RebalancePlan | undefined} */
  const plan = useQuery(PATH).data;
  if (!plan) return null;
  const moves = plan.moves.filter(({ state }) => state === "moving" || state === "planned");
  return html`<p>
      ${moves.length ? "One replica moves at a time. It serves until its replacement is ready." : "No replica needs to move."}
    </p>
    ${moves.map(({ replica, from, to }) => html`<p><b>${replica}</b> moves from ${from} to ${to}</p>`)}
    ${plan.is_partial && html`<p>More moves may follow.</p>`}
    ${plan.stays.map(({ service, reason }) => html`<p><b>${service}</b> stays: ${reason}</p>`)}`;
}
