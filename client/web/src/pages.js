// The pages. Each creates its elements once, and polls for their contents until the user leaves it.

import { cancellationPrompt, confirmAction, servicePrompt } from "./actions.js";
import { poll } from "./api.js";
import { renderSection, renderTable } from "./blocks.js";
import { element, patch, plain, styled } from "./dom.js";
import { createLogs } from "./logs.js";
import { createPlots } from "./plots.js";

/** @import { Row, Section, Table } from "./blocks.js" */
/** @import { StyledText } from "./dom.js" */
/** @typedef {{signal: AbortSignal, report: (problem: string | null) => void}} PageContext */
/** @typedef {{sections: Section[], services: Table}} Overview */
/**
 * @typedef {object} ServiceDetails
 * @property {StyledText} summary
 * @property {string[]} urls
 * @property {number | null} replicas The desired number; null for a job.
 * @property {Section[]} current The diagnosis and the rollout in progress.
 * @property {Section[]} sections
 */

/** The layout of a table takes most of the time of a large page, so further services are shown on request. */
const SERVICES_SHOWN = 100;
const OVERVIEW_MS = 3000;
const SERVICE_MS = 1000;
const HISTORY_MS = 3000;
const OPERATIONS_MS = 1000;
/** The cluster records one sample in this interval. */
const METRICS_MS = 10_000;

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function overviewPage({ signal, report }) {
  const sections = element("div", { class: "stack" }, loading());
  const filter = element("input", { type: "search", placeholder: "Filter services", "aria-label": "Filter services" });
  const count = element("span", { class: "dim" });
  const list = element("div");
  const showAll = element("button", { hidden: true });
  let limit = SERVICES_SHOWN;
  /** @type {Table | null} */
  let services = null;

  /** @returns {void} */
  function draw() {
    if (!services) return;
    const words = filter.value.toLowerCase().split(/\s+/);
    const rows = services.rows.filter((row) => matches(row, words));
    const total = services.rows.length;
    count.textContent = rows.length === total ? String(total) : `${rows.length} of ${total}`;
    const empty = total === 0 ? "Nothing is deployed." : "No service matches the filter.";
    const shown = { ...services, rows: rows.slice(0, limit) };
    patch(list, [rows.length > 0 ? renderTable(shown) : element("p", { class: "dim" }, empty)]);
    showAll.hidden = rows.length <= limit;
    showAll.textContent = `Show all ${rows.length}`;
  }

  /** @type {(overview: Overview) => void} */
  const show = (overview) => {
    patch(sections, overview.sections.map(renderSection));
    services = overview.services;
    draw();
  };
  filter.addEventListener("input", draw);
  showAll.addEventListener("click", () => {
    limit = Infinity;
    draw();
    list.querySelectorAll("a")[SERVICES_SHOWN]?.focus();
  });
  poll("overview", OVERVIEW_MS, signal, show, report);

  const head = element("div", { class: "heading" }, element("h2", {}, "Services ", count), filter);
  const section = element("section", { "aria-label": "Services" }, head, list, showAll);
  return element("div", { class: "stack" }, heading("Overview"), sections, section);
}

/**
 * @param {Row} row
 * @param {string[]} words In lower case.
 * @returns {boolean}
 */
function matches(row, words) {
  const text = row.cells.map(plain).join(" ").toLowerCase();
  return words.every((word) => text.includes(word));
}

/**
 * A page that consists only of the sections of one resource.
 * @param {string} title
 * @param {string} path
 * @param {number} intervalMs
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function listPage(title, path, intervalMs, context) {
  return element("div", { class: "stack" }, heading(title), polledSections(path, intervalMs, context));
}

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function operationsPage(context) {
  const result = element("p", { class: "result", role: "status" });
  const sections = polledSections("operations", OPERATIONS_MS, context);
  const root = element("div", { class: "stack" }, heading("Operations"), result, sections);

  root.addEventListener("click", ({ target }) => {
    if (target instanceof HTMLButtonElement && target.dataset.operation) {
      confirmAction(root, cancellationPrompt({ ...target.dataset }), (message) => (result.textContent = message));
    }
  });
  return root;
}

/**
 * @param {string} path
 * @param {number} intervalMs
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
function polledSections(path, intervalMs, { signal, report }) {
  const root = element("div", { class: "stack" }, loading());
  poll(path, intervalMs, signal, (/** @type {Section[]} */ all) => patch(root, all.map(renderSection)), report);
  return root;
}

/**
 * @param {string} service
 * @param {string} tab Empty, `/logs` or `/history`.
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function servicePage(service, tab, { signal, report }) {
  const path = `services/${service}`;
  const summary = element("p", { class: "summary" });
  const buttons = element("div", { class: "buttons operate" });
  const result = element("p", { class: "result", role: "status" });
  const current = element("div", { class: "stack" });
  const sections = element("div", { class: "stack" });
  const tabs = links({ Status: `#/${path}`, Logs: `#/${path}/logs`, History: `#/${path}/history` });
  const root = element(
    "div",
    { class: "stack" },
    element("div", { class: "heading" }, element("div", {}, heading(service), summary), buttons),
    result,
    element("nav", { class: "tabs", "aria-label": "Service" }, ...tabs),
    current,
  );
  let replicas = 0;

  if (tab === "/logs") {
    root.append(createLogs(service, signal));
  } else if (tab === "/history") {
    const notice = element("p", { class: "yellow" });
    const context = { signal, report: (/** @type {string | null} */ problem) => void (notice.textContent = problem) };
    root.append(notice, polledSections(`${path}/history`, HISTORY_MS, context));
  } else {
    const plots = createPlots();
    poll(`${path}/metrics`, METRICS_MS, signal, plots.show, plots.report);
    root.append(plots.root, sections);
  }

  /** @type {(details: ServiceDetails) => void} */
  const show = (details) => {
    replicas = details.replicas ?? 0;
    const actions = { ...(details.replicas !== null && { restart: "Restart", scale: "Scale" }), rollback: "Roll back" };
    patch(summary, [element("span", {}, ...styled(details.summary)), ...details.urls.map(externalLink)]);
    patch(buttons, Object.entries(actions).map(([name, label]) => element("button", { "data-action": name }, label)));
    patch(current, details.current.map(renderSection));
    patch(sections, details.sections.map(renderSection));
  };
  poll(path, SERVICE_MS, signal, show, report);

  root.addEventListener("click", ({ target }) => {
    if (target instanceof HTMLButtonElement && target.dataset.action) {
      const prompt = servicePrompt(service, { ...target.dataset }, replicas);
      confirmAction(root, prompt, (message) => (result.textContent = message));
    }
  });
  return root;
}

/**
 * @param {Record<string, string>} targets The fragment of each label.
 * @returns {HTMLElement[]}
 */
export function links(targets) {
  const here = location.hash || "#/";
  return Object.entries(targets).map(([label, href]) =>
    element("a", { href, "aria-current": href === here && "page" }, label),
  );
}

/**
 * @param {string} url
 * @returns {HTMLElement} Plain text, unless the URL is an HTTP URL without a wildcard.
 */
function externalLink(url) {
  const isLink = /^https?:\/\/[^*]+$/.test(url);
  return isLink ? element("a", { href: url, target: "_blank", rel: "noreferrer" }, url) : element("span", {}, url);
}

/**
 * @param {string} title
 * @returns {HTMLElement}
 */
export function heading(title) {
  return element("h1", { tabindex: -1 }, title);
}

/** @returns {HTMLElement} */
function loading() {
  return element("p", { class: "dim loading" }, "Loading…");
}
