// Keep the focus inside the worker's panel, and what the user has asked for in its view.

import { byId } from "./dom.js";

/** These are the widths at which style.css lays the panel over a part of the page, or over all. */
const overlapsPage = matchMedia("(width < 1100px)");
const coversPage = matchMedia("(width <= 540px)");
const TAB_STOPS = 'button, input, select, summary, [tabindex="0"]';

const panel = byId("details");
/** The element that stays in view, or null once the user has taken over. */
let revealedNode = null;

export function setPanelOpen(isOpen) {
  panel.hidden = !isOpen;
  byId("page").inert = isOpen && coversPage.matches;
}

/** Scroll to an element, and keep it in view while the parts above it load. Null ends that. */
export function keepInView(node) {
  revealedNode = node;
  revealedNode?.scrollIntoView({ block: "nearest" });
}

/** Lead the Tab key from one end of the panel to the other, and not to what the panel hides. */
function wrapFocus(event) {
  if (event.key !== "Tab" || panel.hidden || !overlapsPage.matches) {
    return;
  }
  const stops = [...panel.querySelectorAll(TAB_STOPS)].filter((node) => node.checkVisibility());
  const edges = event.shiftKey ? [stops[0], byId("details-name")] : [stops.at(-1)];
  if (edges.includes(event.target) || !panel.contains(event.target)) {
    event.preventDefault();
    stops.at(event.shiftKey ? -1 : 0).focus();
  }
}

const resizer = new ResizeObserver(() => keepInView(revealedNode));
for (const part of panel.children) {
  resizer.observe(part);
}
for (const type of ["wheel", "pointerdown", "keydown"]) {
  panel.addEventListener(type, () => keepInView(null), { capture: true, passive: true });
}
coversPage.addEventListener("change", () => setPanelOpen(!panel.hidden));
document.addEventListener("keydown", wrapFocus);
