// Requests to the node's API, the session that allows them, and hooks that keep their answers
// fresh.

import { useEffect, useLayoutEffect, useState } from "./html.js";

/**
 * Time after which a read counts as unanswered, in ms. A frozen node keeps its connections open.
 */
const READ_TIMEOUT = 40_000;
/** Pause before a failed read or an ended stream is tried again, in ms. */
const RETRY_PAUSE = 2000;

/** @typedef {Api.SessionView & {rights: Api.Rights}} Session */

export const state = {
  /**
   * @type {Session | null | undefined} Null after a logout, and undefined until the first answer.
   */
  session: undefined,
  /** False while the server does not answer. */
  connected: true,
  /**
   * @type {Map<object, {at: number, warnings: string[]}>} The latest answer to each visible query.
   */
  answers: new Map(),
  /** @type {string[]} The outcome of the latest action. */
  outcome: [],
};

const signals = new EventTarget();

/**
 * Changes `state`, and draws the page again if that makes a difference.
 * @param {Partial<typeof state>} changes
 */
export function update(changes) {
  const before = JSON.stringify(state);
  Object.assign(state, changes);
  if (JSON.stringify(state) !== before) signals.dispatchEvent(new Event("change"));
}

/** Draws the calling component again after each `update`. */
export function useUpdates() {
  const [, draw] = useState({});
  useLayoutEffect(() => signals.addEventListener("change", () => draw({})), []);
}

/** Repeats all visible queries now. */
export const refresh = () => signals.dispatchEvent(new Event("refresh"));

/** Returns the part of the session's credential that is not in the cookie. */
export const proof = () => localStorage.getItem("proof") ?? "";

/** A failed request. Its status is 0 if there was no answer. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Sends a request, and throws an `ApiError` unless it succeeds.
 * @param {string} path
 * @param {RequestInit} options
 */
async function send(path, options) {
  const sent = proof();
  const headers = { ...(sent && { "Shoal-Session": sent }), ...options.headers };
  const response = await fetch(path, { ...options, headers }).catch(() => {
    throw new ApiError(0, "The server did not answer.");
  });
  if (response.ok) return response;
  if (response.status === 401 && options.method !== "POST" && sent === proof()) forgetSession();
  const problem = await response.json().catch(() => ({}));
  // Prometheus's API reports a query that took too long with 503. Repeating it soon would not help.
  if (problem.errorType) throw new ApiError(422, problem.error);
  throw new ApiError(response.status, problem.detail ?? `The server answered with status ${response.status}.`);
}

export function forgetSession() {
  localStorage.removeItem("proof");
  update({ session: null });
}

/**
 * Sends a request with an optional JSON body, and returns the JSON answer.
 * @param {string} method
 * @param {string} path
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export async function request(method, path, body) {
  const signal = method === "GET" ? AbortSignal.timeout(READ_TIMEOUT) : null;
  const headers = { "Content-Type": "application/json" };
  return (await send(path, { method, signal, headers, body: JSON.stringify(body) })).json();
}

/** @type {Set<Promise<unknown>>} The reads of `useQuery` that have no answer yet. */
const reads = new Set();
let readsPaused = false;

/**
 * Runs `work` while no query runs. A view uses this to remove its own object, so that its queries
 * do not fail in the moment before it closes.
 * @param {() => Promise<unknown>} work
 */
export async function withoutQueries(work) {
  readsPaused = true;
  try {
    await Promise.all(reads);
    return await work();
  } finally {
    setTimeout(() => (readsPaused = false));
  }
}

/** Opens a session. @param {Api.Login} credential */
export async function logIn(credential) {
  const { proof, ...session } = await request("POST", "/v1/session", credential);
  localStorage.setItem("proof", proof);
  update({ session });
}

/** Asks which node answers, for as long as the page is open. */
export async function watchSession() {
  if (!proof()) update({ session: null });
  else if (!document.hidden || !state.session) {
    try {
      const session = await request("GET", "/v1/session");
      if (proof()) update({ session, connected: true });
    } catch {
      update({ connected: !proof() });
    }
  }
  setTimeout(watchSession, RETRY_PAUSE);
}

/**
 * Reads `path` now and then again after each pause. A slow answer lengthens the pause, so that an
 * open page cannot keep a node busy. A hidden tab sends no requests.
 * @param {string | false | undefined} path No request is sent without a path.
 * @param {number} pause In ms; `Infinity` reads once.
 * @param {{key: string, text: () => string}} [suffix] A part of the path that each read computes
 *   anew, such as the present time. Another `key` causes a read at once.
 * @returns {{data?: any, error?: ApiError}}
 */
export function useQuery(path, pause = 3000, suffix) {
  const [result, setResult] = useState(/** @type {{data?: any, error?: ApiError}} */ ({}));
  useLayoutEffect(() => {
    if (!path) return setResult({});
    const query = { timer: 0, round: 0 };
    const read = async () => {
      clearTimeout(query.timer);
      const round = ++query.round;
      if (document.hidden || !state.connected || readsPaused) return void (query.timer = setTimeout(read, 300));
      const began = Date.now();
      const reading = request("GET", path + (suffix?.text() ?? "")).then(
        (data) => ({ data, error: undefined }),
        (error) => ({ data: undefined, error }),
      );
      reads.add(reading);
      const answer = await reading;
      reads.delete(reading);
      if (round !== query.round) return;
      // The last answer stays on the screen while the node is away. The header tells its age.
      const away = answer.error && !(answer.error.status >= 400 && answer.error.status <= 500);
      setResult((last) => (away && last.data ? last : answer));
      if (!answer.error) state.answers.set(query, { at: Date.now(), warnings: answer.data.warnings ?? [] });
      if (away || pause < Infinity)
        query.timer = setTimeout(read, away ? RETRY_PAUSE : Math.max(pause, 3 * (Date.now() - began)));
    };
    read();
    signals.addEventListener("refresh", read);
    return () => {
      query.round++;
      clearTimeout(query.timer);
      signals.removeEventListener("refresh", read);
      state.answers.delete(query);
    };
  }, [path, pause, suffix?.key]);
  return result;
}

/**
 * Reads a stream of server-sent events, and resumes it whenever it ends. A hidden tab closes its
 * streams, because a browser opens only six connections to one server.
 * @param {string | false | undefined} path
 * @param {(events: {kind: string, data: any}[]) => void} receive A refusal arrives as `warnings`.
 */
export function useStream(path, receive) {
  useEffect(() => {
    if (!path) return;
    let [lastId, open, connection] = ["", true, new AbortController()];
    const read = async () => {
      connection = new AbortController();
      const response = await send(path, {
        signal: connection.signal,
        headers: lastId ? { "Last-Event-ID": lastId } : {},
      });
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
      for (let part, rest = ""; (part = await reader?.read()) && !part.done;) {
        const blocks = (rest + part.value).split("\n\n");
        rest = blocks.pop() ?? "";
        const events = blocks.flatMap((block) => {
          /** @param {string} name */
          const field = (name) =>
            block
              .split("\n")
              .find((line) => line.startsWith(`${name}: `))
              ?.slice(name.length + 2);
          const data = field("data");
          lastId = field("id") ?? lastId;
          return data ? [{ kind: field("event") ?? "message", data: JSON.parse(data) }] : [];
        });
        if (open && events.length) receive(events);
      }
    };
    (async () => {
      while (open) {
        const error = document.hidden || !state.connected ? null : await read().catch((error) => error);
        if (open && error?.status >= 400 && error.status < 500)
          return receive([{ kind: "failed", data: { warnings: [error.message] } }]);
        await new Promise((resume) => setTimeout(resume, RETRY_PAUSE));
      }
    })();
    const close = () => connection.abort();
    document.addEventListener("visibilitychange", close);
    return () => {
      open = false;
      close();
      document.removeEventListener("visibilitychange", close);
    };
  }, [path]);
}
