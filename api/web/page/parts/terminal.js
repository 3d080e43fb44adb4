// A terminal in a container. This module loads xterm.js, so it is imported only when one is opened.

import { proof } from "../lib/api.js";
import { url } from "../lib/router.js";
import { FitAddon } from "../vendor/xterm-fit.js";
import { Terminal } from "../vendor/xterm.js";

/** Largest message to the server, in bytes. Pasted text is split. */
const MESSAGE_BYTES_MAX = 65536;

// The content security policy refuses the `<style>` elements and `style` attributes with which
// xterm.js sets colours. Give the elements the nonce, and set the attributes through the CSSOM.
const nonce = document.querySelector("meta[name=csp-nonce]")?.getAttribute("content") ?? "";
const createElement = document.createElement.bind(document);
document.createElement = (/** @type {string} */ name, /** @type {any} */ options) => {
  const element = /** @type {any} */ (createElement(name, options));
  if (name === "style") element.nonce = nonce;
  if (name === "span") element.setAttribute = setAttribute;
  return element;
};

/**
 * @this {HTMLElement}
 * @param {string} name
 * @param {string} value
 */
function setAttribute(name, value) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}

await new Promise((done) => {
  const href = new URL("../vendor/xterm.css", import.meta.url).href;
  document.head.append(Object.assign(createElement("link"), { rel: "stylesheet", href, onload: done, onerror: done }));
});

/**
 * Starts a shell in a container, and shows it in `element`. Returns a function that ends it.
 * @param {HTMLElement} element
 * @param {{id: string, node: string, onEnd: (reason: string) => void, onLeave: () => void}} options
 *   `onLeave` must move the focus, because the terminal itself uses Tab and Escape.
 */
export function openTerminal(element, { id, node, onEnd, onLeave }) {
  const terminal = new Terminal({
    fontFamily: getComputedStyle(element).getPropertyValue("--mono"),
    fontSize: 13,
    screenReaderMode: true,
    theme: { background: "#0d1217", foreground: "#e4ebf1" },
    // The container's output is untrusted, so its links do nothing.
    linkHandler: { activate() {} },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);
  fit.fit();
  terminal.attachCustomKeyEventHandler((event) => {
    if (event.key !== "Escape" || !event.shiftKey) return true;
    onLeave();
    return false;
  });

  const query = { node, rows: terminal.rows, columns: terminal.cols, session: proof() };
  const path = url(`/v1/containers/${encodeURIComponent(id)}/terminal`, query);
  const socket = new WebSocket(location.origin.replace("http", "ws") + path);
  socket.binaryType = "arraybuffer";
  let reason = "The connection was lost.";
  socket.onmessage = ({ data }) => {
    if (typeof data !== "string") return terminal.write(new Uint8Array(data));
    const message = JSON.parse(data);
    reason = message.type === "exit" ? `The shell exited with code ${message.code}.` : message.message;
  };
  socket.onclose = () => onEnd(reason);

  /** @param {string | Uint8Array} message */
  const send = (message) => socket.readyState === WebSocket.OPEN && socket.send(message);
  const sendSize = () => send(JSON.stringify({ type: "resize", rows: terminal.rows, columns: terminal.cols }));
  socket.onopen = () => {
    sendSize();
    terminal.focus();
  };
  terminal.onResize(sendSize);
  terminal.onBinary((text) => send(Uint8Array.from(text, (letter) => letter.charCodeAt(0))));
  terminal.onData((text) => {
    const bytes = new TextEncoder().encode(text);
    for (let at = 0; at < bytes.length; at += MESSAGE_BYTES_MAX) send(bytes.subarray(at, at + MESSAGE_BYTES_MAX));
  });
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(element);
  return () => {
    observer.disconnect();
    socket.onclose = socket.onmessage = null;
    socket.close();
    terminal.dispose();
  };
}
