// A section with a table whose rows the user can filter.

import { renderTable } from "./blocks.js";
import { element, loading, patch, plain } from "./dom.js";

/** @import { Row, Table } from "./blocks.js" */

/** The layout of a table takes most of the time of a large page, so further rows are shown on request. */
const ROWS_SHOWN = 100;

/**
 * @param {string} title
 * @param {string} placeholder Shown if the table has no rows.
 * @returns {{root: HTMLElement, show: (table: Table) => void}}
 */
export function createFilteredTable(title, placeholder) {
  const label = `Filter ${title.toLowerCase()}`;
  const filter = element("input", { type: "search", placeholder: label, "aria-label": label });
  const count = element("span", { class: "dim" });
  const list = element("div", {}, loading());
  const showAll = element("button", { hidden: true });
  let limit = ROWS_SHOWN;
  /** @type {Table | null} */
  let table = null;

  /** @returns {void} */
  function draw() {
    if (!table) return;
    const words = filter.value.toLowerCase().split(/\s+/);
    const rows = table.rows.filter((row) => matches(row, words));
    const total = table.rows.length;
    count.textContent = rows.length === total ? String(total) : `${rows.length} of ${total}`;
    const empty = total === 0 ? placeholder : "Nothing matches the filter.";
    const shown = { ...table, rows: rows.slice(0, limit) };
    patch(list, [rows.length > 0 ? renderTable(shown) : element("p", { class: "dim" }, empty)]);
    showAll.hidden = rows.length <= limit;
    showAll.textContent = `Show all ${rows.length}`;
  }

  filter.addEventListener("input", draw);
  showAll.addEventListener("click", () => {
    limit = Infinity;
    draw();
    list.querySelectorAll("tbody tr:not(.notes)")[ROWS_SHOWN]?.querySelector("a")?.focus();
  });

  const head = element("div", { class: "heading" }, element("h2", {}, `${title} `, count), filter);
  return {
    root: element("section", { "aria-label": title }, head, list, showAll),
    show(next) {
      table = next;
      draw();
    },
  };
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
