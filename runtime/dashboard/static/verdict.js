// Draw the verdict: whether the job moves, and which workers hold it up.

import { byId, holdHeight, makeBox, makeText, makeWorkerLink } from "./dom.js";
import { releaseHeight, renderIfChanged } from "./dom.js";
import { formatCount, formatFrame, joinFacts } from "./format.js";

const MAX_CULPRITS = 4;
const MAX_FRAMES = 3;

export function renderVerdict({ headline, culprits }) {
  const section = byId("verdict");
  section.hidden = false;
  section.className = `tone-${headline.tone}`;
  if (section.children.length === 0) {
    section.append(makeBox("div", "headline", []), makeBox("div", "findings", []));
    holdHeight(section);
  }
  if (section.querySelector("h2")?.textContent !== headline.title) {
    releaseHeight(section);
  }
  // The headline counts seconds. The findings are drawn apart, so that they can be selected.
  const [headlineBox, findingsBox] = section.children;
  renderIfChanged(headlineBox, headline, buildHeadline);
  renderIfChanged(findingsBox, [culprits, headline.notes], buildFindings);
}

function buildHeadline({ title, summary }) {
  return [makeText("h2", "", title), makeText("p", "", summary)];
}

function buildFindings([culprits, notes]) {
  const nodes = culprits.slice(0, MAX_CULPRITS).map(buildCulprit);
  if (culprits.length > MAX_CULPRITS) {
    const rest = formatCount(culprits.length - MAX_CULPRITS, "more worker");
    nodes.push(makeText("p", "muted", `and ${rest}, marked below`));
  }
  return [...nodes, ...notes.map((note) => makeText("p", "note muted", note))];
}

function buildCulprit(culprit) {
  const facts = [culprit.host && `on ${culprit.host}`, culprit.pid && `pid ${culprit.pid}`];
  const who = makeBox("p", "", [
    makeWorkerLink(culprit.worker),
    makeText("span", "", [culprit.state, culprit.detail].filter(Boolean).join(", ")),
    makeText("span", "muted", joinFacts(facts)),
  ]);
  let frames = culprit.frames.slice(0, MAX_FRAMES);
  if (frames.length === 0 && culprit.file !== null) {
    frames = [culprit];
  }
  const code = frames.length > 0 ? makeBox("div", "frames", frames.map(buildFrame)) : null;
  return makeBox("div", "culprit", [who, code]);
}

function buildFrame(frame) {
  return makeBox("div", "frame", [
    makeText("span", "place", formatFrame(frame)),
    makeText("code", "", frame.code ?? ""),
  ]);
}
