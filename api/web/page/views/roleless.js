// The view for a user who has no role yet.

import { state } from "../lib/api.js";
import { html } from "../lib/html.js";
import { Empty, Heading } from "../parts/basics.js";

export default function Roleless() {
  return html`<${Heading} title="No projects" />
    <div class="card"><${Empty} command="shoal project member add PROJECT USER --role viewer">
      You are logged in as ${state.session?.user}. Ask the administrator of a project to add you.<//></div>`;
}
