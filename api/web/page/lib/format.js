// Turns numbers, times and names into text.

/** Rounds to three significant digits. @param {number} value */
const rounded = (value) => `${Math.abs(value) >= 100 ? Math.round(value) : Number(value.toPrecision(3))}`;

/**
 * @param {number} value
 * @param {number} base
 * @param {string[]} units
 */
function scaled(value, base, units) {
  const power = Math.floor(Math.log(Math.abs(value) || 1) / Math.log(base));
  const index = Math.max(0, Math.min(power, units.length - 1));
  return rounded(value / base ** index) + units[index];
}

/** @param {number} value */
export const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
/** @param {number} value */
export const bytesPerSecond = (value) => `${bytes(value)}/s`;
/** @param {number} value */
export const number = (value) => scaled(value, 1000, ["", " k", " M", " G", " T", " P"]);
/** @param {number} share 1 is 100 %. */
export const percent = (share) => `${rounded(Math.round(share * 1e5) / 1e3)}%`;
/**
 * @param {number} count
 * @param {string} noun
 */
export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, ms) / 1000;
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** @param {number} ms Milliseconds since 1970. */
export const ago = (ms) => `${duration(Date.now() - ms)} ago`;

/** Formats a time in the local zone, with its date unless that is today. @param {number} ms */
export function clock(ms) {
  const date = new Date(ms);
  const time = date.toTimeString().slice(0, 8);
  const day = date.toDateString();
  return day === new Date().toDateString() ? time : `${day.slice(4, 10)} ${time}`;
}

/** Removes the digest and Docker Hub's prefix from an image's name. @param {string} image */
export const shortImage = (image) => image.replace(/@sha256:\w+$/, "").replace(/^docker\.io\/(library\/)?/, "");

/** Shortens the ids of containers, images and replicas. @param {string} text */
export const shortIds = (text) =>
  text.replace(/([0-9a-f]{12})[0-9a-f]{52}/g, "$1").replace(/\.[0-9a-f]{21}([0-9a-f]{4})\b/g, "…$1");

/**
 * Orders by name, with `n2` before `n10`.
 * @param {{name: string}} a
 * @param {{name: string}} b
 */
export const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });

/** Colours that are visible on light and dark backgrounds. */
export const COLORS = ["#1098ad", "#8b6cf0", "#e8790c", "#37a24d", "#e0559a", "#4285f4", "#b8960c", "#8494a3"];

/**
 * @param {string} text
 * @param {...(string | null | undefined)} values
 */
export const matches = (text, ...values) => values.some((value) => value?.toLowerCase().includes(text.toLowerCase()));
