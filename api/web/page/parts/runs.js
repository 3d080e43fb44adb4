// The schedule and the runs of a scheduled job.

import { request, useQuery } from "../lib/api.js";
import { shoal } from "../lib/command.js";
import { duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { action } from "./action.js";
import { Badge, Card, Empty, Pending, table } from "./basics.js";
import { Facts } from "./fields.js";

/** @type {Record<string, string>} */
const TONES = { succeeded: "good", active: "good", queued: "idle", failed: "bad", "timed-out": "bad" };

/** @param {{name: string}} props */
export function Runs({ name }) {
  const path = `/v1/jobs/${encodeURIComponent(name)}`;
  /** @type {{data?: Api.JobView, error?: Error}} */
  const { data: job, error } = useQuery(path, 2000);
  if (!job) return html`<${Pending} error=${error} />`;
  const { summary, paused, next, waiting, runs } = job.status;
  /** @param {string} label @param {string} verb @param {string} endpoint */
  const button = (label, verb, endpoint) =>
    action(label, {
      title: `${label}: ${name}`,
      owner: name,
      command: () => shoal("job", verb, name),
      run: () => request("POST", `${path}/${endpoint}`),
    });
  const tools = html`<div class="row">
    ${button("Run now", "run", "runs")}${paused ? button("Resume", "resume", "resume") : button("Pause", "pause", "pause")}
  </div>`;
  return html`<${Card} title="Runs" tools=${tools}>
    <${Facts} facts=${[
      ["Schedule", html`<code>${summary}</code>`],
      ["Next", waiting ?? next.join(", ")],
      ["Overlap", job.schedule.overlap],
      ["Catch-up", job.schedule.catch_up],
    ]} />
    ${runs.length === 0 && html`<${Empty} command=${shoal("job", "run", name)}>The job has not run yet.<//>`}
    ${
      runs.length > 0 &&
      table("Runs", [...runs].reverse(), (view) => view.id, [
        ["Planned", (view) => view.planned],
        ["State", ({ run }) => html`<${Badge} tone=${TONES[run.state] ?? "warn"}>${run.state}<//>`],
        ["Node", (view) => view.node_name, "optional"],
        ["Took", ({ run }) => run.ended_ms && run.started_ms && duration(run.ended_ms - run.started_ms), "number optional"],
        ["Reason", (view) => view.reason, "long"],
      ])
    }
  <//>`;
}
