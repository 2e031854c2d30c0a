// Show the logs of one attempt of the worker whose panel is open.

import { fetchDocument } from "./api.js";
import { byId, renderIfChanged, setTextOrHide } from "./dom.js";
import { formatTime } from "./format.js";
import { LogView } from "./log_view.js";

/** The worker whose logs are shown, as the overview describes it, or null. */
let worker = null;
/** The attempt as the address has it, unchecked. With null, each new attempt is shown. */
let chosenAttempt = null;
let shownAttempt = null;
let viewsByFile = new Map();
/** When the logs were last fetched, in seconds since the epoch. */
let fetchedAt = null;
/** These count the requests, so that a late answer does not replace a newer one. */
let askedCount = 0;
let answeredCount = 0;

/** Show the logs of a worker, or of none. `attempt` may be null. */
export function selectLogs(newWorker, attempt) {
  chosenAttempt = attempt;
  shownAttempt = null;
  answeredCount = askedCount;
  clearViews();
  setTextOrHide(byId("log-problem"), "");
  setTextOrHide(byId("log-note"), "");
  updateLogWorker(newWorker);
  refreshLogs();
}

export function updateLogWorker(newWorker) {
  worker = newWorker;
  renderAttempts();
}

/** Offer the worker's attempts. Of a removed role, only the attempt that is shown is known. */
function renderAttempts() {
  const last = worker?.restart_count ?? 0;
  const select = byId("log-attempt");
  const extra = shownAttempt > last && viewsByFile.size > 0 ? [shownAttempt] : [];
  renderIfChanged(select, [last, extra], () => {
    const numbers = [...Array(last + 1).keys(), ...extra];
    return numbers.map((number) => new Option(`attempt ${number}`, number));
  });
  select.value = shownAttempt ?? chosenAttempt ?? last;
  select.hidden = select.length < 2 && select.selectedIndex === 0;
}

export async function refreshLogs() {
  if (worker === null) {
    return;
  }
  // A restart must not take away the lines that the user is reading.
  const isReading = [...viewsByFile.values()].some((view) => !view.isFollowing);
  const attempt = isReading ? shownAttempt : chosenAttempt;
  const query = attempt === null ? { worker: worker.name } : { worker: worker.name, attempt };
  askedCount += 1;
  const number = askedCount;
  const answer = await fetchDocument("log.json", query);
  if (number <= answeredCount) {
    return;
  }
  answeredCount = number;
  if (answer.data === null) {
    const age = fetchedAt === null ? "" : `This is the log as of ${formatTime(fetchedAt)}. `;
    setTextOrHide(byId("log-problem"), age + answer.problem);
    viewsByFile.forEach((view) => view.update(view.end, false));
    return;
  }
  setTextOrHide(byId("log-problem"), "");
  const hasEnded = ["exited", "failed"].includes(worker.state);
  renderLogs(answer.data, answer.data.attempt >= worker.restart_count && !hasEnded);
  fetchedAt = Date.now() / 1000;
}

function renderLogs({ attempt, is_found, logs }, isLive) {
  const files = new Set(logs.map((log) => log.file));
  if (attempt !== shownAttempt) {
    clearViews();
    shownAttempt = attempt;
  }
  for (const [file, view] of viewsByFile) {
    if (!files.has(file)) {
      view.update({ file, start: 0, end: 0, size: 0, parts: [], bars: "" }, isLive);
    }
  }
  logs.forEach((log, index) => {
    const isNew = !viewsByFile.has(log.file);
    if (isNew) {
      const view = new LogView({ worker: worker.name, attempt, file: log.file });
      viewsByFile.set(log.file, view);
      byId("log").insertBefore(view.node, byId("log").children[index] ?? null);
    }
    viewsByFile.get(log.file).update(log, isLive);
    if (isNew) {
      viewsByFile.get(log.file).restoreSearch();
    }
  });
  renderAttempts();
  setTextOrHide(byId("log-note"), viewsByFile.size === 0 ? explainNoLog(attempt, is_found) : "");
}

function explainNoLog(attempt, isFound) {
  if (isFound) {
    return "This attempt has printed nothing.";
  }
  if (attempt > worker.restart_count) {
    return `${worker.name} has no attempt ${attempt}. Its last attempt is ${worker.restart_count}.`;
  }
  return "No log of this attempt was found.";
}

function clearViews() {
  viewsByFile.forEach((view) => view.forgetSearch());
  viewsByFile = new Map();
  fetchedAt = null;
  byId("log").replaceChildren();
}
