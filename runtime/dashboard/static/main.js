// Keep the page up to date. Each other script draws one part of it.

import { fetchDocument, repeatWhileVisible, sleep } from "./api.js";
import { renderCurves } from "./curves.js";
import { closeDetails, openDetails, refreshLog, refreshStack, updateDetails } from "./details.js";
import { byId, setText, setTextOrHide } from "./dom.js";
import { renderEvents } from "./events.js";
import { formatCount, formatDuration, joinFacts } from "./format.js";
import { renderGlance } from "./glance.js";
import { renderVerdict } from "./verdict.js";
import { renderQueues, renderWaits } from "./waits.js";
import { moveFocusByKey, renderWorkers } from "./workers.js";

const OVERVIEW_PAUSE_S = 2;
const HISTORY_PAUSE_S = 5;
const STALE_AFTER_S = 30;

/** When the job has given the overview that is shown, in milliseconds since the epoch. */
let answeredAt = null;
let overviewProblem = "";
let lastOverview = null;

async function refreshOverview() {
  const answer = await fetchDocument("overview.json");
  overviewProblem = answer.problem;
  const hadEnded = hasEnded();
  if (answer.data !== null) {
    answeredAt = Date.now() - answer.age_s * 1000;
    lastOverview = answer.data;
    renderOverview(answer.data);
  }
  renderFreshness();
  if (hasEnded() && !hadEnded) {
    // A launcher's server ends as soon as it has sent the last events.
    await refreshPart("curves", renderCurves);
    await refreshPart("events", renderEvents);
  }
}

/** Fetch the outcome before the launcher ends, also in a hidden tab. */
async function watchForEnd() {
  while (!hasEnded()) {
    const answer = await fetchDocument("end.json"); // The server holds this for some seconds.
    if (answer.data === true) {
      await refreshOverview();
    } else if (answer.data === null) {
      await sleep(HISTORY_PAUSE_S);
    }
  }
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
  updateDetails(overview);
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
  setText(byId("freshness"), !isStale && ageSeconds < 5 ? "up to date" : `updated ${age} ago`);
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
    openDetails(button.dataset.worker);
  }
});
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") {
    closeDetails();
  }
});
byId("workers").addEventListener("keydown", moveFocusByKey);
byId("details-close").addEventListener("click", closeDetails);
byId("stack-again").addEventListener("click", refreshStack);

repeatWhileVisible(refreshOverview, OVERVIEW_PAUSE_S);
repeatWhileVisible(() => refreshPart("curves", renderCurves), HISTORY_PAUSE_S);
repeatWhileVisible(() => refreshPart("events", renderEvents), HISTORY_PAUSE_S);
repeatWhileVisible(refreshLog, HISTORY_PAUSE_S);
watchForEnd();
setInterval(renderFreshness, 1000);
