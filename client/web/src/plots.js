// Plots the metrics of a service, a node or the cluster, with their limits and a marker for each deploy.

import { poll } from "./api.js";
import { dateTime, element, patch, showNotice, svg } from "./dom.js";

/**
 * @typedef {object} HostSample
 * @property {number} cpu_millis
 * @property {number} memory_bytes
 * @property {number | null} cpu_pressure
 * @property {number | null} memory_pressure
 * @property {number | null} io_pressure
 */
/**
 * @typedef {object} Sample
 * @property {number} requests
 * @property {number} errors
 * @property {{p50_us: number, p99_us: number}} [wait] The time until the response header.
 * @property {number} cpu_millis
 * @property {number} memory_bytes
 * @property {number} ready
 * @property {HostSample} [host]
 */
/**
 * @typedef {object} Deploy
 * @property {number} at
 * @property {string} service
 * @property {number} revision
 * @property {string} note
 * @property {string | null} outcome
 * @property {boolean} [keeps_configuration]
 */
/** @typedef {{cpu_millis: number | null, memory_bytes: number | null}} Limits */
/**
 * @typedef {object} Metrics
 * @property {number} end
 * @property {number} step_secs
 * @property {(Sample | null)[]} samples
 * @property {Deploy[]} deploys
 * @property {Limits} limits
 */
/** @typedef {{read: (sample: Sample) => number | null | undefined, label?: string, style: string}} Series */
/**
 * @typedef {object} Plot
 * @property {string} title
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {number} unit The top of the axis is a round multiple of this value.
 * @property {keyof Limits} [limit]
 */
/** @typedef {{name: string, label: string, samples: number, ticks: [string, string], intervalMs: number}} Period */

/** The number of samples in every period that the server stores. */
const SAMPLES = 360;
const MEBIBYTE = 1024 * 1024;
const GIBIBYTE = 1024 * MEBIBYTE;
/** The distance that keeps the labels of two markers apart, as a percentage of the width. */
const LABEL_GAP = 9;
/** Further deploys of the period have a marker, but no description below the plots. */
const DEPLOYS_LISTED = 6;

/** @type {Period} */
const HOUR = { name: "hour", label: "1 hour", samples: SAMPLES, ticks: ["1 h ago", "30 min ago"], intervalMs: 10_000 };
/** @type {Period[]} */
const PERIODS = [
  { ...HOUR, label: "10 minutes", samples: SAMPLES / 6, ticks: ["10 min ago", "5 min ago"] },
  HOUR,
  { name: "day", label: "1 day", samples: SAMPLES, ticks: ["24 h ago", "12 h ago"], intervalMs: 60_000 },
  { name: "week", label: "7 days", samples: SAMPLES, ticks: ["7 days ago", "3.5 days ago"], intervalMs: 60_000 },
];

/** @type {Plot[]} */
const HTTP_PLOTS = [
  { title: "Requests", series: [{ read: (sample) => sample.requests, style: "blue" }], format: formatRate, unit: 1 },
  { title: "Errors", series: [{ read: (sample) => sample.errors, style: "red" }], format: formatRate, unit: 1 },
  {
    title: "Latency",
    series: [
      { read: (sample) => sample.wait?.p50_us, label: "p50", style: "blue" },
      { read: (sample) => sample.wait?.p99_us, label: "p99", style: "magenta" },
    ],
    format: (micros) => (micros < 1e6 ? `${rounded(micros / 1e3)} ms` : `${rounded(micros / 1e6)} s`),
    unit: 1000,
  },
];

/** @type {Plot} */
const READY_PLOT = {
  title: "Ready replicas",
  series: [{ read: (sample) => sample.ready, style: "green" }],
  format: String,
  unit: 1,
};

/** @type {Plot} */
const PRESSURE_PLOT = {
  title: "Pressure",
  series: [
    { read: (sample) => sample.host?.cpu_pressure, label: "CPU", style: "blue" },
    { read: (sample) => sample.host?.memory_pressure, label: "memory", style: "magenta" },
    { read: (sample) => sample.host?.io_pressure, label: "I/O", style: "yellow" },
  ],
  format: (percent) => `${percent}%`,
  unit: 10,
};

/** The selection applies to all pages. */
let period = HOUR;

/**
 * Creates the section with the plots. The pointer and a slider select the time of the displayed values.
 * @param {string} title
 * @param {string} path The route of the metrics, without the period.
 * @param {AbortSignal} signal Aborted when the user leaves the page.
 * @returns {HTMLElement}
 */
export function createCharts(title, path, signal) {
  const grid = element("div", { class: "plots" });
  const options = PERIODS.map(({ label }) => element("option", { selected: label === period.label }, label));
  const select = element("select", { "aria-label": "Period" }, ...options);
  const slider = element("input", { type: "range", min: 0, max: 0, value: 0, "aria-label": "Time of the values" });
  const time = element("span", { class: "dim" });
  const notes = element("p", { class: "deploys dim" });
  const notice = element("p", { class: "yellow" });
  let request = new AbortController();
  /** @type {Metrics | null} */
  let metrics = null;

  /** @returns {void} */
  function draw() {
    const current = metrics;
    if (!current) return;
    const stepsBack = -slider.valueAsNumber;
    const at = Math.min(timeOf(current, stepsBack), Date.now());
    time.textContent = current.samples.length > 0 ? dateTime(at) : "No samples yet";
    slider.setAttribute("aria-valuetext", time.textContent);
    patch(grid, selectPlots(current, path.startsWith("nodes/")).map((plot) => renderPlot(plot, current, stepsBack)));
  }

  /** @type {(next: Metrics) => void} */
  const show = (next) => {
    metrics = withinPeriod(next);
    slider.min = String(Math.min(0, 1 - metrics.samples.length));
    patch(notes, describeMetrics(metrics).map((text) => element("span", {}, text)));
    draw();
  };

  /** @type {(problem: string | null) => void} */
  const report = (problem) => showNotice(notice, problem && `The charts are not updated. ${problem}`);

  /** @returns {void} */
  function load() {
    request.abort();
    request = new AbortController();
    poll(`${path}/${period.name}`, period.intervalMs, request.signal, show, report);
  }

  select.addEventListener("change", () => {
    period = PERIODS[select.selectedIndex] ?? HOUR;
    // If the request fails, the plots of the previous period must not appear to be those of the new one.
    metrics = null;
    grid.replaceChildren();
    notes.replaceChildren();
    slider.valueAsNumber = 0;
    load();
  });
  slider.addEventListener("input", draw);
  grid.addEventListener("pointermove", (event) => {
    const box = event.target instanceof Element && event.target.closest(".plot")?.getBoundingClientRect();
    if (!box) return;
    slider.valueAsNumber = -Math.round(((box.right - event.clientX) / box.width) * period.samples);
    draw();
  });
  grid.addEventListener("pointerleave", () => {
    slider.valueAsNumber = 0;
    draw();
  });
  signal.addEventListener("abort", () => request.abort());
  load();

  const controls = element("div", { class: "controls" }, element("label", {}, time, slider), select);
  const head = element("div", { class: "heading" }, element("h2", {}, title), controls);
  return element("section", { "aria-label": title }, head, notice, grid, notes);
}

/**
 * @param {Metrics} metrics
 * @returns {Metrics} Without the samples and deploys before the selected period, which may be part of a stored one.
 */
function withinPeriod(metrics) {
  const deploys = metrics.deploys.filter((deploy) => deploy.at >= timeOf(metrics, period.samples));
  return { ...metrics, samples: metrics.samples.slice(-period.samples), deploys };
}

/**
 * @param {Metrics} metrics
 * @param {boolean} isNode
 * @returns {Plot[]} Without the plots that would be empty.
 */
function selectPlots(metrics, isNode) {
  const http = hasRequests(metrics) ? HTTP_PLOTS : [];
  /** @type {Plot[]} */
  const usage = [
    { title: "CPU", series: usageSeries("cpu_millis", isNode), format: formatCpu, unit: 10, limit: "cpu_millis" },
    {
      title: "Memory",
      series: usageSeries("memory_bytes", isNode),
      format: formatMemory,
      unit: (metrics.limits.memory_bytes ?? 0) >= GIBIBYTE ? GIBIBYTE : MEBIBYTE,
      limit: "memory_bytes",
    },
  ];
  if (isNode) return [...usage, PRESSURE_PLOT, ...http];
  // Usage that was not measured must not be shown as zero.
  const isMeasured = metrics.samples.some((sample) => sample && sample.memory_bytes > 0);
  return [...http, ...(isMeasured ? usage : []), READY_PLOT];
}

/**
 * @param {keyof Limits} key
 * @param {boolean} isNode
 * @returns {Series[]}
 */
function usageSeries(key, isNode) {
  if (!isNode) return [{ read: (sample) => sample[key], style: "cyan" }];
  return [
    { read: (sample) => sample.host?.[key], label: "node", style: "blue" },
    { read: (sample) => sample[key], label: "replicas", style: "magenta" },
  ];
}

/**
 * @param {Metrics} metrics
 * @returns {boolean}
 */
function hasRequests(metrics) {
  return metrics.samples.some((sample) => sample && (sample.requests > 0 || sample.errors > 0));
}

/**
 * @param {Metrics} metrics
 * @returns {string[]} The notes below the plots.
 */
function describeMetrics(metrics) {
  const notes = hasRequests(metrics) ? [] : ["No HTTP requests were measured in this period."];
  if (period.name !== HOUR.name) {
    notes.push(`Each value is the highest of ${metrics.step_secs / 60} minutes; for ready replicas, the lowest.`);
  }
  const listed = byImportance(metrics.deploys).slice(0, DEPLOYS_LISTED);
  return [...notes, ...metrics.deploys.filter((deploy) => listed.includes(deploy)).map(describeDeploy)];
}

/**
 * @param {Plot} plot
 * @param {Metrics} metrics
 * @param {number} stepsBack The selected sample, counted from the newest.
 * @returns {HTMLElement}
 */
function renderPlot({ title, series, format, unit, limit: limitKey }, metrics, stepsBack) {
  const values = series.map(({ read }) => metrics.samples.map((sample) => (sample && read(sample)) ?? null));
  const peak = Math.max(0, ...values.flat().map((value) => value ?? 0));
  const limit = limitKey ? metrics.limits[limitKey] : null;
  const top = unit * roundUp(Math.max(peak, limit ?? 0) / unit);
  const captions = series.map(({ label, style }, index) => {
    const value = values[index]?.at(-1 - stepsBack) ?? null;
    const name = label && element("span", { class: style }, `${label} `);
    return element("span", { class: "value" }, name, value === null ? "–" : format(value));
  });

  const paths = series.map(({ style }, index) => svg("path", { class: style, d: pathOf(values[index] ?? [], top) }));
  const cursor = `${position(metrics, timeOf(metrics, stepsBack))}%`;
  const picture = svg(
    "svg",
    { class: "plot", role: "img", "aria-label": `${title} over ${period.label}, peak ${format(peak)}` },
    ...["0", "50%", "100%"].map((y) => svg("line", { class: "grid", x1: 0, x2: "100%", y1: y, y2: y })),
    limit !== null && renderLimit(limit / top, `limit ${format(limit)}`),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, ...paths),
    ...renderMarkers(metrics),
    svg("text", { x: 0, y: -4 }, format(top)),
    svg("text", { x: 0, y: "100%", dy: 14 }, period.ticks[0]),
    svg("text", { x: "50%", y: "100%", dy: 14, "text-anchor": "middle" }, period.ticks[1]),
    svg("text", { x: "100%", y: "100%", dy: 14, "text-anchor": "end" }, "now"),
    stepsBack > 0 && svg("line", { class: "cursor", x1: cursor, x2: cursor, y1: 0, y2: "100%" }),
  );
  const caption = element("figcaption", {}, element("span", { class: "dim" }, title), ...captions);
  return element("figure", {}, caption, picture);
}

/**
 * @param {number} fraction The height of the limit, from 0 to 1.
 * @param {string} label It is above the plot, where neither a line nor a marker can cover it.
 * @returns {SVGElement}
 */
function renderLimit(fraction, label) {
  const y = `${(100 - fraction * 100).toFixed(1)}%`;
  const text = svg("text", { x: "100%", y: -4, "text-anchor": "end" }, label);
  return svg("g", { class: "limit red" }, svg("line", { x1: 0, x2: "100%", y1: y, y2: y }), text);
}

/**
 * @param {(number | null)[]} values Oldest first.
 * @param {number} top
 * @returns {string} An SVG path that is interrupted where a value is missing.
 */
function pathOf(values, top) {
  const commands = values.map((value, index) => {
    if (value === null) return "";
    const x = 100 - ((values.length - 1 - index) / period.samples) * 100;
    const point = `${x.toFixed(2)} ${(100 - (value / top) * 100).toFixed(1)}`;
    // `h0` draws an isolated sample as a dot.
    return (values[index - 1] ?? null) === null ? `M${point}h0` : `L${point}`;
  });
  return commands.join("");
}

/**
 * @param {Metrics} metrics
 * @returns {SVGElement[]}
 */
function renderMarkers(metrics) {
  /** @type {number[]} */
  const labelled = [];
  // The most important of several close deploys has the label.
  return byImportance(metrics.deploys).map((deploy) => {
    const percent = position(metrics, deploy.at);
    const hasLabel = labelled.every((other) => Math.abs(other - percent) >= LABEL_GAP);
    if (hasLabel) labelled.push(percent);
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
 * @param {Deploy[]} deploys Oldest first.
 * @returns {Deploy[]} Newest first, but with the scales and restarts last, because they rarely cause errors.
 */
function byImportance(deploys) {
  const rank = (/** @type {Deploy} */ deploy) => Number(deploy.keeps_configuration ?? false);
  return deploys.toReversed().sort((first, second) => rank(first) - rank(second));
}

/**
 * @param {Deploy} deploy
 * @returns {string}
 */
function describeDeploy({ at, service, revision, note, outcome }) {
  const result = outcome === null || outcome === "done" ? "" : ` (${outcome.replace("_", " ")})`;
  return `${service} v${revision} at ${dateTime(at)}: ${note}${result}`;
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
  return Math.min(100, Math.max(0, 100 - ((metrics.end - at) / (period.samples * metrics.step_secs * 1000)) * 100));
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
 * @param {number} millis
 * @returns {string}
 */
function formatCpu(millis) {
  return `${rounded(millis / 1000)} CPU`;
}

/**
 * @param {number} bytes
 * @returns {string} In the units of the configuration and the CLI.
 */
function formatMemory(bytes) {
  return bytes < GIBIBYTE ? `${rounded(bytes / MEBIBYTE)}Mi` : `${rounded(bytes / GIBIBYTE)}Gi`;
}

/**
 * @param {number} value
 * @returns {number} The value with three significant digits.
 */
function rounded(value) {
  return Number(value.toPrecision(3));
}
