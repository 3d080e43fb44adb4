// The time range of a view. The parameters `since` and `until` of the address hold it.

import { clock } from "../lib/format.js";
import { html } from "../lib/html.js";
import { changed, go, param } from "../lib/router.js";
import { Choice } from "./basics.js";

/**
 * @typedef {object} Range
 * @property {string} since A duration such as `15m`, or a time in RFC 3339.
 * @property {string} until A time in RFC 3339, or "" for now.
 */

/** @type {Record<string, number>} */
const UNITS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** @param {number} ms */
export const iso = (ms) => new Date(ms).toISOString();

/** Returns the range in the address, or else the given one. @returns {Range} */
export function currentRange(since = "1h", until = "") {
  const range = { since: param("since"), until: param("until") };
  return range.since && bounds(range).every(Number.isFinite) ? range : { since, until };
}

/**
 * Returns a duration of at most an hour that covers the life of something.
 * @param {number} created
 */
export function sinceCreation(created) {
  const minutes = (Date.now() - created) / UNITS.m;
  return minutes < 5 ? "5m" : minutes < 15 ? "15m" : "1h";
}

/** Returns the start and the end of a range in ms since 1970. @param {Range} range */
export function bounds({ since, until }) {
  const [, count, unit] = /^(\d{1,4})([smhd])$/.exec(since) ?? [];
  return [unit ? Date.now() - Number(count) * UNITS[unit] : Date.parse(since), until ? Date.parse(until) : Date.now()];
}

/**
 * Returns the pause between two queries in ms. Long ranges cost more and change less.
 * @param {Range} range
 */
export function pauseFor(range) {
  const [from, to] = bounds(range);
  return range.until ? Infinity : Math.max(3000, Math.round((to - from) / 1_200_000) * 1000);
}

/**
 * Selects a range. One that reaches the present keeps up with it.
 * @param {number} from
 * @param {number} to
 */
export function selectRange(from, to) {
  const live = to >= Date.now() - 1000 && to - from < 9999 * UNITS.m;
  const since = live ? `${Math.ceil((to - from) / UNITS.m)}m` : iso(from);
  go(changed({ since, until: live ? "" : iso(to), before: "", follow: "" }));
}

/** @param {{range: Range}} props */
export function RangePicker({ range }) {
  const [from, to] = bounds(range);
  const options = ["5m", "15m", "1h", "6h", "24h", "7d", "30d", "100d"].map((since) => [since, since]);
  return html`<div class="row">
    ${range.until && html`<small>${clock(from)} – ${clock(to)}</small>`}
    <button aria-label="Earlier" title="Earlier" onClick=${() => selectRange(2 * from - to, from)}>‹</button>
    <${Choice} label="Time range" name="since" options=${options} current=${range.since}
      also=${{ until: "", before: "" }} />
    ${
      range.until &&
      html`<button aria-label="Later" title="Later" onClick=${() => selectRange(to, 2 * to - from)}>›</button>`
    }
  </div>`;
}
