// Keep the page up to date. Each other script draws one part of it.

import { fetchDocument, repeatWhileVisible, setJobArgument, sleep } from "./api.js";
import { ChartGroup } from "./curves.js";
import { closeDetails, handleAttemptChoice, openDetails, refreshStack } from "./details.js";
import { refreshWorkerCurves, showAddressedPanel, updateDetails } from "./details.js";
import { byId, setText, setTextOrHide } from "./dom.js";
import { renderEvents } from "./events.js";
import { formatCount, formatDuration, joinFacts } from "./format.js";
import { renderGlance } from "./glance.js";
import { refreshLogs } from "./logs.js";
import { renderVerdict } from "./verdict.js";
import { renderQueues, renderWaits } from "./waits.js";
import { moveFocusByKey, renderWorkers } from "./workers.js";

const OVERVIEW_PAUSE_S = 2;
const HISTORY_PAUSE_S = 5;
const STALE_AFTER_S = 30;

const charts = new ChartGroup("");
/** When the job has given the overview that is shown, in milliseconds since the epoch. */
let answeredAt = null;
let overviewProblem = "";
let lastOverview = null;

async function refreshOverview() {
  const answer = await fetchDocument("overview.json");
  overviewProblem = answer.problem;
  const isFirst = lastOverview === null;
  const hadEnded = hasEnded();
  // An answer that was overtaken by the one with the job's end must not revive the job.
  if (answer.data === null || (hadEnded && !answer.data.job.has_ended)) {
    if (!isFirst) {
      renderOverview(markIfUnanswered(lastOverview));
      updateDetails(markIfUnanswered(lastOverview));
    }
    renderFreshness();
    return;
  }
  answeredAt = Date.now() - answer.age_s * 1000;
  lastOverview = answer.data;
  setJobArgument(answer.data.job.argument);
  renderOverview(markIfUnanswered(answer.data));
  renderFreshness();
  const panelUpdate = updateDetails(markIfUnanswered(answer.data));
  if (isFirst) {
    showAddressedPanel();
  }
  const parts = hasEnded() && !hadEnded ? refreshHistory() : null;
  await Promise.all([panelUpdate, parts]);
}

/** Return the overview, without its claim that the job runs if the job no longer answers. */
function markIfUnanswered(overview) {
  if (overviewProblem === "" || overview.job.has_ended) {
    return overview;
  }
  const summary = "The job may have died. The page shows its last answer.";
  const workers = overview.workers.map((worker) => {
    const isOver = ["ended", "failed"].includes(worker.condition);
    return isOver ? worker : { ...worker, condition: "unknown" };
  });
  return {
    ...overview,
    job: { ...overview.job, stage: "no answer", stage_age_s: null },
    headline: { ...overview.headline, title: "No answer", tone: "warn", summary },
    workers,
  };
}

function refreshCurves() {
  const pageUpdate = refreshPart("curves", (data) => charts.render(data));
  return Promise.all([pageUpdate, refreshWorkerCurves()]);
}

function refreshHistory() {
  return Promise.all([refreshCurves(), refreshPart("events", renderEvents)]);
}

/** Fetch all that the page shows once more before a launcher ends, also in a hidden tab. */
async function watchForEnd() {
  for (;;) {
    const answer = await fetchDocument("end.json"); // The server holds this for some seconds.
    if (answer.data === true) {
      break;
    }
    if (answer.data === null) {
      await refreshOverview(); // A hidden tab's title must not go on saying that the job runs.
      await sleep(HISTORY_PAUSE_S);
    }
  }
  await refreshOverview();
  await Promise.allSettled([refreshLogs(), refreshHistory()]);
  await fetchDocument("end-shown.json");
}

function hasEnded() {
  return lastOverview !== null && lastOverview.job.has_ended;
}

function renderOverview(overview) {
  renderHeader(overview);
  renderVerdict(overview);
  renderWorkers(overview.workers);
  renderGlance(overview);
  renderWaits(overview.waits, overview.job.has_ended);
  renderQueues(overview.queues);
}

function renderHeader({ job, workers, headline }) {
  const hosts = new Set(workers.map((worker) => worker.host));
  let stage = job.was_stopped ? "stopped" : job.stage;
  if (job.stage_age_s !== null) {
    const duration = formatDuration(job.stage_age_s + (Date.now() - answeredAt) / 1000);
    stage += job.has_ended ? ` ${duration} ago` : ` for ${duration}`;
  }
  const facts = [
    job.id,
    stage,
    job.exit_code !== null && `exit code ${job.exit_code}`,
    `${formatCount(workers.length, "worker")} on ${formatCount(hosts.size, "host")}`,
    job.restarts > 0 && formatCount(job.restarts, "restart"),
  ];
  setText(byId("job-name"), job.name);
  setText(byId("job-facts"), joinFacts(facts));
  setText(document.querySelector("title"), `${headline.title} · ${job.name}`);
}

/** Say how old the overview is, and warn if it may no longer be true. */
function renderFreshness() {
  if (answeredAt === null) {
    setTextOrHide(byId("stale"), overviewProblem);
    return;
  }
  if (hasEnded()) {
    // An outcome does not go stale, although the launcher's server ends with the job.
    renderHeader(lastOverview);
    setText(byId("freshness"), overviewProblem || "up to date");
    setTextOrHide(byId("stale"), "");
    byId("page").classList.remove("is-stale");
    return;
  }
  const ageSeconds = (Date.now() - answeredAt) / 1000;
  const age = formatDuration(ageSeconds);
  const isStale = overviewProblem !== "" || ageSeconds > STALE_AFTER_S;
  const reason = overviewProblem || "Waiting for the job's answer.";
  const freshness = !isStale && ageSeconds < 5 ? "up to date" : `updated ${age} ago`;
  const isFromFiles = lastOverview.job.stage === "unknown";
  setText(byId("freshness"), isFromFiles ? "read from the job's files" : freshness);
  setTextOrHide(byId("stale"), isStale ? `This is the state of ${age} ago. ${reason}` : "");
  byId("page").classList.toggle("is-stale", isStale);
}

/** Fetch and draw the part `name`. After a failure, it keeps what it shows and says why. */
async function refreshPart(name, render) {
  const answer = await fetchDocument(`${name}.json`);
  const isAlreadyReported = answer.problem === overviewProblem;
  const warning = answer.problem && !isAlreadyReported ? `Not up to date: ${answer.problem}` : "";
  setTextOrHide(byId(`${name}-problem`), warning);
  if (answer.data !== null) {
    render(answer.data);
  }
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-worker]");
  if (button !== null) {
    const { worker, attempt } = button.dataset;
    openDetails(worker, attempt);
  }
});
document.addEventListener("keydown", (event) => {
  // In a search field that has text, the key only empties the field.
  const emptiesField = event.target.matches("input[type=search]:not(:placeholder-shown)");
  if (event.key === "Escape" && !emptiesField) {
    closeDetails();
  }
});
window.addEventListener("popstate", showAddressedPanel);
byId("workers").addEventListener("keydown", moveFocusByKey);
byId("details-close").addEventListener("click", closeDetails);
byId("stack-again").addEventListener("click", refreshStack);
byId("log-attempt").addEventListener("change", handleAttemptChoice);

repeatWhileVisible(refreshOverview, OVERVIEW_PAUSE_S);
repeatWhileVisible(refreshCurves, HISTORY_PAUSE_S);
repeatWhileVisible(() => refreshPart("events", renderEvents), HISTORY_PAUSE_S);
repeatWhileVisible(refreshLogs, OVERVIEW_PAUSE_S);
watchForEnd();
setInterval(renderFreshness, 1000);
