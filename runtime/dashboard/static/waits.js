// Draw who waits for whom, and how full the queues are.

import { formatCommand } from "./api.js";
import { byId, makeBox, makeText, makeWorkerNames, renderIfChanged, setText } from "./dom.js";
import { formatDuration, formatFrame, joinFacts } from "./format.js";

const MAX_WAITS = 12;

export function renderWaits(waits, hasJobEnded) {
  setText(byId("waits-title"), hasJobEnded ? "Who waited for whom" : "Who waits for whom");
  byId("waits-section").hidden = waits.length === 0;
  renderIfChanged(byId("waits"), waits, buildWaits);
}

function buildWaits(waits) {
  const rows = waits.slice(0, MAX_WAITS).map(buildWait);
  if (waits.length > MAX_WAITS) {
    const advice = `and ${waits.length - MAX_WAITS} more; ${formatCommand("why --json")} lists all`;
    rows.push(makeText("p", "muted", advice));
  }
  return rows;
}

function buildWait(wait) {
  const facts = [formatDuration(wait.seconds), wait.frame && formatFrame(wait.frame)];
  const arrow = makeText("span", "arrow muted", "→");
  arrow.setAttribute("aria-label", "waits for");
  return makeBox("div", "wait", [
    makeWorkerNames(wait.waiters),
    arrow,
    makeWorkerNames(wait.on),
    makeBox("div", "wait-subject", [
      makeText("span", "", wait.what),
      makeText("span", "muted", joinFacts(facts)),
    ]),
  ]);
}

export function renderQueues(queues) {
  byId("queues-section").hidden = queues.length === 0;
  renderIfChanged(byId("queues"), queues, (levels) => levels.map(buildQueue));
}

function buildQueue(queue) {
  const hasLimit = queue.capacity !== null;
  let level = hasLimit ? `${queue.size} of ${queue.capacity}` : `${queue.size}, no limit`;
  if (hasLimit && queue.size >= queue.capacity) {
    level += ", full";
  }
  const fill = makeBox("div", "fill", []);
  fill.style.width = hasLimit ? `${Math.min(100, (100 * queue.size) / queue.capacity)}%` : "0";
  const facts = [
    queue.drops,
    queue.producers.count > 0 && `filled by ${queue.producers.text}`,
    queue.consumers.count > 0 && `read by ${queue.consumers.text}`,
  ];
  return makeBox("div", "queue", [
    makeBox("div", "spread", [makeText("span", "names", queue.name), makeText("span", "", level)]),
    hasLimit ? makeBox("div", "bar", [fill]) : null,
    makeText("p", "muted", joinFacts(facts)),
  ]);
}
