// The pages of one service and of one node. Their summary, actions and problems are shown above every tab.

import { actionButton, handleActions } from "./actions.js";
import { ApiError, poll, send } from "./api.js";
import { renderSection } from "./blocks.js";
import { createConfiguration } from "./configuration.js";
import { element, heading, links, patch, showNotice, styled } from "./dom.js";
import { createLogs } from "./logs.js";
import { REFRESH_MS, polledEvents, polledSections } from "./pages.js";
import { createCharts } from "./plots.js";

/** @import { Action } from "./actions.js" */
/** @import { Section } from "./blocks.js" */
/** @import { StyledText } from "./dom.js" */
/** @import { PageContext } from "./pages.js" */
/**
 * Mirrors `Details` in client/src/commands/web/pages.rs.
 * @typedef {object} Details
 * @property {StyledText} summary
 * @property {string[]} urls
 * @property {Action[]} actions
 * @property {{path: string, key: string} | null} rollback
 * @property {Section[]} current
 * @property {Section[]} sections
 * @property {boolean} has_charts
 */
/**
 * @typedef {object} Subject
 * @property {string} name
 * @property {string} path Both its route and its fragment.
 * @property {number} intervalMs
 * @property {boolean} mayReadMetrics
 * @property {Record<string, false | ((context: PageContext) => HTMLElement)>} tabs The tabs after Status, by label.
 */

const SERVICE_MS = 1000;

/**
 * @param {string} name
 * @param {string} tab
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function servicePage(name, tab, context) {
  const path = `services/${name}`;
  /** @type {Subject["tabs"]} */
  const tabs = {
    Logs: ({ signal }) => createLogs(`${path}/logs`, signal),
    Events: (own) => polledEvents(`${path}/events`, own),
    History: (own) => polledSections(`${path}/history`, REFRESH_MS, own),
    Configuration: context.rights.read_configuration && ((own) => createConfiguration(path, own)),
  };
  return detailsPage({ name, path, intervalMs: SERVICE_MS, mayReadMetrics: true, tabs }, tab, context);
}

/**
 * @param {string} name
 * @param {string} tab
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function nodePage(name, tab, context) {
  const path = `nodes/${name}`;
  const { read_cluster_metrics: mayReadMetrics, read_node_logs: mayReadLogs } = context.rights;
  const tabs = { Logs: mayReadLogs && (() => createLogs(`${path}/logs`, context.signal)) };
  return detailsPage({ name, path, intervalMs: REFRESH_MS, mayReadMetrics, tabs }, tab, context);
}

/**
 * @param {Subject} subject
 * @param {string} tab The label in lower case; empty for Status.
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
function detailsPage({ name, path, intervalMs, mayReadMetrics, tabs }, tab, context) {
  const summary = element("p", { class: "summary" });
  const buttons = element("div", { class: "buttons" });
  const current = element("div", { class: "stack" });
  const charts = element("div", { class: "stack" });
  const sections = element("div", { class: "stack" });
  const labels = Object.keys(tabs).filter((label) => tabs[label]);
  const targets = Object.fromEntries(labels.map((label) => [label, `#/${path}/${label.toLowerCase()}`]));
  const head = element("div", { class: "heading" }, element("div", {}, heading(name), summary), buttons);
  const navigation = element("nav", { class: "tabs", "aria-label": "Tabs" });
  navigation.append(...links({ Status: `#/${path}`, ...targets }));
  const root = element("div", { class: "stack" }, head);
  root.append(handleActions(root), navigation, current);

  const createTab = tabs[labels.find((label) => label.toLowerCase() === tab) ?? ""];
  if (createTab) {
    const notice = element("p", { class: "yellow" });
    root.append(notice, createTab({ ...context, report: (problem) => showNotice(notice, problem) }));
  } else {
    root.append(charts, sections);
  }

  const showActions = createActionList(buttons, context.signal);
  /** @type {(details: Details) => void} */
  const show = (details) => {
    patch(summary, [element("span", {}, ...styled(details.summary)), ...details.urls.map(externalLink)]);
    showActions(details);
    patch(current, details.current.map(renderSection));
    patch(sections, details.sections.map(renderSection));
    if (!createTab && details.has_charts && mayReadMetrics && !charts.hasChildNodes()) {
      charts.append(createCharts("Charts", `${path}/metrics`, context.signal));
    }
  };
  poll(path, intervalMs, context.signal, show, (problem, isRefusal) => {
    // A subject that was removed has neither a state nor actions.
    if (isRefusal) [summary, buttons, current, sections].forEach((part) => part.replaceChildren());
    context.report(problem);
  });
  return root;
}

/**
 * Shows the buttons of a subject. The rollback is among them only after its dry run has succeeded.
 * @param {HTMLElement} buttons
 * @param {AbortSignal} signal
 * @returns {(details: Details) => void}
 */
function createActionList(buttons, signal) {
  /** @type {Action[]} */
  let actions = [];
  /** @type {Action[]} */
  let rollback = [];
  /** @type {string | undefined} */
  let checkedKey;

  /** @returns {void} */
  function draw() {
    patch(buttons, [...actions, ...rollback].map(actionButton));
  }

  /** @type {(check: {path: string, key: string}) => Promise<void>} */
  const checkRollback = async ({ path, key }) => {
    try {
      const action = await (await send("GET", path, { signal })).json();
      // The button repeats the dry run, whose result has the path of the change.
      if (key === checkedKey) rollback = [{ ...action, path }];
      draw();
    } catch (error) {
      // A refusal is final for this key. After another failure, the next refresh repeats the dry run.
      const isRefusal = error instanceof ApiError && error.isRefusal;
      if (!isRefusal && key === checkedKey) checkedKey = undefined;
    }
  };

  return (details) => {
    actions = details.actions;
    if (details.rollback?.key !== checkedKey) {
      checkedKey = details.rollback?.key;
      rollback = [];
      if (details.rollback) checkRollback(details.rollback);
    }
    draw();
  };
}

/**
 * @param {string} url
 * @returns {HTMLElement} Plain text, unless the URL is an HTTP URL without a wildcard.
 */
function externalLink(url) {
  const isLink = /^https?:\/\/[^*]+$/.test(url);
  return isLink ? element("a", { href: url, target: "_blank", rel: "noreferrer" }, url) : element("span", {}, url);
}
