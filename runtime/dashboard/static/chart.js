// Draw one metric: a line for some workers, a band for the others, and what restarts have replaced.
// uPlot does the drawing. index.html loads it.

import { followKeys, followTouches, MIN_DRAG } from "./chart_input.js";
import { makeBox, makeButton, makeText, makeWorkerLink, makeWorkerNames } from "./dom.js";
import { holdHeight, renderIfChanged, setText } from "./dom.js";
import { formatApart, formatCount, formatNumber } from "./format.js";
import { readChoice, saveChoice } from "./saved_view.js";

const HEIGHT = 150;
const AXIS_FONT = "11px system-ui, sans-serif";
const DIGIT_WIDTH = 6.6;
const LINE_COLOUR_COUNT = 8;
/** The distances between the labels of the x axis. Steps are whole numbers. */
const STEP_INCREMENTS = Array.from({ length: 21 }, (_, power) => 10 ** power).flatMap((unit) => [
  unit,
  2 * unit,
  5 * unit,
]);
/** With more epochs, their borders would cover the lines. */
const MAX_EPOCH_BORDERS = 40;
const MAX_LISTED_NON_FINITE = 8;
/** So many pixels beside the pointer count as under it, since a spike is thinner than a pixel. */
const POINTER_REACH = 4;
/** A canvas draws nothing for a point that is too far outside, so such a point is moved closer. */
const MAX_FRACTION = 1e4;

/** Return a text that changes whenever uPlot needs other series for a chart's data. */
export function describeSeries(data) {
  return JSON.stringify(listSeries(data).map(({ worker, attempt }) => [worker, attempt]));
}

/** Return the edges of the band if there is one, the replaced points, and the workers' lines. */
function listSeries({ band, lines }) {
  const edges = band.count === 0 ? [] : [band.highest, band.lowest];
  const series = edges.map((points) => ({ points, colour: "--muted", width: 0.7 }));
  lines.forEach(({ worker, points, replaced }, index) => {
    const colour = nameLineColour(index);
    for (const [attempt, points] of replaced) {
      series.push({ worker, attempt, points, colour, width: 1, dash: [4, 3] });
    }
    series.push({ worker, points, colour, width: 1.3 });
  });
  return series;
}

/** One metric of one role, or of one worker. */
export class Chart {
  /**
   * `key` names the chart across a reload. `view` has the scale, and the ranges of `x` and `y` to
   * which the user has zoomed, or null.
   */
  constructor(data, key, view = { isLog: readChoice(key) === "log", x: null, y: null }) {
    this.key = key;
    this.view = view;
    /** The position whose values the user has chosen by key or by touch, or null. */
    this.readX = null;
    this.setData(data);
    this.build();
  }

  build() {
    const { data } = this;
    this.place = makeText("span", "readout muted", "");
    this.legend = data.lines.map(() => makeText("span", "value", ""));
    this.bandLegend = makeBox("p", "band-legend", []);
    this.problems = makeBox("div", "", []);
    const entries = data.lines.map((line, index) => {
      const swatch = makeBox("span", "line-swatch", []);
      swatch.style.background = `var(${nameLineColour(index)})`;
      return makeBox("li", "", [swatch, makeWorkerLink(line.worker), this.legend[index]]);
    });
    const title = makeBox("span", "chart-title", [
      makeText("span", "names", data.metric),
      makeText("span", "muted", ` ${data.role}`),
    ]);
    const resetZoom = () => this.resetZoom();
    this.resetButton = makeButton("reset-zoom", "Reset zoom", resetZoom);
    this.logButton = makeButton("log-scale", "log", () => {
      this.changeView({ isLog: !this.view.isLog, y: null });
      saveChoice(this.key, this.view.isLog ? "log" : undefined);
    });
    this.logButton.title = "Use a logarithmic scale, which leaves out the values up to 0";
    const hasReplaced = data.lines.some((line) => line.replaced.length > 0);
    const replacedNote = "Dashed: an earlier attempt, whose steps a restart has repeated.";

    const box = makeBox("div", "plot", []);
    const legends = makeBox("div", "", [makeBox("ul", "chart-legend", entries), this.bandLegend]);
    this.figure = makeBox("figure", "chart", [
      makeBox("figcaption", "spread", [title, this.place, this.resetButton, this.logButton]),
      box,
      legends,
      hasReplaced ? makeText("p", "muted", replacedNote) : null,
      this.problems,
    ]);
    this.plot = new uPlot(this.makeOptions(), this.alignLines(), box);
    this.plot.over.addEventListener("dblclick", resetZoom);
    this.plot.over.addEventListener("mousemove", () => {
      this.readX = null; // The mouse takes over from the keys.
    });
    followKeys(this, box);
    followTouches(this);
    this.heightHolder = holdHeight(legends);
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
      this.redraw();
    }
    this.renderControls();
    this.renderValues();
    renderIfChanged(this.problems, [data.non_finite, data.epochs], () => this.buildProblems());
  }

  remove() {
    this.resizer.disconnect();
    this.heightHolder.disconnect();
    this.plot.destroy();
    this.figure.remove();
  }

  /** Take new data, and fit the y axis to the values that are in view. */
  setData(data) {
    this.data = data;
    this.series = listSeries(data);
    const points = this.series.flatMap((series) => this.selectInView(series.points));
    const values = points.map(([, y]) => y).filter((y) => this.canDraw(y));
    const low = values.reduce((a, b) => Math.min(a, b), Infinity);
    const high = values.reduce((a, b) => Math.max(a, b), -Infinity);
    [this.low, this.high] = this.view.y ?? [low, high];
  }

  // The zoom and the scale

  changeView(changes) {
    Object.assign(this.view, changes);
    this.setData(this.data);
    this.redraw();
    this.renderControls();
    this.renderValues();
  }

  resetZoom() {
    this.changeView({ x: null, y: null });
  }

  /** Zoom the x axis in, or with a factor below 1 out, around the values that are shown. */
  zoomBy(factor) {
    const positions = this.plot.data[0];
    const [first, last] = [positions[0], positions.at(-1)];
    const [low, high] = this.view.x ?? [first, last];
    const width = Math.max(2, Math.round((high - low) / factor));
    const middle = this.readX ?? this.shownX;
    const start = Math.max(first, Math.min(Math.round(middle - width / 2), last - width));
    this.changeView({ x: width < last - first ? [start, start + width] : null, y: null });
  }

  /** Show the values at the position `x`, or with null the last values again. */
  readAt(x) {
    this.readX = x;
    this.plot.setCursor({ left: x === null ? -1 : this.plot.valToPos(x, "x"), top: 0 });
  }

  /** Show the values so many points further right. A zoomed view follows. */
  moveReading(count) {
    const positions = [...new Set(this.plot.data[0])];
    const current = this.readX ?? this.shownX;
    const index = Math.max(0, positions.findLastIndex((x) => x <= current)) + count;
    const x = positions[Math.max(0, Math.min(index, positions.length - 1))];
    const [low, high] = this.view.x ?? [x, x];
    const shift = Math.min(0, x - low) + Math.max(0, x - high);
    if (shift !== 0) {
      this.changeView({ x: [low + shift, high + shift] });
    }
    this.readAt(x);
  }

  /** Move the cursor along with `readX`, which new points and a zoom shift on the screen. */
  keepCursorAtReading() {
    if (this.readX !== null) {
      this.readAt(this.readX);
    }
  }

  /** Zoom to what the user has dragged over. A drag along one axis leaves the other as it is. */
  zoomToSelection() {
    const { plot } = this;
    const { left, top, width, height } = plot.select;
    plot.setSelect({ width: 0, height: 0 }, false);
    const changes = {};
    if (width > 0 && width < plot.over.clientWidth - 1) {
      const [first, last] = [left, left + width].map((place) => plot.posToVal(place, "x"));
      changes.x = [Math.floor(first), Math.ceil(last)];
    }
    if (height > 0 && height < plot.over.clientHeight - 1 && this.low < this.high) {
      changes.y = [top + height, top].map((place) => this.findValue(plot.posToVal(place, "y")));
    }
    this.changeView(changes);
  }

  renderControls() {
    this.resetButton.hidden = this.view.x === null && this.view.y === null;
    this.logButton.ariaPressed = String(this.view.isLog);
  }

  selectInView(points) {
    return selectBetween(points, ...(this.view.x ?? [-Infinity, Infinity]));
  }

  canDraw(value) {
    return Number.isFinite(value) && (value > 0 || !this.view.isLog);
  }

  /** Return where a value lies between the lowest and the highest, from 0 to 1. */
  locate(value) {
    // uPlot gets only these fractions, since it finds no axis for a huge or a tiny range.
    // The halves keep the difference of two huge numbers finite.
    const scale = this.view.isLog ? Math.log : (number) => number / 2;
    const span = scale(this.high) - scale(this.low);
    const distance = scale(value) - scale(this.low);
    const fraction = span > 0 ? distance / span : 0.5 + Math.sign(distance || 0);
    return Math.max(-MAX_FRACTION, Math.min(fraction, MAX_FRACTION));
  }

  /** Return the value for which `locate` gives `fraction`. */
  findValue(fraction) {
    if (this.view.isLog) {
      return this.low ** (1 - fraction) * this.high ** fraction;
    }
    return this.low * (1 - fraction) + this.high * fraction;
  }

  // The drawing

  redraw() {
    this.plot.setData(this.alignLines());
    // uPlot would keep the labels of the y axis, since the range of the fractions never changes.
    this.plot.redraw(false, true);
  }

  /** Return the fractions at which the y axis has labels, and those labels. */
  listYLabels() {
    if (this.low >= this.high) {
      return this.low === this.high ? [[0.5], [formatNumber(this.low)]] : [[], []];
    }
    const fractions = [0, 0.5, 1];
    return [fractions, fractions.map((fraction) => this.formatValue(this.findValue(fraction)))];
  }

  formatValue(value) {
    return formatApart(value, this.low, this.high);
  }

  /** Return the lines as uPlot takes them: one list of positions, and a list of values for each. */
  alignLines() {
    // A line may have several values at one step, so a step can take several places.
    const valuesByLine = this.series.map(({ points }) => {
      const valuesByX = new Map(points.map(([x]) => [x, []]));
      for (const [x, y] of points) {
        valuesByX.get(x).push(this.canDraw(y) ? this.locate(y) : null);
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
    const series = this.series.map(({ colour, width, dash }) => {
      const stroke = () => readColour(colour);
      return { stroke, width, dash, points: { size: 4, fill: stroke, filter: listLonePoints } };
    });
    const band = { series: [1, 2], fill: () => readColour("--line") };
    // The chart sets the scales itself, since uPlot knows only the fractions of the values.
    const drag = { x: true, y: true, uni: 3 * MIN_DRAG, dist: MIN_DRAG, setScale: false };
    return {
      width: 300,
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag },
      scales: {
        x: { time: false, range: (_plot, low, high) => this.view.x ?? widenRange(low, high) },
        y: { range: [-0.03, 1.03] },
      },
      axes: [xAxis, yAxis],
      series: [{}, ...series],
      bands: this.data.band.count > 0 ? [band] : [],
      hooks: {
        setCursor: [() => this.renderValues()],
        setSelect: [() => this.zoomToSelection()],
        draw: [() => this.drawMarks(), () => this.keepCursorAtReading()],
      },
    };
  }

  /** Return round steps or, if several epochs are in view, the starts of some of them. */
  listXSplits(low, high, increment) {
    if (this.spansEpochs()) {
      const splits = [];
      for (const { start } of this.data.epochs) {
        const hasRoom = splits.length === 0 || start - splits.at(-1) >= increment * 0.7;
        if (hasRoom && start >= low && start <= high) {
          splits.push(start);
        }
      }
      return splits;
    }
    const { shift } = this.findEpoch(low);
    const first = Math.ceil(Math.max(low - shift, 0) / increment);
    const count = Math.floor((high - shift) / increment) - first + 1;
    return Array.from({ length: count }, (_, index) => (first + index) * increment + shift);
  }

  spansEpochs() {
    const [low, high] = this.view.x ?? [-Infinity, Infinity];
    return this.findEpoch(low) !== this.findEpoch(high);
  }

  findEpoch(x) {
    return this.data.epochs.findLast((epoch) => epoch.start <= x) ?? this.data.epochs[0];
  }

  labelX(x) {
    const { number, shift } = this.findEpoch(x);
    return this.spansEpochs() ? `epoch ${number}` : String(x - shift);
  }

  describeX(x) {
    const { number, shift } = this.findEpoch(x);
    const step = `${this.data.axis} ${x - shift}`;
    return this.data.epochs.length > 1 ? `${step} of epoch ${number}` : step;
  }

  /** Mark the borders of the epochs, and where lines first become NaN or infinite. */
  drawMarks() {
    const { ctx, bbox } = this.plot;
    const { epochs, non_finite } = this.data;
    const borders = epochs.length > MAX_EPOCH_BORDERS ? [] : epochs.slice(1);
    const marks = [
      ...borders.map(({ start }) => [start, "--muted", ""]),
      ...non_finite.map(({ x, y }) => [x, "--bad", formatNumber(y)]),
    ];
    ctx.save();
    ctx.lineWidth = uPlot.pxRatio;
    ctx.setLineDash([3, 4]);
    ctx.font = `${11 * uPlot.pxRatio}px system-ui, sans-serif`;
    ctx.textAlign = "left";
    ctx.textBaseline = "top";
    for (const [x, colour, label] of this.selectInView(marks)) {
      const left = this.plot.valToPos(x, "x", true);
      ctx.strokeStyle = readColour(colour);
      ctx.fillStyle = readColour(colour);
      ctx.beginPath();
      ctx.moveTo(left, bbox.top);
      ctx.lineTo(left, bbox.top + bbox.height);
      ctx.stroke();
      ctx.fillText(label, left + 2, bbox.top);
    }
    ctx.restore();
  }

  // The text below the chart

  buildProblems() {
    const entries = this.data.non_finite.toSorted((a, b) => a.x - b.x);
    const rows = entries.slice(0, MAX_LISTED_NON_FINITE).map(({ workers, x, y, attempt }) => {
      const suffix = attempt === null ? "" : ` in attempt ${attempt}`;
      const text = makeText("span", "", `: ${formatNumber(y)} at ${this.describeX(x)}${suffix}`);
      return makeBox("p", "problem", [makeWorkerNames(workers), text]);
    });
    if (entries.length > rows.length) {
      rows.push(makeText("p", "problem", `and ${entries.length - rows.length} more`));
    }
    return rows;
  }

  /** Show each worker's last value, or its value nearest to the pointer or to `readX`. */
  renderValues() {
    const left = this.plot?.cursor.left ?? -1;
    const last = Math.max(...this.data.lines.map((line) => line.points.at(-1)[0]));
    const pointedX = left < 0 ? null : this.plot.posToVal(left, "x");
    const target = this.readX ?? pointedX ?? this.view.x?.[1] ?? last;
    const findNearest = (points) => {
      return points.reduce((a, b) => (Math.abs(a[0] - target) < Math.abs(b[0] - target) ? a : b));
    };
    const points = this.data.lines.map((line) => findNearest(line.points));
    const [shownX] = findNearest(points);
    this.shownX = shownX;
    const describePoint = ([x, y]) => {
      return x === shownX ? this.formatValue(y) : `${this.formatValue(y)} at ${this.describeX(x)}`;
    };
    setText(this.place, this.describeX(shownX));
    this.data.lines.forEach(({ replaced }, index) => {
      let text = describePoint(points[index]);
      for (const [attempt, earlier] of left < 0 ? [] : replaced) {
        if (earlier[0][0] <= Math.round(target) && Math.round(target) <= earlier.at(-1)[0]) {
          text += ` (attempt ${attempt}: ${describePoint(findNearest(earlier))})`;
        }
      }
      setText(this.legend[index], text);
    });
    this.renderBandExtremes(left, findNearest);
  }

  /** Name the band's highest and lowest worker: under the pointer, or else in the whole view. */
  renderBandExtremes(left, findNearest) {
    const { count, highest, lowest } = this.data.band;
    const extremes = [];
    for (const [end, edge, sign] of [["highest", highest, 1], ["lowest", lowest, -1]]) {
      let points = this.selectInView(edge);
      if (left >= 0 && edge.length > 0) {
        const reach = [left - POINTER_REACH, left + POINTER_REACH];
        const range = reach.map((place) => this.plot.posToVal(place, "x"));
        points = [findNearest(edge), ...selectBetween(edge, ...range)];
      }
      if (points.length > 0) {
        const [x, y, worker] = points.reduce((a, b) => (sign * a[1] >= sign * b[1] ? a : b));
        extremes.push({ end, worker, text: ` ${this.formatValue(y)} at ${this.describeX(x)}` });
      }
    }
    this.bandLegend.hidden = count === 0;
    renderIfChanged(this.bandLegend, [count, extremes], () => [
      makeText("span", "muted", `Grey: ${formatCount(count, "other worker")}`),
      ...extremes.map(({ end, worker, text }) => {
        const label = makeText("span", "muted", `${end} `);
        return makeBox("span", "", [label, makeWorkerLink(worker), makeText("span", "", text)]);
      }),
    ]);
  }
}

function selectBetween(points, low, high) {
  return points.filter(([x]) => low <= x && x <= high);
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
