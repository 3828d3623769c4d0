// Searches and follows logs. Each connection starts with the most recent matches and replaces the displayed lines, so a
// reconnect causes neither duplicates nor an unmarked gap. The search is kept in the URL.

import { ApiError, describe, pause, send } from "./api.js";
import { dateTime, element, pageParameters, prose, setPageParameters } from "./dom.js";

/** @import { Failure } from "./api.js" */
/**
 * @typedef {object} LogLine
 * @property {number} at
 * @property {string | null} service
 * @property {string | null} replica
 * @property {boolean} stderr
 * @property {"match" | "context" | "notice"} role
 * @property {boolean} starts_group
 * @property {string} text
 */

const LINES_MAX = 2000;
/** The pause between updates, which keeps the page responsive while a service logs heavily. */
const BATCH_MS = 100;
const RECONNECT_MS = 2000;
/** The list scrolls with new lines if it is within this distance of its end. */
const END_DISTANCE_PX = 40;

/**
 * @param {string} path The route of the logs of all services, of one service or of one node.
 * @param {AbortSignal} signal Aborted when the user leaves the page.
 * @returns {HTMLElement}
 */
export function createLogs(path, signal) {
  const form = createForm(path);
  const notice = element("p", { class: "yellow", role: "alert" });
  const state = element("p", { class: "dim" });
  const list = element("div", { class: "log", role: "log", "aria-label": "Lines", "aria-live": "off", tabindex: 0 });
  let connection = new AbortController();
  let parameters = formParameters(form);

  /** @type {(lines: LogLine[], replace: boolean) => void} */
  const append = (lines, replace) => {
    const isAtEnd = replace || list.scrollHeight - list.scrollTop - list.clientHeight < END_DISTANCE_PX;
    if (replace) list.replaceChildren();
    list.append(...lines.slice(-LINES_MAX).map((line) => renderLine(line, path === "logs")));
    [...list.children].slice(0, -LINES_MAX).forEach((line) => line.remove());
    notice.textContent = "";
    if (isAtEnd) list.scrollTop = list.scrollHeight;
  };

  /** @returns {Promise<void>} */
  async function reconnect() {
    connection.abort();
    connection = new AbortController();
    const own = connection.signal;
    const follows = parameters.has("follow");
    // A hidden tab releases its connection, because a browser opens only six to one server.
    while (!own.aborted && !signal.aborted && !(follows && document.hidden)) {
      state.textContent = follows ? "The most recent matches, followed by new lines." : "Searching…";
      try {
        await readLines(`${path}?${parameters}`, own, append);
        const outcome = list.querySelector(".match") ? "The most recent matches." : "No line matches.";
        if (!follows) state.textContent = outcome;
      } catch (error) {
        if (own.aborted) return;
        state.textContent = "";
        notice.replaceChildren(...prose(describe(error)));
        if (error instanceof ApiError && error.isRefusal) return;
      }
      if (!follows || parameters.has("until")) return;
      await pause(RECONNECT_MS);
    }
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    parameters = formParameters(form);
    // An empty list of parameters would select the default, which follows.
    setPageParameters(parameters.size > 0 ? parameters : new URLSearchParams({ follow: "" }));
    append([], true);
    reconnect();
  });
  form.addEventListener("change", ({ target }) => {
    if (target instanceof HTMLInputElement && target.type === "checkbox") form.requestSubmit();
  });
  document.addEventListener("visibilitychange", () => parameters.has("follow") && reconnect(), { signal });
  signal.addEventListener("abort", () => connection.abort());
  reconnect();

  return element("section", { "aria-label": "Logs" }, form, notice, state, list);
}

/**
 * The names of the controls are the parameters of client/src/commands/web/logs.rs.
 * @param {string} path
 * @returns {HTMLFormElement}
 */
function createForm(path) {
  const initial = pageParameters().size > 0 ? pageParameters() : new URLSearchParams({ follow: "on" });
  /** @type {(label: string, name: string, placeholder: string) => HTMLElement} */
  const field = (label, name, placeholder) =>
    element("label", {}, label, element("input", { type: "text", name, placeholder, value: initial.get(name) ?? "" }));
  /** @type {(label: string, name: string) => HTMLElement} */
  const checkbox = (label, name) =>
    element("label", {}, element("input", { type: "checkbox", name, checked: Boolean(initial.get(name)) }), label);

  const label = "Search text";
  const value = initial.get("text") ?? "";
  return element(
    "form",
    { class: "controls", role: "search" },
    element("input", { type: "search", name: "text", placeholder: label, "aria-label": label, value }),
    field("Since", "since", "e.g. 2h"),
    field("Until", "until", "e.g. 09:30"),
    field("Context", "context", "0"),
    path.startsWith("services/") && field("Replica", "replica", "all"),
    element("button", { type: "submit", class: "primary" }, "Search"),
    element(
      "div",
      { class: "controls" },
      checkbox("Regular expression", "regex"),
      checkbox("Match case", "case"),
      !path.startsWith("nodes/") && checkbox("Requests", "requests"),
      checkbox("Follow", "follow"),
    ),
  );
}

/**
 * @param {HTMLFormElement} form
 * @returns {URLSearchParams} The controls that have a value.
 */
function formParameters(form) {
  const entries = [...new FormData(form)].map(([name, value]) => [name, String(value)]);
  return new URLSearchParams(entries.filter(([, value]) => value !== ""));
}

/**
 * Reads one stream, which has one JSON value on each line.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(lines: LogLine[], replace: boolean) => void} append
 * @returns {Promise<void>}
 */
async function readLines(path, signal, append) {
  const { body } = await send("GET", path, { signal });
  // A search without matches sends no line, and the error of an earlier connection must not remain.
  append([], false);
  if (!body) return;
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let partial = "";
  let isFirst = true;
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const texts = (partial + decoder.decode(chunk.value, { stream: true })).split("\n");
    partial = texts.pop() ?? "";
    /** @type {(LogLine | {error: Failure})[]} */
    const items = texts.map((text) => JSON.parse(text));
    signal.throwIfAborted();
    const lines = items.filter((item) => "text" in item);
    if (lines.length > 0) {
      append(lines, isFirst);
      isFirst = false;
    }
    const failed = items.find((item) => "error" in item);
    if (failed) throw new ApiError(0, failed.error);
    await pause(BATCH_MS);
  }
}

/**
 * @param {LogLine} line
 * @param {boolean} namesService
 * @returns {HTMLElement}
 */
function renderLine({ at, service, replica, stderr, role, starts_group: startsGroup, text }, namesService) {
  const source = [dateTime(at), namesService && service, replica].filter(Boolean).join(" ");
  const classes = [role, stderr && "stderr", startsGroup && "group"].filter(Boolean).join(" ");
  return element("div", { class: classes }, element("span", { class: "dim" }, `${source} `), element("bdi", {}, text));
}
