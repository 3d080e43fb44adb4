// Starts the page: opens the session, and draws the frame with the view that the address selects.

import { forgetSession, logIn, request, state, update, useUpdates, watchSession } from "./lib/api.js";
import { duration } from "./lib/format.js";
import { html, render, useEffect, useLayoutEffect, useState, withCode } from "./lib/html.js";
import { decoded, go, useRouter } from "./lib/router.js";
import { Brand, Empty, Heading, Icon, Notice, View } from "./parts/basics.js";

/** The entries of the menu. `g` followed by `key` opens one, and `first` begins a group. */
const MENU = [
  { name: "Overview", path: "/", key: "o", icon: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z" },
  { name: "Alerts", path: "/alerts", key: "a", icon: "M4 17h16l-2-3v-4a6 6 0 00-12 0v4zM10 21h4" },
  { name: "Logs", path: "/logs", key: "l", icon: "M4 5h16M4 10h11M4 15h16M4 20h8" },
  { name: "Metrics", path: "/explore", key: "m", icon: "M4 4v16h16M8 15l4-6 3 3 5-7" },
  { name: "Stacks", path: "/stacks", key: "t", first: true, icon: "M12 3l9 5-9 5-9-5zM3 12l9 5 9-5M3 16l9 5 9-5" },
  { name: "Services", path: "/services", key: "s", icon: "M8 4h8v7H8zM3 14h7v6H3zM14 14h7v6h-7z" },
  { name: "Containers", path: "/containers", key: "c", icon: "M12 3l8 4v10l-8 4-8-4V7zM4 7l8 4 8-4M12 11v10" },
  { name: "Nodes", path: "/nodes", key: "n", icon: "M3 4h18v6H3zM3 14h18v6H3zM7 7h.1M7 17h.1" },
  {
    name: "Routes",
    path: "/routes",
    key: "r",
    first: true,
    icon: "M3 12h7l5-6h6M10 12l5 6h6M18 3l3 3-3 3M18 15l3 3-3 3",
  },
  { name: "Certificates", path: "/certificates", key: "e", icon: "M12 3l8 3c0 8-2 12-8 15-6-3-8-7-8-15zM9 12l2 2 4-5" },
  { name: "Networks", path: "/networks", key: "w", icon: "M9 3h6v5H9zM12 8v4M6 16v-4h12v4M3 16h6v5H3zM15 16h6v5h-6z" },
  { name: "Images", path: "/images", key: "i", first: true, icon: "M8 8h12v12H8zM16 4H4v12" },
  { name: "Registry", path: "/registry", key: "y", icon: "M3 4h18v5H3zM5 9v11h14V9M10 13h4" },
  { name: "Volumes", path: "/volumes", key: "v", icon: "M4 6c0-4 16-4 16 0S4 10 4 6v12c0 4 16 4 16 0V6" },
  { name: "Secrets", path: "/secrets", key: "x", icon: "M5 11h14v9H5zM8 11V8a4 4 0 018 0v3" },
  { name: "Projects", path: "/projects", key: "p", icon: "M3 5h7l2 3h9v11H3z" },
];
/** Returns the entries that the user may open. Two need a role in the whole mesh. */
const menu = () => MENU.filter(({ name }) => state.session?.rights.mesh || !["Certificates", "Images"].includes(name));
const SEARCH_ICON = "M11 4a7 7 0 100 14 7 7 0 000-14zM16 16l5 5";

/** @type {{path: RegExp, view: string, menu: string, needsMesh?: boolean}[]} */
const ROUTES = [
  { path: /^\/$/, view: "overview", menu: "Overview" },
  { path: /^\/nodes$/, view: "nodes", menu: "Nodes", needsMesh: true },
  { path: /^\/services$/, view: "services", menu: "Services", needsMesh: true },
  { path: /^\/services\/([^/]+)$/, view: "service", menu: "Services", needsMesh: true },
  { path: /^\/containers$/, view: "containers", menu: "Containers" },
  { path: /^\/c\/([^/]+)$/, view: "container", menu: "Containers" },
  { path: /^\/stacks$/, view: "stacks", menu: "Stacks", needsMesh: true },
  { path: /^\/stacks\/([^/]+)$/, view: "stack", menu: "Stacks", needsMesh: true },
  { path: /^\/deploy$/, view: "deploy", menu: "Stacks", needsMesh: true },
  { path: /^\/routes$/, view: "routes", menu: "Routes", needsMesh: true },
  { path: /^\/routes\/([^/]+)$/, view: "route", menu: "Routes", needsMesh: true },
  { path: /^\/certificates$/, view: "certificates", menu: "Certificates", needsMesh: true },
  { path: /^\/networks$/, view: "networks", menu: "Networks" },
  { path: /^\/volumes$/, view: "volumes", menu: "Volumes" },
  { path: /^\/secrets$/, view: "secrets", menu: "Secrets", needsMesh: true },
  { path: /^\/images$/, view: "images", menu: "Images" },
  { path: /^\/registry(?:\/(.+))?$/, view: "registry", menu: "Registry" },
  { path: /^\/projects(?:\/(.+))?$/, view: "projects", menu: "Projects" },
  { path: /^\/logs$/, view: "logs", menu: "Logs" },
  { path: /^\/alerts$/, view: "alerts", menu: "Alerts", needsMesh: true },
  { path: /^\/explore$/, view: "explore", menu: "Metrics" },
];

/** Time for which the outcome of an action stays on the screen, in ms. */
const OUTCOME_TIME = 10_000;

function App() {
  useRouter();
  useUpdates();
  const [dialog, setDialog] = useState("");
  useKeys(setDialog);
  const { session } = state;
  if (session === null) return html`<${View} key="login" view="login" problem=${loginProblem} />`;
  if (!session) return html`<main><${Connection} /></main>`;
  const route = ROUTES.find((route) => route.path.test(location.pathname) && menu().some(({ name }) => name === route.menu));
  return html`<div class="frame">
    <a class="skip" href="#main" onClick=${skipToContent}>Skip to content</a>
    <${Menu} current=${route?.menu} openDialog=${setDialog} />
    <header class="top">
      <button class="find" onClick=${() => setDialog("search")}>
        <${Icon} path=${SEARCH_ICON} />Search everything<kbd>/</kbd>
      </button>
      <${Freshness} session=${session} />
    </header>
    <main id="main">
      <${Connection} />
      <${Content} key=${location.pathname} route=${route} mesh=${session.mesh} />
      <${Outcome} />
      ${dialog && html`<${View} key=${dialog} view=${dialog} menu=${menu()} onClose=${() => setDialog("")} />`}
    </main>
  </div>`;
}

/**
 * The sidebar. On a phone it is a bar with a button that unfolds it.
 * @param {{current?: string, openDialog: (name: string) => void}} props
 */
function Menu({ current, openDialog }) {
  const [open, setOpen] = useState(false);
  return html`<nav class="side ${open ? "open" : ""}" aria-label="Main">
    <div>
      <${Brand} />
      <button class="phone" aria-label="Search" onClick=${() => openDialog("search")}><${Icon} path=${SEARCH_ICON} /></button>
      <button class="phone" aria-expanded=${open} onClick=${() => setOpen(!open)}>
        <${Icon} path="M4 6h16M4 12h16M4 18h16" />Menu
      </button>
      <ul onClick=${() => setOpen(false)}>
        ${menu().map(
          ({ name, path, icon, first }) => html`<li class=${first && "first"}>
            <a href=${path} aria-current=${current === name ? "page" : null}><${Icon} path=${icon} />${name}</a>
          </li>`,
        )}
      </ul>
      <div class="row">
        <button class="small" onClick=${switchTheme}>Theme</button>
        <button class="small" onClick=${() => openDialog("keys")}>Keys</button>
        <button class="small"
          onClick=${() => request("DELETE", "/v1/session").then(forgetSession, forgetSession)}>Log out</button>
      </div>
    </div>
  </nav>`;
}

/** @param {{route?: (typeof ROUTES)[number], mesh: boolean}} props */
function Content({ route, mesh }) {
  const { mesh: role, projects = {} } = state.session?.rights ?? {};
  if (!role && !Object.keys(projects).length) return html`<${View} view="roleless" />`;
  if (!route) return html`<${Heading} title="Page not found" /><p><a href="/">Open the overview</a></p>`;
  if (route.needsMesh && !mesh) {
    return html`<${Heading} title=${route.menu} />
      <div class="card"><${Empty}
        command="shoal mesh up">No node runs on this host. Start one to run services.<//></div>`;
  }
  return html`<${View} view=${route.view} name=${decoded(route.path.exec(location.pathname)?.[1])} mesh=${mesh} />`;
}

/** Draws the calling component again twice a second. */
function useTick() {
  const [, draw] = useState({});
  useEffect(() => {
    const timer = setInterval(() => draw({}), 500);
    return () => clearInterval(timer);
  }, []);
}

/**
 * Names the node that answers, and the age of the oldest data on the screen.
 * @param {{session: import("./lib/api.js").Session}} props
 */
function Freshness({ session }) {
  useTick();
  const times = [...state.answers.values()].map((answer) => answer.at);
  return html`<small class="row freshness">
    <span class="dot ${state.connected ? "good" : "bad"}"></span>
    <span>As seen by ${session.node}${times.length > 0 && `, ${duration(Date.now() - Math.min(...times))} ago`}</span>
    <span class="tag">${session.rights.mesh ?? session.user}</span>
  </small>`;
}

/** Reports a lost connection, and the warnings of all answers on the screen. */
function Connection() {
  useTick();
  const warnings = new Set([...state.answers.values()].flatMap((answer) => answer.warnings));
  const advice = "If it stays down, open the page on any other node.";
  const lost = state.session?.mesh
    ? `The connection to ${state.session.node} is lost. ${advice}`
    : "The connection is lost.";
  return html`<div class="notices stack" role="status">
    ${!state.connected && html`<${Notice} tone="bad">${lost} Reconnecting…<//>`}
    ${
      state.session?.via === "fallback" &&
      html`<${Notice} tone="bad">This host's node does not answer, so the page shows only this host. ${advice}<//>`
    }
    ${warnings.size > 0 && html`<${Notice} tone="warn">${[...warnings].sort().map((text) => html`<p>${withCode(text)}</p>`)}<//>`}
  </div>`;
}

function Outcome() {
  const { outcome } = state;
  useEffect(() => {
    // An outcome with warnings stays until the user dismisses it.
    const timer = outcome.length === 1 ? setTimeout(() => update({ outcome: [] }), OUTCOME_TIME) : 0;
    return () => clearTimeout(timer);
  }, [outcome]);
  return html`<div class="toast" role="status">
    ${
      outcome.length > 0 &&
      html`<div class="notice row ${outcome.length > 1 ? "warn" : "good"}">
      <div class="grow">${outcome.map((text) => html`<p>${text}</p>`)}</div>
      <button class="small" onClick=${() => update({ outcome: [] })}>Dismiss</button>
    </div>`
    }
  </div>`;
}

/** Handles the keys that `views/keys.js` lists. @param {(name: string) => void} openDialog */
function useKeys(openDialog) {
  useLayoutEffect(() => {
    let previous = "";
    addEventListener("keydown", (event) => {
      const typing = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
      if (typing || event.ctrlKey || event.metaKey || event.altKey || !state.session) return;
      if (localStorage.getItem("keys") === "off") return;
      const entry = previous === "g" && menu().find((entry) => entry.key === event.key);
      previous = event.key;
      if (entry) go(entry.path);
      else if (event.key === "/") openDialog("search");
      else if (event.key === "?") openDialog("keys");
      else if (event.key === "j") focusItem(1);
      else if (event.key === "k") focusItem(-1);
      else return;
      event.preventDefault();
    });
  }, []);
}

/** Moves the focus to the next or previous row, task or log line. @param {1 | -1} step */
function focusItem(step) {
  const items = [...document.querySelectorAll("main tbody th a, main a.task, main .log summary")];
  const item = items[items.findIndex((item) => item === document.activeElement) + step];
  if (item instanceof HTMLElement) item.focus();
}

/** @param {Event} event */
function skipToContent(event) {
  event.preventDefault();
  document.querySelector("h1")?.focus();
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const dark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (dataset.theme = dark ? "light" : "dark"));
  dispatchEvent(new Event("theme"));
}

/** Exchanges the one-time key that `shoal ui` puts after `#` for a session. */
async function redeemKey() {
  const key = location.hash.slice(1);
  if (!key) return;
  history.replaceState(null, "", location.pathname + location.search);
  loginProblem = await logIn({ key }).then(
    () => "",
    (error) => error.message,
  );
}

let loginProblem = "";
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
addEventListener("hashchange", redeemKey);
await redeemKey();
render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
watchSession();
