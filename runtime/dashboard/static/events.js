// Draw the job's events, with the newest first.

import { formatCommand } from "./api.js";
import { byId, makeBox, makeText, renderIfChanged } from "./dom.js";
import { renderFailures } from "./failures.js";
import { formatCount, formatTime } from "./format.js";

export function renderEvents(eventsDocument) {
  const { events, omitted } = eventsDocument;
  renderIfChanged(byId("events"), { events, omitted }, buildEvents);
  renderFailures(eventsDocument);
}

function buildEvents({ events, omitted }) {
  if (events.length === 0) {
    return [makeText("p", "muted", "No event has been recorded.")];
  }
  const rows = events.map(buildEvent).reverse();
  if (omitted > 0) {
    const count = formatCount(omitted, "earlier event");
    const note = `${count} can be listed with ${formatCommand("why --json")}.`;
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
