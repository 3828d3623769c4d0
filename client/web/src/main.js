// Signs in with the one-time link, and shows the page that the URL's fragment names.

import { describe, send, signIn } from "./api.js";
import { nodePage, servicePage } from "./details.js";
import { byId, clock, element, heading, links, patch, prose } from "./dom.js";
import { REFRESH_MS, eventsPage, listPage, logsPage, nodesPage, overviewPage } from "./pages.js";

/** @import { PageContext, Rights } from "./pages.js" */
/** @typedef {{cluster: string, name: string, role: string, projects: string | null, rights: Rights}} Identity */

/** Listing backups reads the repository, which may be remote. */
const BACKUPS_MS = 60_000;
const OPERATIONS_MS = 1000;
const SLOW_REFRESH_MS = 5000;
/** @type {Record<string, (context: PageContext) => HTMLElement>} */
const PAGES = {
  Overview: overviewPage,
  Nodes: nodesPage,
  Jobs: (context) => listPage("Jobs", "jobs", REFRESH_MS, context),
  Logs: logsPage,
  Events: eventsPage,
  Backups: (context) => listPage("Backups", "backups", BACKUPS_MS, context),
  Operations: (context) => listPage("Operations", "operations", OPERATIONS_MS, context),
  Certificates: (context) => listPage("Certificates", "certificates", SLOW_REFRESH_MS, context),
  Webhooks: (context) => listPage("Webhooks", "webhooks", SLOW_REFRESH_MS, context),
};

let currentPage = new AbortController();
/** @type {Identity | null} */
let identity = null;

/** @returns {Promise<void>} */
async function navigate() {
  currentPage.abort();
  currentPage = new AbortController();
  const { signal } = currentPage;
  try {
    await authenticate();
  } catch (error) {
    const reason = element("p", {}, ...prose(describe(error)));
    if (!signal.aborted) display(element("div", {}, heading("Not signed in"), reason));
    return;
  }
  if (signal.aborted || !identity) return;
  const { rights } = identity;
  const labels = Object.keys(PAGES).filter((label) => label !== "Webhooks" || rights.list_webhooks);
  patch(byId("navigation"), links(Object.fromEntries(labels.map((label) => [label, fragmentOf(label)]))));
  /** @type {number | null} */
  let updatedAt = null;
  /** @type {PageContext["report"]} */
  const report = (problem) => {
    if (problem === null) updatedAt = Date.now();
    showProblem(problem && updatedAt ? `${problem}. The data below is from ${clock(updatedAt)}.` : problem);
  };
  display(createPage(location.hash.split("?")[0] || "#/", { signal, report, rights }));
}

/**
 * Redeems the code in the URL, if there is one, and loads the identity.
 * @returns {Promise<void>}
 */
async function authenticate() {
  const code = /^#code=(\w+)$/.exec(location.hash)?.[1];
  /** @type {unknown} */
  let refusal = null;
  if (code) {
    history.replaceState(null, "", "#/");
    identity = null;
    // A browser that has already used this link still has its session.
    await signIn(code).catch((error) => (refusal = error));
  }
  if (identity) return;
  const response = await send("GET", "identity").catch((error) => Promise.reject(refusal ?? error));
  identity = /** @type {Identity} */ (await response.json());
  const { cluster, name, role, projects } = identity;
  byId("identity").textContent = `${cluster} · ${name} (${projects ? `${role} of ${projects}` : role})`;
}

/**
 * @param {string} label
 * @returns {string}
 */
function fragmentOf(label) {
  return label === "Overview" ? "#/" : `#/${label.toLowerCase()}`;
}

/**
 * @param {string} fragment
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
function createPage(fragment, context) {
  const [, service, serviceTab = ""] = /^#\/services\/([\w-]+\/[\w-]+)(?:\/(\w+))?$/.exec(fragment) ?? [];
  if (service) return servicePage(service, serviceTab, context);
  const [, node, nodeTab = ""] = /^#\/nodes\/([\w-]+)(?:\/(\w+))?$/.exec(fragment) ?? [];
  if (node) return nodePage(node, nodeTab, context);
  const [, push] = /^#\/pushes\/(op\d+)$/.exec(fragment) ?? [];
  if (push) return listPage(`Push ${push}`, `pushes/${push}`, REFRESH_MS, context);
  const [, create] = Object.entries(PAGES).find(([label]) => fragmentOf(label) === fragment) ?? [];
  if (create) return create(context);
  return element("div", {}, heading("Page not found"), element("a", { href: "#/" }, "Open the overview"));
}

/**
 * @param {HTMLElement} page
 * @returns {void}
 */
function display(page) {
  showProblem(null);
  byId("main").replaceChildren(page);
  const title = page.querySelector("h1");
  document.title = [title?.textContent, identity?.cluster, "Orca"].filter(Boolean).join(" · ");
  // Keyboard and screen reader users continue at the start of the new page.
  title?.focus({ preventScroll: true });
  scrollTo(0, 0);
}

/**
 * @param {string | null} problem
 * @returns {void}
 */
function showProblem(problem) {
  patch(byId("alert"), problem ? [element("p", {}, ...prose(problem))] : []);
  byId("main").classList.toggle("outdated", problem !== null);
}

addEventListener("hashchange", navigate);
addEventListener("keydown", (event) => {
  const filter = document.querySelector("input[type=search]");
  if (event.key === "/" && !(event.target instanceof HTMLInputElement) && filter instanceof HTMLInputElement) {
    event.preventDefault();
    filter.focus();
  }
});
navigate();
