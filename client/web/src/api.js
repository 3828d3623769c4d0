// Requests to the `orca web` process.
//
// The session key is kept in localStorage and not in a cookie, because a browser sends the cookies of 127.0.0.1 to
// every port of that address.

/** @typedef {{message: string, why?: string[], fix?: string[]}} Failure */

const KEY_NAME = "orca-session";
/** Behind an SSH tunnel, `orca web` may run in another time zone than the browser. */
const TIME_ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone;
/** A request that takes longer is reported, because the displayed data is no longer current. */
const SLOW_MS = 5000;
/** The longest pause before a failed request is repeated. */
const RETRY_MS = 5000;

export class ApiError extends Error {
  /**
   * @param {number} status The HTTP status, or 0 if there is none.
   * @param {Failure} failure
   */
  constructor(status, failure) {
    // A fix that consists only of a command has no backticks.
    const fixes = (failure.fix ?? []).map((fix) => (/^orca [^`]*$/.test(fix) ? `\`${fix}\`` : fix));
    super([failure.message, ...(failure.why ?? []), ...fixes].join("; "));
    /** Whether the same request would fail again. */
    this.isRefusal = status >= 400 && status < 500;
  }
}

/**
 * The message is not capitalized, because it may start with a name.
 * @param {unknown} error
 * @returns {string}
 */
export function describe(error) {
  return `Error: ${error instanceof Error ? error.message : String(error)}`;
}

/**
 * @param {"GET" | "POST"} method
 * @param {string} path
 * @param {{signal?: AbortSignal, key?: string}} [options]
 * @returns {Promise<Response>}
 */
export async function send(method, path, { signal, key = localStorage.getItem(KEY_NAME) ?? "" } = {}) {
  const headers = { Authorization: `Bearer ${key}`, "Orca-Time-Zone": TIME_ZONE };
  const response = await fetch(`/api/${path}`, { method, headers, signal }).catch(() => {
    throw new ApiError(0, { message: "`orca web` is not responding", fix: ["run it again and open the new link"] });
  });
  if (!response.ok) throw new ApiError(response.status, (await response.json()).error);
  return response;
}

/**
 * Exchanges the code of a one-time link for a session key.
 * @param {string} code
 * @returns {Promise<void>}
 */
export async function signIn(code) {
  const response = await send("POST", "session", { key: code });
  localStorage.setItem(KEY_NAME, (await response.json()).key);
}

/**
 * Loads a resource repeatedly, while the tab is visible and until `signal` is aborted.
 * @template Data
 * @param {string} path
 * @param {number} intervalMs
 * @param {AbortSignal} signal
 * @param {(data: Data) => void} show
 * @param {(problem: string | null, isRefusal?: boolean) => void} report Called with null after each success.
 * @returns {Promise<void>}
 */
export async function poll(path, intervalMs, signal, show, report) {
  while (!signal.aborted) {
    const slow = setTimeout(() => signal.aborted || report("Waiting for the cluster to respond"), SLOW_MS);
    let pauseMs = intervalMs;
    try {
      const data = await (await send("GET", path, { signal })).json();
      signal.throwIfAborted();
      show(data);
      report(null);
    } catch (error) {
      if (signal.aborted) return;
      report(describe(error), error instanceof ApiError && error.isRefusal);
      pauseMs = Math.min(intervalMs, RETRY_MS);
    } finally {
      clearTimeout(slow);
    }
    await pause(pauseMs);
    await untilVisible();
  }
}

/**
 * @param {number} milliseconds
 * @returns {Promise<void>}
 */
export function pause(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/** @returns {Promise<void>} */
async function untilVisible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}
