// The address holds the state of the page: its path selects the view, and its query the filters.

import { useLayoutEffect, useState } from "./html.js";

/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */

/**
 * Builds an address. Parameters without a value are left out.
 * @param {string} path
 * @param {Query} query
 */
export function url(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value || value === 0);
  const search = new URLSearchParams(given.map(([name, value]) => [name, value === true ? "1" : `${value}`]));
  return given.length ? `${path}?${search}` : path;
}

/** Returns a parameter of the current address, or "". @param {string} name */
export const param = (name) => new URLSearchParams(location.search).get(name) ?? "";

/** Returns the current address with some parameters changed. @param {Query} changes */
export const changed = (changes) =>
  url(location.pathname, { ...Object.fromEntries(new URLSearchParams(location.search)), ...changes });

/** @param {string} name */
export const serviceUrl = (name) => `/services/${encodeURIComponent(name)}`;

/**
 * The address names the node, so that no other node can answer for the container.
 * @param {string} id
 * @param {string} node The name or the id of the container's node.
 */
export const containerUrl = (id, node) => url(`/c/${encodeURIComponent(id.slice(0, 12))}`, { node });

/** Decodes a part of a path. A malformed part stays as it is. */
export function decoded(part = "") {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/**
 * Shows another address without loading the page again.
 * @param {string} address
 * @param {boolean} replace Adds no entry to the history, as suits a filter that is being typed.
 */
export function go(address, replace = false) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  dispatchEvent(new PopStateEvent("popstate"));
}

/** Draws the calling component again when the address changes, and handles clicks on links. */
export function useRouter() {
  const [, setAddress] = useState(location.href);
  useLayoutEffect(() => {
    addEventListener("popstate", () => setAddress(location.href));
    addEventListener("click", (event) => {
      const link = event.target instanceof Element ? event.target.closest("a[href^='/']") : null;
      if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
      event.preventDefault();
      go(link.getAttribute("href") ?? "/");
    });
  }, []);
}
