// Draw a chart for each metric that a role has given to `report()`, with a line for each worker.
// uPlot does the drawing. index.html loads it.

import { byId, makeBox, makeText, setText, setTextOrHide } from "./dom.js";
import { formatApart, formatNumber } from "./format.js";

const HEIGHT = 150;
const AXIS_FONT = "11px system-ui, sans-serif";
const DIGIT_WIDTH = 6.6;
const LINE_COLOUR_COUNT = 7;
/** The distances between the labels of the x axis. Steps are whole numbers. */
const STEP_INCREMENTS = Array.from({ length: 21 }, (_, power) => 10 ** power).flatMap((unit) => [
  unit,
  2 * unit,
  5 * unit,
]);
/** With more epochs, their borders would cover the lines. */
const MAX_EPOCH_BORDERS = 40;

/** The charts that are shown. They outlast a refresh, so that the pointer keeps its value. */
let chartsByKey = new Map();

export function renderCurves({ charts, notes }) {
  const earlier = chartsByKey;
  chartsByKey = new Map();
  for (const data of charts) {
    const workers = data.lines.map((line) => line.worker);
    const key = JSON.stringify([data.role, data.metric, data.axis, workers]);
    const chart = earlier.get(key) ?? new Chart(data);
    earlier.delete(key);
    chart.update(data);
    chartsByKey.set(key, chart);
  }
  earlier.forEach((chart) => chart.remove());

  const all = [...chartsByKey.values()];
  const folded = all.filter((chart) => chart.data.is_folded);
  placeCharts(byId("curves"), all.filter((chart) => !chart.data.is_folded));
  placeCharts(byId("loop-curves"), folded);
  byId("loop-metrics").hidden = folded.length === 0;
  const advice = "Nothing is recorded. current_worker().report(loss=...) draws a curve.";
  setTextOrHide(byId("curves-notes"), notes.join(" · ") || (charts.length === 0 ? advice : ""));
}

function placeCharts(container, charts) {
  charts.forEach(({ figure }, index) => {
    if (container.children[index] !== figure) {
      container.insertBefore(figure, container.children[index] ?? null);
    }
  });
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  chartsByKey.forEach((chart) => chart.plot.redraw());
});

/** One metric of one role. */
class Chart {
  constructor(data) {
    this.setData(data);
    this.place = makeText("span", "readout muted", "");
    this.legend = data.lines.map(() => makeText("span", "value", ""));
    this.problems = makeBox("div", "", []);
    const entries = data.lines.map((line, index) => {
      const swatch = makeBox("span", "line-swatch", []);
      swatch.style.background = `var(${nameLineColour(index)})`;
      const name = makeText("span", "muted", line.worker);
      return makeBox("li", "", [swatch, name, this.legend[index]]);
    });
    const title = makeBox("span", "chart-title", [
      makeText("span", "names", data.metric),
      makeText("span", "muted", ` ${data.role}`),
    ]);
    const box = makeBox("div", "plot", []);
    this.figure = makeBox("figure", "chart", [
      makeBox("figcaption", "spread", [title, this.place]),
      box,
      makeBox("ul", "chart-legend", entries),
      this.problems,
    ]);
    this.plot = new uPlot(this.makeOptions(), this.alignLines(), box);
    this.resizer = new ResizeObserver(() => {
      if (box.clientWidth > 0) {
        this.plot.setSize({ width: box.clientWidth, height: HEIGHT });
      }
    });
    this.resizer.observe(box);
  }

  update(data) {
    if (JSON.stringify(data) !== JSON.stringify(this.data)) {
      this.setData(data);
      this.plot.setData(this.alignLines());
    }
    this.renderValues();
    const problems = this.listFirstBadPoints().map(({ worker, x, y }) => {
      return makeText("p", "problem", `${worker}: ${formatNumber(y)} at ${this.describeX(x)}`);
    });
    this.problems.replaceChildren(...problems);
  }

  remove() {
    this.resizer.disconnect();
    this.plot.destroy();
    this.figure.remove();
  }

  setData(data) {
    this.data = data;
    const values = data.lines.flatMap((line) => line.points.map(([, y]) => y));
    const finite = values.filter(Number.isFinite);
    this.low = Math.min(...finite);
    this.high = Math.max(...finite);
  }

  /** Return where a value lies between the lowest and the highest, from 0 to 1. */
  locate(value) {
    // uPlot gets only these fractions, since it finds no axis for a huge or a tiny range.
    // The halves keep the difference of two huge numbers finite.
    const span = this.high / 2 - this.low / 2;
    return span === 0 ? 0.5 : (value / 2 - this.low / 2) / span;
  }

  /** Return the fractions at which the y axis has labels, and those labels. */
  listYLabels() {
    if (this.low >= this.high) {
      return this.low === this.high ? [[0.5], [formatNumber(this.low)]] : [[], []];
    }
    const values = [this.low, this.low / 2 + this.high / 2, this.high];
    return [[0, 0.5, 1], values.map((value) => formatApart(value, this.low, this.high))];
  }

  /** Return the lines as uPlot takes them: one list of positions, and a list of values for each. */
  alignLines() {
    // A line may have several values at one step, so a step can take several places.
    const valuesByLine = this.data.lines.map(({ points }) => {
      const valuesByX = new Map(points.map(([x]) => [x, []]));
      for (const [x, y] of points) {
        valuesByX.get(x).push(Number.isFinite(y) ? this.locate(y) : null);
      }
      return valuesByX;
    });
    const steps = [...new Set(valuesByLine.flatMap((valuesByX) => [...valuesByX.keys()]))];
    const places = steps.sort((a, b) => a - b).flatMap((x) => {
      const count = Math.max(...valuesByLine.map((valuesByX) => valuesByX.get(x)?.length ?? 0));
      return Array.from({ length: count }, (_, repeat) => [x, repeat]);
    });
    // uPlot breaks a line at null, and passes over undefined.
    const columns = valuesByLine.map((valuesByX) => {
      return places.map(([x, repeat]) => valuesByX.get(x)?.[repeat]);
    });
    return [places.map(([x]) => x), ...columns];
  }

  makeOptions() {
    const axis = {
      font: AXIS_FONT,
      stroke: () => readColour("--muted"),
      grid: { stroke: () => readColour("--line"), width: 1 },
      ticks: { show: false },
    };
    const xAxis = {
      ...axis,
      grid: { show: false },
      size: 22,
      space: 70,
      incrs: STEP_INCREMENTS,
      splits: (_plot, _axis, low, high, increment) => this.listXSplits(low, high, increment),
      values: (_plot, splits) => splits.map((x) => this.labelX(x)),
    };
    const yAxis = {
      ...axis,
      size: (_plot, labels) => measureAxisWidth(labels ?? []),
      splits: () => this.listYLabels()[0],
      values: () => this.listYLabels()[1],
    };
    const series = this.data.lines.map((_, index) => {
      const stroke = () => readColour(nameLineColour(index));
      return { stroke, width: 1.3, points: { size: 4, fill: stroke, filter: listLonePoints } };
    });
    return {
      width: 300,
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: { x: false, y: false } },
      scales: {
        x: { time: false, range: (_plot, low, high) => widenRange(low, high) },
        y: { range: [-0.03, 1.03] },
      },
      axes: [xAxis, yAxis],
      series: [{}, ...series],
      hooks: { setCursor: [() => this.renderValues()], drawAxes: [() => this.drawMarks()] },
    };
  }

  /** Return round steps or, if there are several epochs, the starts of some of them. */
  listXSplits(low, high, increment) {
    const { epochs } = this.data;
    if (epochs.length > 1) {
      const splits = [];
      for (const { start } of epochs) {
        if (splits.length === 0 || start - splits.at(-1) >= increment * 0.7) {
          splits.push(start);
        }
      }
      return splits;
    }
    const first = Math.ceil(Math.max(low, 0) / increment);
    const count = Math.floor(high / increment) - first + 1;
    return Array.from({ length: count }, (_, index) => (first + index) * increment);
  }

  findEpoch(x) {
    return this.data.epochs.findLast((epoch) => epoch.start <= x);
  }

  labelX(x) {
    return this.data.epochs.length > 1 ? `epoch ${this.findEpoch(x).number}` : String(x);
  }

  describeX(x) {
    const { number, shift } = this.findEpoch(x);
    const step = `${this.data.axis} ${x - shift}`;
    return this.data.epochs.length > 1 ? `${step} of epoch ${number}` : step;
  }

  listFirstBadPoints() {
    return this.data.lines.flatMap(({ worker, points }) => {
      const point = points.find(([, y]) => !Number.isFinite(y));
      return point ? [{ worker, x: point[0], y: point[1] }] : [];
    });
  }

  /** Mark the borders of the epochs, and the first value of each line that is not finite. */
  drawMarks() {
    const { ctx, bbox } = this.plot;
    const { epochs } = this.data;
    const borders = epochs.length > MAX_EPOCH_BORDERS ? [] : epochs.slice(1);
    const marks = [
      ...borders.map(({ start }) => [start, "--muted"]),
      ...this.listFirstBadPoints().map(({ x }) => [x, "--bad"]),
    ];
    ctx.save();
    ctx.lineWidth = 1;
    ctx.setLineDash([3, 4]);
    for (const [x, colour] of marks) {
      const left = this.plot.valToPos(x, "x", true);
      ctx.strokeStyle = readColour(colour);
      ctx.beginPath();
      ctx.moveTo(left, bbox.top);
      ctx.lineTo(left, bbox.top + bbox.height);
      ctx.stroke();
    }
    ctx.restore();
  }

  /** Show each worker's last value, or its value nearest to the pointer. */
  renderValues() {
    const left = this.plot?.cursor.left ?? -1;
    const last = Math.max(...this.data.lines.map((line) => line.points.at(-1)[0]));
    const target = left < 0 ? last : this.plot.posToVal(left, "x");
    const distance = ([x]) => Math.abs(x - target);
    const findNearest = (points) => points.reduce((a, b) => (distance(a) < distance(b) ? a : b));
    const points = this.data.lines.map((line) => findNearest(line.points));
    const [shownX] = findNearest(points);
    setText(this.place, this.describeX(shownX));
    points.forEach(([x, y], index) => {
      const value = formatApart(y, this.low, this.high);
      setText(this.legend[index], x === shownX ? value : `${value} at ${this.describeX(x)}`);
    });
  }
}

/** Return the points that get a dot: all if they are few, and else those that no line shows. */
function listLonePoints(plot, seriesIndex, areAllShown) {
  if (areAllShown) {
    return null;
  }
  const values = plot.data[seriesIndex];
  const own = [...values.keys()].filter((index) => values[index] !== undefined);
  const isGap = (index) => (values[index] ?? null) === null;
  return own.filter((index, at) => !isGap(index) && isGap(own[at - 1]) && isGap(own[at + 1]));
}

function measureAxisWidth(labels) {
  return 10 + DIGIT_WIDTH * Math.max(0, ...labels.map((label) => label.length));
}

/** Give a single step some room. A huge one needs more, since adding 1 would not change it. */
function widenRange(low, high) {
  const margin = low < high ? 0 : Math.max(1, low * 1e-9);
  return [low - margin, high + margin];
}

function nameLineColour(index) {
  return `--line-${index % LINE_COLOUR_COUNT}`;
}

function readColour(variable) {
  return getComputedStyle(document.documentElement).getPropertyValue(variable);
}
