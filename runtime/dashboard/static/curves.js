// Keep a chart for each metric that a role or a worker has given to `report()`.

import { Chart, describeSeries } from "./chart.js";
import { byId, setTextOrHide } from "./dom.js";

/** The charts of the page or of a worker's panel. The ids of its elements begin with `prefix`. */
export class ChartGroup {
  constructor(prefix) {
    this.prefix = prefix;
    /** The charts outlast a refresh, so that the pointer keeps its value and the zoom stays. */
    this.chartsByKey = new Map();
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
      this.chartsByKey.forEach((chart) => chart.plot.redraw());
    });
  }

  render({ charts, notes }) {
    const earlier = this.chartsByKey;
    const focused = [...earlier.values()].find((chart) => chart.figure.matches(":focus-within"));
    this.chartsByKey = new Map();
    for (const data of charts) {
      const key = JSON.stringify([this.prefix, data.role, data.metric, data.axis]);
      let chart = earlier.get(key);
      if (chart !== undefined && describeSeries(chart.data) === describeSeries(data)) {
        earlier.delete(key);
      } else {
        chart = new Chart(data, key, chart?.view);
      }
      chart.update(data);
      this.chartsByKey.set(key, chart);
    }
    earlier.forEach((chart) => chart.remove());

    const all = [...this.chartsByKey.values()];
    const folded = all.filter((chart) => chart.data.is_folded);
    placeCharts(this.find("curves"), all.filter((chart) => !chart.data.is_folded));
    placeCharts(this.find("loop-curves"), folded);
    if (focused?.figure.isConnected === false) {
      // A restart or a new worker has replaced the chart that had the focus.
      const successor = this.chartsByKey.get(focused.key);
      successor?.figure.querySelector(".plot").focus({ preventScroll: true });
    }
    this.find("loop-metrics").hidden = folded.length === 0;
    const advice =
      charts.length === 0
        ? "Nothing is recorded. current_worker().report(loss=...) draws a curve."
        : "Drag across a chart to zoom. The arrow keys read its values, and + and - zoom.";
    setTextOrHide(this.find("curves-notes"), [...notes, advice].join(" · "));
  }

  clear() {
    this.render({ charts: [], notes: [] });
    setTextOrHide(this.find("curves-notes"), "");
  }

  find(name) {
    return byId(this.prefix + name);
  }
}

function placeCharts(container, charts) {
  charts.forEach(({ figure }, index) => {
    if (container.children[index] !== figure) {
      container.insertBefore(figure, container.children[index] ?? null);
    }
  });
}
