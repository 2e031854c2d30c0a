// Draw what each role uses, and the job's weights, rollouts, oldest calls and last checkpoints.
// Of an ended job, draw how far it has come and how it was launched.

import { byId, makeBox, makeText, makeWorkerLink, renderIfChanged, setText } from "./dom.js";
import { findExtreme } from "./spread.js";

/** By the title of a column in usage.py, a noun and a worker's value for each of its ranges. */
const FIGURES_BY_TITLE = {
  "GPUs: use, memory": [
    ["use", (worker) => worker.gpu_bars?.busy],
    ["memory", (worker) => worker.gpu_bars?.full],
  ],
  CPU: [["", (worker) => worker.cpu_percent]],
  memory: [["", (worker) => worker.memory_bytes]],
  "step time": [["", (worker) => worker.step_time_s]],
};

export function renderGlance(overview) {
  const { job, usage, highlights, ending } = overview;
  byId("usage-section").hidden = usage.length === 0;
  byId("highlights-section").hidden = job.has_ended || job.stage === "unknown";
  byId("ending-section").hidden = ending.length === 0;
  // A job that has not ended may still run, so the page must not invite a second launch.
  setText(byId("ending-title"), job.has_ended ? "How to go on" : "Last known state");
  renderIfChanged(byId("ending"), ending, buildEnding);
  renderIfChanged(byId("usage"), addExtremes(overview), buildUsage);

  // The ages change all the time, and drawing them would end the selection of a path.
  const selection = document.getSelection();
  if (selection.isCollapsed || !byId("highlights").contains(selection.anchorNode)) {
    renderIfChanged(byId("highlights"), highlights, buildHighlights);
  }
}

function buildEnding(rows) {
  return rows.flatMap(([label, text]) => buildSubject(label, [text]));
}

/** Return the table of usage, in which each cell has its `text` and its ranges' `extremes`. */
function addExtremes({ usage, usage_workers, workers }) {
  const workersByName = new Map(workers.map((worker) => [worker.name, worker]));
  return usage.map((cells, row) => {
    const members = row === 0 ? [] : usage_workers[row - 1].map((name) => workersByName.get(name));
    return cells.map((text, column) => {
      const hasRange = /\.\.|\d-\d/.test(text);
      const figures = hasRange ? (FIGURES_BY_TITLE[usage[0][column]] ?? []) : [];
      const extremes = figures.map(([noun, read]) => ({ noun, ...findExtreme(members, read) }));
      return { text, extremes: extremes.filter((extreme) => extreme.name !== undefined) };
    });
  });
}

function buildUsage(rows) {
  return rows.map((cells, index) => {
    const [tag, className] = index === 0 ? ["th", "muted"] : ["td", ""];
    const nodes = cells.map(({ text, extremes }) => {
      return makeBox(tag, className, [makeText("span", "", text), ...extremes.map(buildExtreme)]);
    });
    return makeBox("tr", "", nodes);
  });
}

function buildExtreme({ end, noun, name }) {
  const label = makeText("span", "", `${`${end} ${noun}`.trimEnd()}: `);
  return makeBox("div", "extreme muted", [label, makeWorkerLink(name)]);
}

function buildHighlights({ weights, rollouts, call, checkpoint }) {
  return [
    ...(weights.length > 0 ? buildSubject("weights", weights) : []),
    ...(rollouts.length > 0 ? buildSubject("rollouts", rollouts) : []),
    ...buildSubject("checkpoint", checkpoint, "none reported"),
    // A worker that holds the GIL cannot tell of its calls, so an empty list proves nothing.
    ...(call.length > 0 ? buildSubject("oldest calls", call) : []),
  ];
}

function buildSubject(title, lines, textForNone = "") {
  const paragraphs = lines.map((line) => makeText("p", "", line));
  const content = lines.length > 0 ? paragraphs : [makeText("p", "muted", textForNone)];
  return [makeText("dt", "muted", title), makeBox("dd", "", content)];
}
