// Signs in with the one-time link, and shows the page that the URL's fragment names.

import { describe, send, signIn } from "./api.js";
import { byId, clock, element, patch } from "./dom.js";
import { heading, links, listPage, operationsPage, overviewPage, servicePage } from "./pages.js";

/** @import { PageContext } from "./pages.js" */
/** @typedef {{cluster: string, name: string, role: string, project: string | null}} Identity */

/** Listing backups reads the repository, which may be remote. */
const BACKUPS_MS = 60_000;
const CERTIFICATES_MS = 5000;
const PAGES = { Overview: "#/", Backups: "#/backups", Operations: "#/operations", Certificates: "#/certificates" };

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
    if (!signal.aborted) display(element("div", {}, heading("Not signed in"), element("p", {}, describe(error))));
    return;
  }
  if (signal.aborted) return;
  patch(byId("navigation"), links(PAGES));
  /** @type {number | null} */
  let updatedAt = null;
  /** @type {PageContext["report"]} */
  const report = (problem) => {
    if (problem === null) updatedAt = Date.now();
    showProblem(problem && updatedAt ? `${problem}. The data below is from ${clock(updatedAt)}.` : problem);
  };
  display(createPage(location.hash, { signal, report }));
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
  const { cluster, name, role, project } = identity;
  byId("identity").textContent = `${cluster} · ${name} (${project ? `${role} of ${project}` : role})`;
  // This only hides the buttons. The cluster authorizes each request.
  document.body.classList.toggle("read-only", role === "viewer");
}

/**
 * @param {string} fragment
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
function createPage(fragment, context) {
  const [, service, tab = ""] = /^#\/services\/([\w-]+\/[\w-]+)(\/logs|\/history)?$/.exec(fragment) ?? [];
  if (service) return servicePage(service, tab, context);
  if (fragment === "#/backups") return listPage("Backups", "backups", BACKUPS_MS, context);
  if (fragment === "#/operations") return operationsPage(context);
  if (fragment === "#/certificates") return listPage("Certificates", "certificates", CERTIFICATES_MS, context);
  if (fragment === "" || fragment === "#/") return overviewPage(context);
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
  patch(byId("alert"), problem ? [element("p", {}, problem)] : []);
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
