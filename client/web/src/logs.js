// Follows the logs of a service. Each connection starts with the most recent lines and replaces the displayed ones, so
// a reconnect causes neither duplicates nor an unmarked gap.

import { ApiError, describe, pause, send } from "./api.js";
import { clock, element } from "./dom.js";

/** @import { Failure } from "./api.js" */
/** @typedef {{at: number, replica: string, stderr: boolean, text: string}} LogLine */

const LINES_MAX = 2000;
/** The pause between updates, which keeps the page responsive while a service logs heavily. */
const BATCH_MS = 100;
const RECONNECT_MS = 2000;
/** The list scrolls with new lines if it is within this distance of its end. */
const END_DISTANCE_PX = 40;

/**
 * @param {string} service
 * @param {AbortSignal} signal Aborted when the user leaves the page.
 * @returns {HTMLElement}
 */
export function createLogs(service, signal) {
  const filter = element("input", { type: "search", placeholder: "Filter lines", "aria-label": "Filter lines" });
  const follow = element("input", { type: "checkbox", checked: true });
  const notice = element("p", { class: "yellow", role: "status" });
  const list = element("div", { class: "log", role: "log", "aria-label": "Lines", "aria-live": "off", tabindex: 0 });
  let connection = new AbortController();

  /** @type {(line: Element) => void} */
  const applyFilter = (line) => {
    line.toggleAttribute("hidden", !line.textContent.toLowerCase().includes(filter.value.toLowerCase()));
  };

  /** @type {(lines: LogLine[], replace: boolean) => void} */
  const append = (lines, replace) => {
    const isAtEnd = replace || list.scrollHeight - list.scrollTop - list.clientHeight < END_DISTANCE_PX;
    const added = lines.slice(-LINES_MAX).map(renderLine);
    added.forEach(applyFilter);
    if (replace) list.replaceChildren();
    list.append(...added);
    [...list.children].slice(0, -LINES_MAX).forEach((line) => line.remove());
    notice.textContent = "";
    if (isAtEnd) list.scrollTop = list.scrollHeight;
  };

  /** @returns {Promise<void>} */
  async function reconnect() {
    connection.abort();
    connection = new AbortController();
    const own = connection.signal;
    // A hidden tab releases its connection, because a browser opens only six to one server.
    while (!own.aborted && !signal.aborted && follow.checked && !document.hidden) {
      try {
        await readLines(service, own, append);
      } catch (error) {
        if (!own.aborted) notice.textContent = describe(error);
      }
      await pause(RECONNECT_MS);
    }
  }

  filter.addEventListener("input", () => [...list.children].forEach(applyFilter));
  follow.addEventListener("change", reconnect);
  document.addEventListener("visibilitychange", reconnect, { signal });
  signal.addEventListener("abort", () => connection.abort());
  reconnect();

  const head = element("div", { class: "heading" }, filter, element("label", {}, follow, "Follow"));
  return element("section", { "aria-label": "Logs" }, head, notice, list);
}

/**
 * Reads one stream, which has one JSON value on each line.
 * @param {string} service
 * @param {AbortSignal} signal
 * @param {(lines: LogLine[], replace: boolean) => void} append
 * @returns {Promise<void>}
 */
async function readLines(service, signal, append) {
  const { body } = await send("GET", `services/${service}/logs`, { signal });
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
 * @returns {HTMLElement}
 */
function renderLine({ at, replica, stderr, text }) {
  const source = element("span", { class: "dim" }, `${clock(at)} ${replica} `);
  return element("div", { class: stderr && "stderr" }, source, element("bdi", {}, text));
}
