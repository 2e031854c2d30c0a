// Draw the panel of one worker: its state, its curves, its stack and its logs.

import { fetchDocument } from "./api.js";
import { ChartGroup } from "./curves.js";
import { byId, makeBox, makeText, renderIfChanged, setText, setTextOrHide } from "./dom.js";
import { formatBytes, formatCount, formatDuration, formatFrame } from "./format.js";
import { formatNumber, formatStepTime, formatTime, joinFacts } from "./format.js";
import { refreshLogs, selectLogs, updateLogWorker } from "./logs.js";
import { keepInView, setPanelOpen } from "./panel.js";
import { storeChoices } from "./saved_view.js";
import { CONDITIONS, describeGpus, findMedianStepTime, focusSquare } from "./workers.js";
import { listSquares } from "./workers.js";

const charts = new ChartGroup("worker-");
let workersByName = new Map();
/** The name of the worker whose panel is open, or null. */
let selectedName = null;
/** The process whose stack is shown, as `describeProcess` gives it. */
let processOfStack = null;
let hasJobEnded = false;
/** This counts the looks, so that a late answer does not replace a newer one. */
let lookCount = 0;

/** Open the panel of a worker, with the logs of `attempt`, or else of its last attempt. */
export function openDetails(name, attempt = null) {
  const query = attempt === null ? { worker: name } : { worker: name, attempt };
  navigate(`#${new URLSearchParams(query)}`);
}

export function closeDetails() {
  navigate("");
}

export function handleAttemptChoice() {
  openDetails(selectedName, byId("log-attempt").value);
}

/** Put the panel into the address and the browser's history, so that reload and Back work. */
function navigate(hash) {
  if (hash !== location.hash) {
    history.pushState(null, "", location.pathname + hash);
  }
  showAddressedPanel();
}

/** Show the worker and the attempt that the address names, or close the panel if it names none. */
export function showAddressedPanel() {
  const query = new URLSearchParams(location.hash.slice(1));
  const attempt = query.get("attempt");
  storeChoices();
  const earlierName = selectedName;
  selectedName = query.get("worker");
  setPanelOpen(selectedName !== null);
  renderSelection();
  selectLogs(selectedName === null ? null : findSelectedWorker(), attempt);
  keepInView(attempt === null ? null : byId("log-section"));
  if (selectedName === earlierName) {
    return;
  }

  charts.clear();
  if (selectedName === null) {
    const square = listSquares().find((candidate) => candidate.dataset.worker === earlierName);
    if (square !== undefined) {
      focusSquare(square);
    }
    return;
  }
  setText(byId("details-name"), selectedName);
  byId("details-name").focus();
  refreshWorkerCurves();
  refreshStack();
}

/** Bring the panel up to date. The promise is kept once its stack and its logs are, too. */
export async function updateDetails(overview) {
  workersByName = new Map(overview.workers.map((worker) => [worker.name, worker]));
  hasJobEnded = overview.job.has_ended;
  byId("stack-again").hidden = hasJobEnded || overview.job.stage === "unknown";
  renderSelection();
  if (selectedName === null) {
    return;
  }
  updateLogWorker(findSelectedWorker());
  if (describeProcess() !== processOfStack) {
    await Promise.all([refreshStack(), refreshLogs()]);
  }
}

/** Return the selected worker. One that the overview lacks has ended, and its role was removed. */
function findSelectedWorker() {
  const removed = { name: selectedName, restart_count: 0, state: "exited", pid: null };
  return workersByName.get(selectedName) ?? removed;
}

function describeProcess() {
  const { pid, state } = findSelectedWorker();
  return JSON.stringify([pid, state, hasJobEnded]);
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
    ["step time", describeStepTime(worker)],
    ["phase", worker.phase],
    ["waits for", worker.waits_for],
    ["oldest call", worker.oldest_call],
    ["weights", joinFacts(worker.versions)],
    ["uses", joinFacts(usage)],
    ["metrics", joinFacts(metrics)],
  ];
  return facts.filter(([, text]) => text);
}

function describeStepTime({ role, step_time_s }) {
  if (step_time_s === null) {
    return "";
  }
  const members = [...workersByName.values()].filter((worker) => worker.role === role);
  const median = `the median of its role is ${formatStepTime(findMedianStepTime(members))}`;
  return joinFacts([formatStepTime(step_time_s), members.length > 1 && median]);
}

function buildFacts(facts) {
  return facts.flatMap(([label, text]) => [
    makeText("dt", "muted", label),
    makeText("dd", "", text),
  ]);
}

/** Draw the curves of the selected worker. After a failure, they stay as they are. */
export async function refreshWorkerCurves() {
  const name = selectedName;
  const answer = name === null ? null : await fetchDocument("curves.json", { worker: name });
  if (answer === null || name !== selectedName) {
    return;
  }
  setTextOrHide(byId("worker-curves-problem"), answer.problem);
  if (answer.data !== null) {
    charts.render(answer.data);
  }
}

/** Take a look at the worker: when the user asks for it, and when its process has changed. */
export async function refreshStack() {
  processOfStack = describeProcess();
  lookCount += 1;
  const number = lookCount;
  setText(byId("stack-age"), "");
  byId("stack").replaceChildren(makeText("p", "muted", "Looking…"));
  const answer = await fetchDocument("stack.json", { worker: selectedName });
  if (number !== lookCount) {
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
