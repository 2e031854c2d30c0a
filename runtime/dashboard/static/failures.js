// Draw every failure of every attempt, with the newest first. Each unfolds to its traceback.

import { fetchDocument } from "./api.js";
import { byId, makeBox, makeOutput, makeText, makeWorkerLink, setTextOrHide } from "./dom.js";
import { formatTime } from "./format.js";

/** The rows outlast a refresh, so that what the user has unfolded or selected stays. */
const rowsByKey = new Map();

export function renderFailures({ failures, gaps }) {
  for (const failure of failures) {
    const key = JSON.stringify([failure.worker, failure.attempt]);
    if (!rowsByKey.has(key)) {
      rowsByKey.set(key, buildRow(failure));
      insertRow(rowsByKey.get(key));
    }
    const row = rowsByKey.get(key);
    if (failure.error !== null) {
      row.node.open ||= row.shownError === null;
      showError(row, failure.error);
    }
  }
  byId("failures-section").hidden = rowsByKey.size === 0;
  const note = gaps.length > 0 ? `This list may be incomplete: ${gaps.join("; ")}.` : "";
  setTextOrHide(byId("failures-note"), note);
}

function insertRow({ node }) {
  let next = byId("failures").firstElementChild;
  while (next !== null && Number(next.dataset.at) > Number(node.dataset.at)) {
    next = next.nextElementSibling;
  }
  byId("failures").insertBefore(node, next);
}

function buildRow({ worker, attempt, at, text }) {
  const summary = makeBox("summary", "", [
    makeText("time", "muted", `${formatTime(at)} · attempt ${attempt} `),
    makeText("span", "", text),
  ]);
  const link = makeWorkerLink(worker, `Read the log of ${worker}, attempt ${attempt}`);
  link.dataset.attempt = attempt;
  const body = makeBox("div", "", []);
  const node = makeBox("details", "failure", [summary, body, link]);
  const row = { node, body, shownError: null };
  row.node.dataset.at = at;
  row.node.addEventListener("toggle", async () => {
    if (!row.node.open || row.shownError !== null) {
      return;
    }
    body.replaceChildren(makeText("p", "muted", "Fetching the traceback…"));
    const answer = await fetchDocument("error.json", { worker, attempt });
    if (answer.data !== null) {
      showError(row, answer.data);
    } else if (row.shownError === null) {
      body.replaceChildren(makeText("p", "problem", answer.problem));
    }
  });
  return row;
}

function showError(row, error) {
  if (JSON.stringify(error) === JSON.stringify(row.shownError)) {
    return;
  }
  row.shownError = error;
  const note = error.note ? [makeText("p", "muted", error.note)] : [];
  const text = error.text ? [makeOutput("div", "traceback output", error.text)] : [];
  row.body.replaceChildren(...note, ...text);
}
