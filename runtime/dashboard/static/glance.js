// Draw what each role uses, and the job's weights, rollouts, oldest calls and last checkpoints.
// Of an ended job, draw how far it has come and how it was launched.

import { byId, holdHeight, makeBox, makeText, makeWorkerLink } from "./dom.js";
import { renderIfChanged, setText } from "./dom.js";
import { findExtreme } from "./spread.js";

const MIN_PERCENT_GAP = 10;
const MIN_RATIO = 1.2;

const arePercentsAlike = (low, high) => high - low < MIN_PERCENT_GAP || high <= MIN_RATIO * low;
const areSizesAlike = (low, high) => high <= MIN_RATIO * low;

/** By the title of a column in usage.py, its figures: a noun, a worker's value, and its noise. */
const FIGURES_BY_TITLE = {
  "GPUs: use, memory": [
    ["use", (worker) => worker.gpu_bars?.busy, arePercentsAlike],
    ["memory", (worker) => worker.gpu_bars?.full, arePercentsAlike],
  ],
  CPU: [["", (worker) => worker.cpu_percent, arePercentsAlike]],
  memory: [["", (worker) => worker.memory_bytes, areSizesAlike]],
  "step time": [["", (worker) => worker.step_time_s, areSizesAlike]],
};

holdHeight(byId("usage-section"));
holdHeight(byId("highlights"));

export function renderGlance(overview) {
  const { job, usage, highlights, ending } = overview;
  byId("usage-section").hidden = usage.length === 0;
  byId("highlights-section").hidden = job.has_ended || job.stage === "unknown";
  byId("ending-section").hidden = ending.length === 0;
  // A job that has not ended may still run, so the page must not invite a second launch.
  setText(byId("ending-title"), job.has_ended ? "How to go on" : "Last known state");
  renderIfChanged(byId("ending"), ending, buildEnding);
  renderUsage(overview);

  // The ages change all the time, and drawing them would end the selection of a path.
  const selection = document.getSelection();
  if (selection.isCollapsed || !byId("highlights").contains(selection.anchorNode)) {
    renderIfChanged(byId("highlights"), highlights, buildHighlights);
  }
}

function buildEnding(rows) {
  return rows.flatMap(([label, text]) => buildSubject(label, [text]));
}

/** Fill the table's cells in place, so that a link keeps the focus while the figures change. */
function renderUsage({ usage, usage_workers, workers }) {
  const [titles = [], ...rows] = usage;
  const areGroups = usage_workers.map((names) => names.length > 1);
  renderIfChanged(byId("usage"), [titles, areGroups], buildUsage);
  const workersByName = new Map(workers.map((worker) => [worker.name, worker]));
  rows.forEach((texts, row) => {
    const members = usage_workers[row].map((name) => workersByName.get(name));
    texts.forEach((text, column) => {
      const [value, ...lines] = byId("usage").rows[row + 1].cells[column].children;
      setText(value, text);
      lines.forEach((line, index) => {
        renderExtreme(line, FIGURES_BY_TITLE[titles[column]][index], members);
      });
    });
  });
}

/** Build the empty table. Each figure of a group has a line for its extreme, shown or not. */
function buildUsage([titles, areGroups]) {
  const rows = areGroups.map((isGroup) => {
    const cells = titles.map((title) => {
      const figures = isGroup ? (FIGURES_BY_TITLE[title] ?? []) : [];
      const lines = figures.map(() => makeBox("div", "extreme muted", []));
      return makeBox("td", "", [makeText("span", "", ""), ...lines]);
    });
    return makeBox("tr", "", cells);
  });
  return [makeBox("tr", "", titles.map((title) => makeText("th", "muted", title))), ...rows];
}

function renderExtreme(line, [noun, readValue, isNoise], workers) {
  if (line.contains(document.activeElement)) {
    return; // The link that the user is about to follow must neither vanish nor change its worker.
  }
  const extreme = findExtreme(workers, readValue, isNoise);
  renderIfChanged(line, extreme, () => (extreme === null ? [] : buildExtreme(extreme, noun)));
}

function buildExtreme({ end, name }, noun) {
  return [makeText("span", "", `${`${end} ${noun}`.trimEnd()}: `), makeWorkerLink(name)];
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
