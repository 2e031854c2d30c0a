// Draw what each role uses, and the job's weights, rollouts, oldest calls and last checkpoints.
// Of an ended job, draw how far it has come and how it was launched.

import { byId, makeBox, makeText, renderIfChanged } from "./dom.js";

export function renderGlance({ job, usage, highlights, ending }) {
  byId("usage-section").hidden = usage.length === 0;
  byId("highlights-section").hidden = job.has_ended;
  byId("ending-section").hidden = ending.length === 0;
  renderIfChanged(byId("ending"), ending, buildEnding);
  renderIfChanged(byId("usage"), usage, buildUsage);

  // The ages change all the time, and drawing them would end the selection of a path.
  const selection = document.getSelection();
  if (selection.isCollapsed || !byId("highlights").contains(selection.anchorNode)) {
    renderIfChanged(byId("highlights"), highlights, buildHighlights);
  }
}

function buildEnding(rows) {
  return rows.flatMap(([label, text]) => buildSubject(label, [text]));
}

function buildUsage(rows) {
  return rows.map((cells, index) => {
    const [tag, className] = index === 0 ? ["th", "muted"] : ["td", ""];
    return makeBox("tr", "", cells.map((cell) => makeText(tag, className, cell)));
  });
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
