// Draw the panel of one worker: its state, its stack and the end of its log.

import { fetchDocument } from "./api.js";
import { byId, makeBox, makeText, renderIfChanged, setText, setTextOrHide } from "./dom.js";
import { formatBytes, formatCount, formatDuration, formatFrame } from "./format.js";
import { formatNumber, formatTime, joinFacts } from "./format.js";
import { CONDITIONS, describeGpus, focusSquare, listSquares } from "./workers.js";

let workersByName = new Map();
/** The name of the worker whose panel is open, or null. */
let selectedName = null;

export function openDetails(name) {
  selectedName = name;
  byId("details").hidden = false;
  setText(byId("details-name"), name);
  byId("details-name").focus();
  renderSelection();
  renderIfChanged(byId("log"), null, () => []);
  setTextOrHide(byId("log-problem"), "");
  refreshStack();
  refreshLog();
}

export function closeDetails() {
  const square = listSquares().find((candidate) => candidate.dataset.worker === selectedName);
  selectedName = null;
  byId("details").hidden = true;
  renderSelection();
  if (square !== undefined) {
    focusSquare(square);
  }
}

export function updateDetails(overview) {
  workersByName = new Map(overview.workers.map((worker) => [worker.name, worker]));
  byId("stack-again").hidden = overview.job.has_ended;
  renderSelection();
}

function renderSelection() {
  document.body.classList.toggle("has-details", selectedName !== null);
  for (const square of listSquares()) {
    square.classList.toggle("is-selected", square.dataset.worker === selectedName);
  }
  const worker = workersByName.get(selectedName);
  renderIfChanged(byId("details-facts"), worker ? listFacts(worker) : [], buildFacts);
}

/** Return pairs of a label and a text, for all that is known of a worker. */
function listFacts(worker) {
  const stepAge = worker.step_age_s !== null && `for ${formatDuration(worker.step_age_s)}`;
  const usage = [
    worker.cpu_percent !== null && `CPU ${Math.round(worker.cpu_percent)} %`,
    worker.memory_bytes && `memory ${formatBytes(worker.memory_bytes)}`,
    worker.held_bytes && `held values ${formatBytes(worker.held_bytes)}`,
    describeGpus(worker),
    worker.gpu_memory_bytes && `own GPU memory ${formatBytes(worker.gpu_memory_bytes)}`,
  ];
  const metrics = Object.entries(worker.metrics).map(
    ([name, value]) => `${name} = ${formatNumber(value)}`,
  );
  const restarts = worker.restart_count > 0 && formatCount(worker.restart_count, "restart");
  const facts = [
    ["alias", worker.alias],
    ["state", joinFacts([CONDITIONS[worker.condition].label, worker.cause, restarts])],
    ["where", joinFacts([worker.host, worker.pid && `pid ${worker.pid}`])],
    ["step", worker.step === null ? "" : joinFacts([String(worker.step), stepAge])],
    ["phase", worker.phase],
    ["waits for", worker.waits_for],
    ["oldest call", worker.oldest_call],
    ["weights", joinFacts(worker.versions)],
    ["uses", joinFacts(usage)],
    ["metrics", joinFacts(metrics)],
  ];
  return facts.filter(([, text]) => text);
}

function buildFacts(facts) {
  return facts.flatMap(([label, text]) => [
    makeText("dt", "muted", label),
    makeText("dd", "", text),
  ]);
}

/** Fetch a document about the selected worker. Return null if another was selected meanwhile. */
async function fetchForSelected(path) {
  const name = selectedName;
  const answer = await fetchDocument(`${path}?${new URLSearchParams({ worker: name })}`);
  return name === selectedName ? answer : null;
}

/** Take a look at the worker. This happens only when the user asks for it. */
export async function refreshStack() {
  setText(byId("stack-age"), "");
  byId("stack").replaceChildren(makeText("p", "muted", "Looking…"));
  const answer = await fetchForSelected("stack.json");
  if (answer === null) {
    return;
  }
  const nodes = answer.problem ? [makeText("p", "problem", answer.problem)] : [];
  if (answer.data !== null) {
    const { stacks, notes } = answer.data;
    nodes.push(...notes.map((note) => makeText("p", "muted", note)), ...stacks.map(buildStack));
    if (answer.data.is_live) {
      setText(byId("stack-age"), `at ${formatTime(Date.now() / 1000 - answer.age_s)}`);
    }
  }
  byId("stack").replaceChildren(...nodes);
}

/** Build one thread's stack. It is folded unless the user's own code is in it. */
function buildStack(stack) {
  const rows = splitByOwner(stack.frames).flatMap((frames) => {
    if (frames[0].is_user || frames.length === 1) {
      return frames.map(buildFrame);
    }
    const label = `${formatFrame(frames[0])}, and ${formatCount(frames.length - 1, "more frame")}`;
    const summary = makeText("summary", "muted", label);
    return [makeBox("details", "", [summary, ...frames.map(buildFrame)])];
  });
  const thread = makeBox("details", "thread", [
    makeText("summary", "", stack.title),
    makeBox("div", "frames", rows),
  ]);
  thread.open = stack.is_open;
  return thread;
}

/** Split frames into runs that are all the user's own, or all of libraries. */
function splitByOwner(frames) {
  const runs = [];
  for (const frame of frames) {
    if (runs.at(-1)?.[0].is_user !== frame.is_user) {
      runs.push([]);
    }
    runs.at(-1).push(frame);
  }
  return runs;
}

function buildFrame(frame) {
  const place = makeText("div", frame.is_user ? "place" : "muted", formatFrame(frame));
  place.title = frame.file;
  return makeBox("div", "", [place, frame.code ? makeText("code", "", frame.code) : null]);
}

export async function refreshLog() {
  if (selectedName === null || isReadingLog()) {
    return;
  }
  const answer = await fetchForSelected("log.json");
  if (answer === null) {
    return;
  }
  setTextOrHide(byId("log-problem"), answer.problem);
  if (answer.data !== null) {
    renderIfChanged(byId("log"), answer.data, buildLog);
  }
}

/** Return whether the user has scrolled back in the log or selected a part. Drawing undoes that. */
function isReadingLog() {
  const log = byId("log");
  const selection = document.getSelection();
  const hasSelection = !selection.isCollapsed && log.contains(selection.anchorNode);
  // These boxes count their scroll position from their end.
  const boxes = [...log.querySelectorAll(".log-lines")];
  return hasSelection || boxes.some((box) => box.scrollTop < -1);
}

function buildLog(sections) {
  if (sections.length === 0) {
    return [makeText("p", "muted", "This worker has printed nothing.")];
  }
  return sections.flatMap(({ title, lines }) => {
    const text = makeBox("div", "", lines.map((line) => makeText("div", "log-line", line)));
    const scroller = makeBox("div", "log-lines", [text]);
    scroller.tabIndex = 0;
    return [makeText("h4", "muted", title), scroller];
  });
}
