// Read and zoom a chart with the keyboard or by touch. uPlot itself follows only a mouse.

/** A drag of fewer pixels is a click, and does not zoom. */
export const MIN_DRAG = 8;
const POINTS_PER_LEAP = 10;

export function followKeys(chart, box) {
  box.tabIndex = 0;
  box.role = "application";
  box.ariaLabel = `${chart.data.metric}: the arrow keys read values, + and - zoom, 0 resets`;
  box.addEventListener("blur", () => chart.readAt(null));
  box.addEventListener("keydown", (event) => {
    const distance = event.shiftKey ? POINTS_PER_LEAP : 1;
    const actionByKey = {
      ArrowLeft: () => chart.moveReading(-distance),
      ArrowRight: () => chart.moveReading(distance),
      Home: () => chart.moveReading(-Infinity),
      End: () => chart.moveReading(Infinity),
      "+": () => chart.zoomBy(2),
      "=": () => chart.zoomBy(2),
      "-": () => chart.zoomBy(0.5),
      0: () => chart.resetZoom(),
    };
    // The browser keeps its own shortcuts, such as Ctrl and + for the whole page.
    const isShortcut = event.ctrlKey || event.metaKey || event.altKey;
    if (event.key in actionByKey && !isShortcut) {
      event.preventDefault();
      actionByKey[event.key]();
    }
  });
}

/** A tap reads a value, and a sideways drag or a pinch zooms. A drag upwards scrolls the page. */
export function followTouches(chart) {
  const { plot } = chart;
  /** By its pointer's id, where each finger of the gesture has come down and where it is now. */
  const fingers = new Map();
  const findLeft = (event) => {
    const left = event.clientX - plot.over.getBoundingClientRect().left;
    return Math.max(0, Math.min(left, plot.over.clientWidth));
  };
  const endGesture = () => {
    fingers.clear();
    plot.setSelect({ width: 0, height: 0 }, false);
  };

  plot.over.addEventListener("pointerdown", (event) => {
    if (event.pointerType === "mouse") {
      return;
    }
    event.preventDefault(); // The browser would otherwise repeat a tap as events of a mouse.
    fingers.set(event.pointerId, { start: findLeft(event), left: findLeft(event) });
    chart.readAt(plot.posToVal(findLeft(event), "x"));
  });
  plot.over.addEventListener("pointermove", (event) => {
    const finger = fingers.get(event.pointerId);
    if (finger === undefined) {
      return;
    }
    finger.left = findLeft(event);
    const left = Math.min(finger.start, finger.left);
    const width = fingers.size === 1 ? Math.abs(finger.left - finger.start) : 0;
    plot.setSelect({ left, width, top: 0, height: plot.over.clientHeight }, false);
  });
  plot.over.addEventListener("pointerup", (event) => {
    if (!fingers.has(event.pointerId)) {
      return;
    }
    const [first, second] = fingers.values();
    if (second !== undefined) {
      const startGap = Math.max(Math.abs(first.start - second.start), MIN_DRAG);
      const endGap = Math.max(Math.abs(first.left - second.left), MIN_DRAG);
      chart.readAt(plot.posToVal((first.start + second.start) / 2, "x"));
      chart.zoomBy(endGap / startGap);
    } else if (Math.abs(first.left - first.start) >= 2 * MIN_DRAG) {
      chart.zoomToSelection();
      chart.readAt(null);
    }
    endGesture();
  });
  plot.over.addEventListener("pointercancel", endGesture);
}
