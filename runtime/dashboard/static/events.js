// Draw the job's events, with the newest first.

import { byId, makeBox, makeText, renderIfChanged } from "./dom.js";
import { formatCount, formatTime } from "./format.js";

export function renderEvents(eventsDocument) {
  renderIfChanged(byId("events"), eventsDocument, buildEvents);
}

function buildEvents({ events, omitted }) {
  if (events.length === 0) {
    return [makeText("p", "muted", "No event has been recorded.")];
  }
  const rows = events.map(buildEvent).reverse();
  if (omitted > 0) {
    const note = `${formatCount(omitted, "earlier event")} can be found in the job's log folder.`;
    rows.push(makeText("p", "muted", note));
  }
  return rows;
}

function buildEvent(event) {
  return makeBox("div", "event", [
    makeText("time", "muted", formatTime(event.at)),
    makeText("span", event.is_trouble ? "kind problem" : "kind muted", event.kind),
    makeText("span", "", event.text),
  ]);
}
