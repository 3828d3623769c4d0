// The pages about the whole cluster. Each creates its elements once, and polls for their contents until the user leaves
// it.

import { handleActions } from "./actions.js";
import { poll } from "./api.js";
import { renderSection } from "./blocks.js";
import { element, heading, loading, patch, styled } from "./dom.js";
import { createFilteredTable } from "./filter.js";
import { createLogs } from "./logs.js";
import { createCharts } from "./plots.js";

/** @import { Section, Table } from "./blocks.js" */
/** @import { StyledText } from "./dom.js" */
/**
 * Mirrors client/src/commands/web/rights.rs.
 * @typedef {object} Rights
 * @property {boolean} read_configuration
 * @property {boolean} read_cluster_metrics
 * @property {boolean} read_node_logs
 * @property {boolean} list_webhooks
 */
/** @typedef {{signal: AbortSignal, report: (problem: string | null) => void, rights: Rights}} PageContext */
/** @typedef {{summary: StyledText, findings: Section, services: Table, sections: Section[]}} Overview */

export const REFRESH_MS = 3000;
/** Each refresh transfers up to 1,000 events. */
const EVENTS_MS = 5000;

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function overviewPage({ signal, report }) {
  const summary = element("p", { class: "summary" });
  const findings = element("div", { class: "stack" });
  const services = createFilteredTable("Services", "Nothing is deployed.");
  const sections = element("div", { class: "stack" });

  /** @type {(overview: Overview) => void} */
  const show = (overview) => {
    patch(summary, [element("span", {}, ...styled(overview.summary))]);
    patch(findings, [renderSection(overview.findings)]);
    services.show(overview.services);
    patch(sections, overview.sections.map(renderSection));
  };
  poll("overview", REFRESH_MS, signal, show, report);

  const head = element("div", { class: "heading" }, heading("Overview"), summary);
  return element("div", { class: "stack" }, head, findings, services.root, sections);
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
  const root = element("div", { class: "stack" }, heading(title));
  root.append(handleActions(root), polledSections(path, intervalMs, context));
  return root;
}

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function nodesPage(context) {
  const root = listPage("Nodes", "nodes", REFRESH_MS, context);
  if (context.rights.read_cluster_metrics) root.append(createCharts("All services", "metrics", context.signal));
  return root;
}

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function eventsPage(context) {
  return element("div", { class: "stack" }, heading("Events"), polledEvents("events", context));
}

/**
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function logsPage({ signal }) {
  return element("div", { class: "stack" }, heading("Logs"), createLogs("logs", signal));
}

/**
 * @param {string} path
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function polledEvents(path, { signal, report }) {
  const events = createFilteredTable("Events", "There are no events.");
  events.root.classList.add("events");
  poll(path, EVENTS_MS, signal, events.show, report);
  return events.root;
}

/**
 * @param {string} path
 * @param {number} intervalMs
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function polledSections(path, intervalMs, { signal, report }) {
  const root = element("div", { class: "stack" }, loading());
  poll(path, intervalMs, signal, (/** @type {Section[]} */ all) => patch(root, all.map(renderSection)), report);
  return root;
}
