// Renders the sections that the server sends. The types mirror client/src/commands/web/pages.rs.

import { element, plain, styled } from "./dom.js";

/** @import { StyledText } from "./dom.js" */
/** @typedef {{cells: StyledText[], notes?: StyledText[], service?: string, rollback?: number, cancel?: string}} Row */
/** @typedef {{columns: string[], rows: Row[]}} Table */
/** @typedef {{critical: boolean, cause: string, evidence: string[], fix: string | null, services: string[]}} Finding */
/**
 * @typedef {{lines: StyledText[]}
 *   | {fields: [label: string, value: StyledText][]}
 *   | {table: Table}
 *   | {findings: Finding[]}
 *   | {progress: {done: number, total: number}}} Block
 */
/** @typedef {{title: string, blocks: Block[]}} Section */

/** Further findings are collapsed, so that an outage does not push the rest of the page out of view. */
const FINDINGS_SHOWN = 4;
const SERVICES_SHOWN = 8;

/**
 * @param {Section} section
 * @returns {HTMLElement}
 */
export function renderSection({ title, blocks }) {
  const attributes = { "aria-label": title, "data-key": title };
  return element("section", attributes, element("h2", {}, title), ...blocks.map(renderBlock));
}

/**
 * @param {Block} block
 * @returns {HTMLElement}
 */
function renderBlock(block) {
  if ("table" in block) return renderTable(block.table);
  if ("lines" in block) return element("div", {}, ...block.lines.map(renderLine));
  if ("fields" in block) {
    const entries = block.fields.map(([name, value]) => [element("dt", {}, name), element("dd", {}, ...styled(value))]);
    return element("dl", {}, ...entries.flat());
  }
  if ("progress" in block) {
    return element("progress", { value: block.progress.done, max: block.progress.total, "aria-label": "Progress" });
  }
  const findings = block.findings.map(renderFinding);
  const more = findings.splice(FINDINGS_SHOWN);
  const collapsed = more.length > 0 && element("details", {}, element("summary", {}, `${more.length} more`), ...more);
  return element("div", {}, ...findings, collapsed);
}

/**
 * @param {StyledText} line
 * @returns {HTMLElement}
 */
function renderLine(line) {
  return element("p", {}, ...styled(line));
}

/**
 * @param {Finding} finding
 * @returns {HTMLElement}
 */
function renderFinding({ critical, cause, evidence, fix, services }) {
  const severity = element("strong", { class: critical ? "red" : "yellow" }, critical ? "Critical" : "Warning");
  const links = services.slice(0, SERVICES_SHOWN).map(serviceLink);
  const more = services.length > SERVICES_SHOWN && `and ${services.length - SERVICES_SHOWN} more`;
  return element(
    "article",
    { class: critical ? "finding critical" : "finding" },
    element("p", {}, severity, " ", cause),
    ...evidence.map((line) => element("p", { class: "evidence" }, line)),
    fix && element("p", {}, element("span", { class: "dim" }, "Fix: "), fix),
    links.length > 0 && element("p", { class: "links" }, ...links, more),
  );
}

/**
 * @param {string} name
 * @returns {HTMLElement}
 */
function serviceLink(name) {
  return element("a", { href: `#/services/${name}` }, name);
}

/**
 * @param {Table} table
 * @returns {HTMLElement}
 */
export function renderTable({ columns, rows }) {
  const head = element("tr", {}, ...columns.map((column) => element("th", { scope: "col" }, column)));
  const body = element("tbody", {}, ...rows.flatMap((row) => renderRow(columns, row)));
  return element("div", { class: "table" }, element("table", {}, element("thead", {}, head), body));
}

/**
 * @param {string[]} columns
 * @param {Row} row
 * @returns {HTMLElement[]} The row, and a second one if it has notes.
 */
function renderRow(columns, { cells, notes = [], service, rollback, cancel }) {
  const [first = [], ...others] = cells;
  const heading = element("th", { scope: "row" }, ...(service ? [serviceLink(service)] : styled(first)));
  const data = others.map((cell, index) => element("td", { "data-label": columns[index + 1] }, ...styled(cell)));
  if (rollback !== undefined) {
    const attributes = { type: "button", class: "operate", "data-action": "rollback", "data-revision": rollback };
    data.at(-1)?.append(element("button", attributes, `Roll back to v${rollback}`));
  }
  if (cancel !== undefined) {
    const attributes = { type: "button", class: "operate", "data-operation": plain(first), "data-description": cancel };
    data.at(-1)?.append(" ", element("button", attributes, `Cancel ${plain(first)}`));
  }
  const main = element("tr", { "data-key": plain(first) }, heading, ...data);
  if (notes.length === 0) return [main];
  const lines = element("td", { colspan: columns.length }, ...notes.map(renderLine));
  return [main, element("tr", { class: "notes", "data-key": `${plain(first)} notes` }, lines)];
}
