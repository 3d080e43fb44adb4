// The dialog that lists the keyboard shortcuts.

import { html } from "../lib/html.js";
import { closeDialog, Dialog } from "../parts/action.js";

/** @param {{menu: {name: string, key: string}[], onClose: () => void}} props */
export default function Keys({ menu, onClose }) {
  const keys = [
    ["/", "Search everything"],
    ["?", "Show this list"],
    ["j", "Next row, replica or log line"],
    ["k", "Previous row, replica or log line"],
    ["Enter", "Open it"],
    ["Esc", "Close a dialog"],
    ...menu.map(({ name, key }) => [`g ${key}`, `Go to ${name}`]),
  ];
  /** @param {{target: HTMLInputElement}} event */
  const toggle = (event) => localStorage.setItem("keys", event.target.checked ? "on" : "off");
  return html`<${Dialog} title="Keys" onClose=${onClose}>
    <dl class="facts">${keys.map(([key, text]) => html`<dt><kbd>${key}</kbd></dt><dd>${text}</dd>`)}</dl>
    <div class="row spread">
      <label class="row">
        <input type="checkbox" checked=${localStorage.getItem("keys") !== "off"} onChange=${toggle} />Use these keys
      </label>
      <button onClick=${closeDialog}>Close</button>
    </div>
  <//>`;
}
