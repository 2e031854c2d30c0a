// Draw a chart for each metric that a role has given to `report()`, with a line for each worker.

import { byId, makeBox, makeSvg, makeText, renderIfChanged } from "./dom.js";
import { setText, setTextOrHide } from "./dom.js";
import { formatCount, formatNumber } from "./format.js";

// The size of a chart in its own coordinates. CSS stretches it to the room that there is.
const WIDTH = 600;
const HEIGHT = 100;

export function renderCurves({ charts, notes }) {
  const shown = charts.filter((chart) => !chart.is_folded);
  const folded = charts.filter((chart) => chart.is_folded);
  renderIfChanged(byId("curves"), shown, () => shown.map(buildChart));
  renderIfChanged(byId("loop-curves"), folded, () => folded.map(buildChart));
  byId("loop-metrics").hidden = folded.length === 0;
  const advice = "Nothing is recorded. current_worker().report(loss=...) draws a curve.";
  setTextOrHide(byId("curves-notes"), notes.join(" · ") || (charts.length === 0 ? advice : ""));
}

function buildChart(chart) {
  const points = chart.lines.flatMap((line) => line.points);
  const xRange = findRange(points.map(([x]) => x));
  const yRange = findRange(points.map(([, y]) => y).filter(Number.isFinite));
  const plot = buildPlot(chart, xRange, yRange);

  const readout = makeText("span", "readout", "");
  followPointer(plot, readout, chart, xRange);
  const lineCount = formatCount(chart.lines.length, "worker");
  const source = chart.lines.length === 1 ? chart.lines[0].worker : `${chart.role}, ${lineCount}`;
  const title = makeBox("span", "chart-title", [
    makeText("span", "names", chart.metric),
    makeText("span", "muted", ` ${source}`),
  ]);
  return makeBox("figure", "chart", [
    makeBox("figcaption", "spread", [title, readout]),
    buildAxis("y-axis", yRange && [formatNumber(yRange.high), formatNumber(yRange.low)]),
    plot,
    buildAxis("x-axis", [formatX(chart, xRange.low), formatX(chart, xRange.high)]),
    buildWarning(chart, points),
  ]);
}

/** Return the lowest and the highest of some numbers, or null if there are none. */
function findRange(values) {
  if (values.length === 0) {
    return null;
  }
  return {
    low: values.reduce((a, b) => Math.min(a, b)),
    high: values.reduce((a, b) => Math.max(a, b)),
  };
}

/** Return where `value` lies in `range`, from 0 to 1. */
function locate(value, { low, high }) {
  // The halves keep the difference of two huge numbers finite.
  const span = high / 2 - low / 2;
  return span === 0 ? 0.5 : (value / 2 - low / 2) / span;
}

function formatX(chart, x) {
  return `${chart.axis} ${x}`;
}

function buildAxis(className, labels) {
  const nodes = (labels ?? []).map((label) => makeText("span", "", label));
  return makeBox("div", `${className} muted`, nodes);
}

function buildPlot(chart, xRange, yRange) {
  const plot = makeSvg("svg", {
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    preserveAspectRatio: "none",
    "aria-hidden": "true",
  });
  // The first worker's line is the strong one, and is drawn last to lie on top.
  for (const line of [...chart.lines].reverse()) {
    const className = line === chart.lines[0] ? "first" : "other";
    for (const run of splitAtGaps(line.points)) {
      const corners = run.map(([x, y]) => {
        const left = WIDTH * locate(x, xRange);
        const top = HEIGHT * (1 - locate(y, yRange));
        return `${left.toFixed(1)},${top.toFixed(1)}`;
      });
      // The first corner is given twice, so that a single point shows as a dot.
      const points = [corners[0], ...corners].join(" ");
      plot.append(makeSvg("polyline", { class: className, points }));
    }
  }
  const firstBadPoint = findFirstBadPoint(chart.lines.flatMap((line) => line.points));
  if (firstBadPoint !== null) {
    const left = WIDTH * locate(firstBadPoint[0], xRange);
    plot.append(makeSvg("polyline", { class: "bad", points: `${left},0 ${left},${HEIGHT}` }));
  }
  return plot;
}

/** Split a line at the values that are not finite. */
function splitAtGaps(points) {
  const runs = [[]];
  for (const [x, y] of points) {
    if (Number.isFinite(y)) {
      runs.at(-1).push([x, y]);
    } else {
      runs.push([]);
    }
  }
  return runs.filter((run) => run.length > 0);
}

/** Return the leftmost point whose value is NaN or infinite, or null. */
function findFirstBadPoint(points) {
  const badPoints = points.filter(([, y]) => !Number.isFinite(y));
  return badPoints.sort(([a], [b]) => a - b)[0] ?? null;
}

function buildWarning(chart, points) {
  const point = findFirstBadPoint(points);
  if (point === null) {
    return null;
  }
  const [x, y] = point;
  return makeText("p", "problem", `${formatNumber(y)} at ${formatX(chart, x)}`);
}

/** Show the first worker's last value, or its value under the pointer. */
function followPointer(plot, readout, chart, xRange) {
  const points = chart.lines[0].points;
  const showLastValue = () => setText(readout, formatNumber(points.at(-1)[1]));
  showLastValue();
  plot.addEventListener("pointerleave", showLastValue);
  plot.addEventListener("pointermove", (event) => {
    const box = plot.getBoundingClientRect();
    const position = (event.clientX - box.left) / box.width;
    const distance = ([x]) => Math.abs(locate(x, xRange) - position);
    const [x, y] = points.reduce((a, b) => (distance(a) < distance(b) ? a : b));
    setText(readout, `${formatX(chart, x)}: ${formatNumber(y)}`);
  });
}
