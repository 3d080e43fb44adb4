// The page without a session: it asks for an API token over TLS, and otherwise points to `shoal
// ui`.

import { logIn } from "../lib/api.js";
import { html, useState } from "../lib/html.js";
import { Brand, Command, Heading } from "../parts/basics.js";

/** @param {{problem: string}} props `problem` tells why the key in the address was refused. */
export default function Login(props) {
  const [problem, setProblem] = useState(props.problem);
  /** @param {Event & {target: HTMLFormElement}} event */
  const submit = (event) => {
    event.preventDefault();
    const token = `${new FormData(event.target).get("token")}`.trim();
    logIn({ token }).catch((error) => setProblem(error.message));
  };
  const withToken = html`<form class="stack" onSubmit=${submit}>
      <input name="user" autocomplete="username" value="shoal" hidden />
      <label class="stack">API token<input name="token" type="password"
        autocomplete="current-password" required /></label>
      <div><button class="primary">Log in</button></div>
    </form>
    <p class="muted">Create a token on any node. Add <code>--role operator</code> to allow changes and terminals.</p>
    <${Command} text="shoal mesh token create --api" />`;
  const withKey = html`<p class="muted">Run this command, and open the address that it prints. Each address works once.</p>
    <${Command} text="shoal ui --new-key" />`;
  return html`<main class="login">
    <div class="card stack">
      <${Brand} />
      <${Heading} title="Log in" />
      ${problem && html`<div class="notice bad" role="alert">${problem}</div>`}
      ${location.protocol === "https:" ? withToken : withKey}
    </div>
  </main>`;
}
