// The configuration of a revision, and its differences from another one. The selection is kept in the URL.

import { poll } from "./api.js";
import { renderBlock } from "./blocks.js";
import { element, loading, pageParameters, patch, setPageParameters } from "./dom.js";

/** @import { Block } from "./blocks.js" */
/** @import { PageContext } from "./pages.js" */
/** @typedef {{revisions: [number: number, label: string][], revision: number, blocks: Block[]}} Configuration */

/** Only a deploy changes the page. */
const CONFIGURATION_MS = 5000;

/**
 * @param {string} path The route of the service.
 * @param {PageContext} context
 * @returns {HTMLElement}
 */
export function createConfiguration(path, { signal, report }) {
  const shown = element("select", { name: "revision" });
  const base = element("select", { name: "base" });
  const content = element("div", { class: "configuration" }, loading());
  let request = new AbortController();

  /** @type {(configuration: Configuration) => void} */
  const show = ({ revisions, revision, blocks }) => {
    patch(shown, revisions.map(revisionOption));
    patch(base, [element("option", { value: "", "data-key": "none" }, "nothing"), ...revisions.map(revisionOption)]);
    shown.value = String(revision);
    base.value = selectedRevision("base") ?? "";
    patch(content, blocks.map(renderBlock));
  };

  /** @returns {void} */
  function load() {
    request.abort();
    request = new AbortController();
    const selection = `${selectedRevision("revision") ?? "current"}/${selectedRevision("base") ?? "none"}`;
    poll(`${path}/configuration/${selection}`, CONFIGURATION_MS, request.signal, show, report);
  }

  for (const select of [shown, base]) {
    select.addEventListener("change", () => {
      const parameters = pageParameters();
      parameters.set(select.name, select.value);
      setPageParameters(parameters);
      load();
    });
  }
  signal.addEventListener("abort", () => request.abort());
  load();

  const labels = [element("label", {}, "Revision", shown), element("label", {}, "Compare with", base)];
  const controls = element("div", { class: "controls" }, ...labels);
  return element("section", { "aria-label": "Configuration" }, controls, content);
}

/**
 * @param {string} name
 * @returns {string | undefined} Only a number, because the value becomes part of a route.
 */
function selectedRevision(name) {
  return /^\d+$/.exec(pageParameters().get(name) ?? "")?.[0];
}

/**
 * @param {Configuration["revisions"][number]} revision
 * @returns {HTMLElement}
 */
function revisionOption([number, label]) {
  return element("option", { value: number, "data-key": number }, label);
}
