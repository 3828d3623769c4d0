// Plots the last hour of a service's metrics, with a marker for each deploy.

import { clock, element, patch, svg } from "./dom.js";

/**
 * @typedef {object} Sample
 * @property {number} requests
 * @property {number} errors
 * @property {number | null} p50_us
 * @property {number | null} p99_us
 * @property {number} cpu_millis
 * @property {number} memory_bytes
 * @property {number} ready
 */
/** @typedef {{at: number, revision: number, note: string, outcome: string | null}} Deploy */
/** @typedef {{end: number, step_secs: number, samples: (Sample | null)[], deploys: Deploy[]}} Metrics */
/** @typedef {{key: keyof Sample, label?: string, style: string}} Series */
/**
 * @typedef {object} Plot
 * @property {string} title
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {number} unit The top of the axis is a round multiple of this value.
 */

const HOUR_MS = 3_600_000;
const MEBIBYTE = 1024 * 1024;
/** The distance that keeps the labels of two markers apart, as a percentage of the width. */
const LABEL_GAP = 9;

/** @type {Plot[]} */
const PLOTS = [
  { title: "Requests", series: [{ key: "requests", style: "blue" }], format: formatRate, unit: 1 },
  { title: "Errors", series: [{ key: "errors", style: "red" }], format: formatRate, unit: 1 },
  {
    title: "Latency",
    series: [
      { key: "p50_us", label: "p50", style: "blue" },
      { key: "p99_us", label: "p99", style: "magenta" },
    ],
    format: (micros) => (micros < 1e6 ? `${rounded(micros / 1e3)} ms` : `${rounded(micros / 1e6)} s`),
    unit: 1000,
  },
  {
    title: "CPU",
    series: [{ key: "cpu_millis", style: "cyan" }],
    format: (millis) => `${rounded(millis / 1000)} CPU`,
    unit: 10,
  },
  {
    title: "Memory",
    series: [{ key: "memory_bytes", style: "cyan" }],
    format: (bytes) => `${rounded(bytes / MEBIBYTE)} MiB`,
    unit: MEBIBYTE,
  },
  { title: "Ready replicas", series: [{ key: "ready", style: "green" }], format: String, unit: 1 },
];

/**
 * Creates the section with the plots. The pointer and a slider select the time of the displayed values.
 * @returns {{root: HTMLElement, show: (metrics: Metrics) => void, report: (problem: string | null) => void}}
 */
export function createPlots() {
  const grid = element("div", { class: "plots" });
  const slider = element("input", { type: "range", min: 0, max: 0, value: 0, "aria-label": "Time of the values" });
  const time = element("span", { class: "dim" });
  const deploys = element("p", { class: "deploys dim" });
  const notice = element("p", { class: "yellow" });
  const head = element("div", { class: "heading" }, element("h2", {}, "Last hour"), element("label", {}, time, slider));
  /** @type {Metrics | null} */
  let metrics = null;

  /** @returns {void} */
  function draw() {
    const current = metrics;
    if (!current) return;
    const stepsBack = -slider.valueAsNumber;
    time.textContent = current.samples.length > 0 ? clock(timeOf(current, stepsBack)) : "No samples yet";
    slider.setAttribute("aria-valuetext", time.textContent);
    patch(grid, PLOTS.map((plot) => renderPlot(plot, current, stepsBack)));
  }

  slider.addEventListener("input", draw);
  grid.addEventListener("pointermove", (event) => {
    const box = event.target instanceof Element && event.target.closest(".plot")?.getBoundingClientRect();
    if (!box || !metrics) return;
    const ageMs = ((box.right - event.clientX) / box.width) * HOUR_MS;
    slider.valueAsNumber = -Math.round(ageMs / (metrics.step_secs * 1000));
    draw();
  });
  grid.addEventListener("pointerleave", () => {
    slider.valueAsNumber = 0;
    draw();
  });

  return {
    root: element("section", { "aria-label": "Last hour" }, head, notice, grid, deploys),
    show(next) {
      metrics = next;
      slider.min = String(Math.min(0, 1 - next.samples.length));
      patch(deploys, next.deploys.map((deploy) => element("span", {}, describeDeploy(deploy))));
      draw();
    },
    report(problem) {
      notice.textContent = problem && `The plots are not updated. ${problem}`;
    },
  };
}

/**
 * @param {Plot} plot
 * @param {Metrics} metrics
 * @param {number} stepsBack The selected sample, counted from the newest.
 * @returns {HTMLElement}
 */
function renderPlot({ title, series, format, unit }, metrics, stepsBack) {
  const peak = Math.max(0, ...series.flatMap(({ key }) => metrics.samples.map((sample) => sample?.[key] ?? 0)));
  const top = unit * roundUp(peak / unit);
  const values = series.map(({ key, label, style }) => {
    const value = metrics.samples.at(-1 - stepsBack)?.[key] ?? null;
    const name = label && element("span", { class: style }, `${label} `);
    return element("span", { class: "value" }, name, value === null ? "–" : format(value));
  });
  const paths = series.map(({ key, style }) => svg("path", { class: style, d: pathOf(metrics, key, top) }));
  const cursor = `${position(metrics, timeOf(metrics, stepsBack))}%`;
  const picture = svg(
    "svg",
    { class: "plot", role: "img", "aria-label": `${title} in the last hour, peak ${format(peak)}` },
    ...["0", "50%", "100%"].map((y) => svg("line", { class: "grid", x1: 0, x2: "100%", y1: y, y2: y })),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, ...paths),
    ...renderMarkers(metrics),
    svg("text", { x: 0, y: -4 }, format(top)),
    svg("text", { x: 0, y: "100%", dy: 14 }, "1 h ago"),
    svg("text", { x: "50%", y: "100%", dy: 14, "text-anchor": "middle" }, "30 min ago"),
    svg("text", { x: "100%", y: "100%", dy: 14, "text-anchor": "end" }, "now"),
    stepsBack > 0 && svg("line", { class: "cursor", x1: cursor, x2: cursor, y1: 0, y2: "100%" }),
  );
  return element("figure", {}, element("figcaption", {}, element("span", { class: "dim" }, title), ...values), picture);
}

/**
 * @param {Metrics} metrics
 * @param {keyof Sample} key
 * @param {number} top
 * @returns {string} An SVG path that is interrupted where a value is missing.
 */
function pathOf(metrics, key, top) {
  let isDrawing = false;
  const commands = metrics.samples.map((sample, index) => {
    const value = sample?.[key] ?? null;
    const continues = isDrawing;
    isDrawing = value !== null;
    if (value === null) return "";
    const x = position(metrics, timeOf(metrics, metrics.samples.length - 1 - index));
    const point = `${x.toFixed(2)} ${(100 - (value / top) * 100).toFixed(1)}`;
    // `h0` draws an isolated sample as a dot.
    return continues ? `L${point}` : `M${point}h0`;
  });
  return commands.join("");
}

/**
 * @param {Metrics} metrics
 * @returns {SVGElement[]}
 */
function renderMarkers(metrics) {
  let labelledAt = Infinity;
  // Newest first, so that the latest of several close deploys has the label.
  return metrics.deploys.toReversed().map((deploy) => {
    const percent = position(metrics, deploy.at);
    const hasLabel = labelledAt - percent >= LABEL_GAP;
    if (hasLabel) labelledAt = percent;
    const x = `${percent.toFixed(2)}%`;
    const hasFailed = deploy.outcome !== null && deploy.outcome !== "done";
    const anchor = percent < LABEL_GAP ? { dx: 3 } : { dx: -3, "text-anchor": "end" };
    return svg(
      "g",
      { class: hasFailed ? "marker red" : "marker" },
      svg("title", {}, describeDeploy(deploy)),
      svg("line", { x1: x, x2: x, y1: 0, y2: "100%" }),
      hasLabel && svg("text", { x, y: 11, ...anchor }, `v${deploy.revision}`),
    );
  });
}

/**
 * @param {Deploy} deploy
 * @returns {string}
 */
function describeDeploy({ at, revision, note, outcome }) {
  const result = outcome === null || outcome === "done" ? "" : ` (${outcome.replace("_", " ")})`;
  return `v${revision} at ${clock(at)}: ${note}${result}`;
}

/**
 * @param {Metrics} metrics
 * @param {number} stepsBack
 * @returns {number}
 */
function timeOf(metrics, stepsBack) {
  return metrics.end - stepsBack * metrics.step_secs * 1000;
}

/**
 * @param {Metrics} metrics
 * @param {number} at
 * @returns {number} The horizontal position of a time, from 0 to 100.
 */
function position(metrics, at) {
  return Math.min(100, Math.max(0, 100 - ((metrics.end - at) / HOUR_MS) * 100));
}

/**
 * @param {number} value
 * @returns {number} The next round number that is greater than the value, and at least 1.
 */
function roundUp(value) {
  if (value < 1) return 1;
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * ([2, 3, 4, 5, 6, 8].find((factor) => factor * magnitude > value) ?? 10);
}

/**
 * @param {number} perSecond
 * @returns {string}
 */
function formatRate(perSecond) {
  return `${rounded(perSecond)}/s`;
}

/**
 * @param {number} value
 * @returns {number} The value with three significant digits.
 */
function rounded(value) {
  return Number(value.toPrecision(3));
}
