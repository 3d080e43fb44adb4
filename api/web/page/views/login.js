// The page without a session. Over TLS it offers a password, a token and the OIDC provider, and
// otherwise it points to `shoal ui`.

import { logIn, request } from "../lib/api.js";
import { html, useLayoutEffect, useState } from "../lib/html.js";
import { go } from "../lib/router.js";
import { Brand, Command, Heading } from "../parts/basics.js";

/** The path to which the provider sends the browser back. */
const CALLBACK = "/login/oidc";

/** @param {{problem: string}} props `problem` tells why the key in the address was refused. */
export default function Login(props) {
  const [problem, setProblem] = useState(props.problem);
  const withKey = html`<p class="muted">Run this command, and open the address that it prints. Each address works once.</p>
    <${Command} text="shoal ui --new-key" />`;
  return html`<main class="login">
    <div class="card stack">
      <${Brand} />
      <${Heading} title="Log in" />
      ${problem && html`<div class="notice bad" role="alert">${problem}</div>`}
      ${location.protocol === "https:" ? html`<${Methods} onProblem=${setProblem} />` : withKey}
    </div>
  </main>`;
}

/** @param {{onProblem: (text: string) => void}} props */
function Methods({ onProblem }) {
  const [offer, setOffer] = useState(/** @type {Api.OidcOffer} */ ({}));
  const [isReturning, setReturning] = useState(location.pathname === CALLBACK);
  /** @param {Error} error */
  const fail = (error) => {
    setReturning(false);
    onProblem(error.message);
  };
  useLayoutEffect(() => {
    if (isReturning) finish().catch(fail);
    request("GET", "/v1/oidc/login").then(setOffer, () => setOffer({}));
  }, []);
  /** @param {(field: (name: string) => string) => Parameters<typeof logIn>[0]} credential */
  const submit = (credential) => (/** @type {Event & {target: HTMLFormElement}} */ event) => {
    event.preventDefault();
    const fields = new FormData(event.target);
    logIn(credential((name) => `${fields.get(name)}`)).catch(fail);
  };
  if (isReturning) return html`<p class="muted" role="status">Logging in…</p>`;
  return html`${
    offer.issuer &&
    html`<button class="primary" onClick=${() => begin().catch(fail)}>Log in with ${new URL(offer.issuer).host}</button>`
  }
    <form class="stack" aria-label="With a password"
      onSubmit=${submit((field) => ({ password: { user: field("user").trim(), password: field("password") } }))}>
      <label class="stack">User name<input name="user" autocomplete="username" autocapitalize="none" required /></label>
      <label class="stack">Password<input name="password" type="password" autocomplete="current-password" required /></label>
      <div><button class=${!offer.issuer && "primary"}>Log in</button></div>
    </form>
    <form class="stack" aria-label="With a token" onSubmit=${submit((field) => ({ token: field("token").trim() }))}>
      <input name="user" autocomplete="username" value="shoal" hidden />
      <label class="stack">API token<input name="token" type="password" autocomplete="current-password" required /></label>
      <div><button>Use the token</button></div>
    </form>
    <p class="muted">Create a token on any node. Add <code>--role operator</code> to allow changes and terminals.</p>
    <${Command} text="shoal mesh token create --api" />`;
}

/** Sends the browser to the provider. Only this tab knows the secret that makes the code useful. */
async function begin() {
  const secret = crypto.randomUUID() + crypto.randomUUID();
  /** @type {Api.OidcAddress} */
  const { url, state } = await request("POST", "/v1/oidc/login", { origin: location.origin, secret });
  sessionStorage.setItem("oidc", JSON.stringify({ secret, state, back: location.pathname + location.search }));
  location.assign(url);
}

/** Exchanges the code in the address for a session. */
async function finish() {
  const answer = new URLSearchParams(location.search);
  const begun = JSON.parse(sessionStorage.getItem("oidc") ?? "null");
  sessionStorage.removeItem("oidc");
  go(begun && !begun.back.startsWith("//") ? begun.back : "/", true);
  if (!begun || begun.state !== answer.get("state")) throw new Error("This log-in did not begin in this tab. Try again.");
  const code = answer.get("code");
  if (!code) throw new Error(`The provider refused the log-in: ${answer.get("error_description") ?? answer.get("error")}`);
  /** @type {Api.IssuedToken} */
  const { token } = await request("POST", "/v1/oidc/session", { flow: { origin: location.origin, secret: begun.secret }, code });
  await logIn({ token });
}
