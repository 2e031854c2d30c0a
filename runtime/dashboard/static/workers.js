// Draw a square for each worker, by role and host.

import { byId, escapeInvisible, makeBox, makeText, renderIfChanged, setText } from "./dom.js";
import { formatBytes, formatCount, formatStepTime, joinFacts } from "./format.js";
import { findMedian } from "./spread.js";

/** The conditions that overview.py gives. Each has a sign, so that colour is not needed. */
export const CONDITIONS = {
  culprit: { sign: "!", label: "holds up others" },
  failed: { sign: "×", label: "failed" },
  unknown: { sign: "?", label: "not known" },
  slow: { sign: "▾", label: "slow" },
  standing: { sign: "‖", label: "stalled" },
  busy: { sign: "▸", label: "busy" },
  waiting: { sign: "⋯", label: "waiting" },
  starting: { sign: "○", label: "starting" },
  phase: { sign: "◆", label: "in a phase" },
  running: { sign: "", label: "running" },
  ended: { sign: "–", label: "ended" },
};

/** Up to this many workers get large squares, which show their rank and step. */
const MAX_LARGE_SQUARES = 32;
/** As in `peer-runtime status`, a role that holds less than this for futures shows nothing. */
const MIN_SHOWN_HELD_BYTES = 2 ** 20;

export function renderWorkers(workers) {
  const container = byId("workers");
  byId("workers-section").hidden = workers.length === 0;
  container.className = workers.length <= MAX_LARGE_SQUARES ? "large" : "small";

  // The squares are built anew only when workers come, go or move. So focus and tooltips stay.
  const layout = workers.map(({ name, role, alias, rank, host }) => {
    return { name, role, alias, rank, host };
  });
  renderIfChanged(container, layout, buildRoles);
  const workersByName = new Map(workers.map((worker) => [worker.name, worker]));
  const squares = listSquares();
  const medianByRole = new Map(
    groupBy(workers, "role").map(([role, members]) => [role, findMedianStepTime(members)]),
  );
  for (const square of squares) {
    const worker = workersByName.get(square.dataset.worker);
    updateSquare(square, worker, medianByRole.get(worker.role));
  }
  const timed = workers.filter((worker) => worker.step_time_s !== null);
  byId("pace-legend").hidden = groupBy(timed, "role").length === timed.length;
  updateHeldBytes(container, workers);
  byId("bars-legend").hidden = workers.every((worker) => worker.gpu_bars === null);
  if (squares.length > 0 && !squares.some((square) => square.tabIndex === 0)) {
    squares[0].tabIndex = 0;
  }
  renderIfChanged(byId("legend"), countConditions(workers), buildLegend);
}

export function findMedianStepTime(workers) {
  return findMedian(workers, (worker) => worker.step_time_s);
}

export function listSquares() {
  return [...byId("workers").querySelectorAll(".square")];
}

function groupBy(workers, key) {
  const groups = new Map();
  for (const worker of workers) {
    if (!groups.has(worker[key])) {
      groups.set(worker[key], []);
    }
    groups.get(worker[key]).push(worker);
  }
  return [...groups];
}

function buildRoles(workers) {
  return groupBy(workers, "role").map(([role, members]) => {
    const { alias } = members[0];
    const held = makeText("span", "held muted", "");
    held.dataset.role = role;
    const title = makeBox("h3", "", [
      makeText("span", "", role),
      alias === null ? null : makeText("span", "alias", ` “${alias}”`),
      makeText("span", "muted", ` ${formatCount(members.length, "worker")}`),
      held,
    ]);
    const hosts = makeBox("div", "hosts", groupBy(members, "host").map(buildHost));
    return makeBox("div", "role", [title, hosts]);
  });
}

/** Say in each role's title how much its workers hold for futures. */
function updateHeldBytes(container, workers) {
  const membersByRole = new Map(groupBy(workers, "role"));
  for (const label of container.querySelectorAll(".held")) {
    const members = membersByRole.get(label.dataset.role);
    const bytes = members.reduce((sum, worker) => sum + (worker.held_bytes ?? 0), 0);
    setText(label, bytes < MIN_SHOWN_HELD_BYTES ? "" : ` · holds ${formatBytes(bytes)}`);
  }
}

function buildHost([host, workers]) {
  const name = makeText("div", "host-name muted", host);
  name.title = name.textContent;
  return makeBox("div", "host", [makeBox("div", "squares", workers.map(buildSquare)), name]);
}

function buildSquare(worker) {
  const square = makeBox("button", "square", [
    makeText("span", "rank", worker.rank),
    makeText("span", "sign", ""),
    makeText("span", "step", ""),
    makeBox("span", "gpu-bars", [makeBox("span", "busy", []), makeBox("span", "full", [])]),
  ]);
  square.dataset.worker = worker.name;
  square.tabIndex = -1; // All squares together are one stop of the Tab key.
  return square;
}

function updateSquare(square, worker, medianStepTime) {
  const { sign, label } = CONDITIONS[worker.condition];
  const hasStep = worker.step !== null;
  const delay = worker.step_time_s ? Math.max(0, 1 - medianStepTime / worker.step_time_s) : 0;
  square.dataset.condition = worker.condition;
  square.style.setProperty("--delay", `${Math.round(100 * delay)}%`);
  setText(square.querySelector(".sign"), sign);
  setText(square.querySelector(".step"), hasStep ? `step ${worker.step}` : "");
  square.querySelector(".gpu-bars").hidden = worker.gpu_bars === null;
  for (const [name, percent] of Object.entries(worker.gpu_bars ?? {})) {
    const bar = square.querySelector(`.${name}`);
    bar.classList.toggle("is-unknown", percent === null);
    bar.style.setProperty("--percent", `${percent ?? 0}%`);
  }

  const facts = [
    worker.name,
    label,
    hasStep && `step ${worker.step}`,
    worker.step_time_s !== null && `${formatStepTime(worker.step_time_s)} a step`,
    worker.phase,
    worker.waits_for,
    describeGpus(worker),
    ...worker.versions,
  ];
  square.title = escapeInvisible(joinFacts(facts));
  square.setAttribute("aria-label", square.title);
}

/** Put a worker's two bars into words. Return "" if it has no GPUs. */
export function describeGpus({ gpu_bars }) {
  if (gpu_bars === null) {
    return "";
  }
  const format = (percent) => (percent === null ? "unknown" : `${Math.round(percent)} %`);
  return `GPU use ${format(gpu_bars.busy)}, GPU memory ${format(gpu_bars.full)}`;
}

function countConditions(workers) {
  const counts = Object.keys(CONDITIONS).map((condition) => {
    const count = workers.filter((worker) => worker.condition === condition).length;
    return { condition, count };
  });
  return counts.filter(({ count }) => count > 0);
}

function buildLegend(counts) {
  return counts.map(({ condition, count }) => {
    const { sign, label } = CONDITIONS[condition];
    const swatch = makeText("span", "swatch", sign);
    swatch.dataset.condition = condition;
    return makeBox("li", "", [swatch, makeText("span", "", `${label}: ${count}`)]);
  });
}

/** Move the focus among the squares: left and right by worker, up and down by host. */
export function moveFocusByKey(event) {
  const squares = listSquares();
  const index = squares.indexOf(event.target);
  const hosts = [...byId("workers").querySelectorAll(".host")];
  const hostIndex = hosts.indexOf(event.target.closest(".host"));
  const squareByKey = {
    ArrowLeft: squares[index - 1],
    ArrowRight: squares[index + 1],
    ArrowUp: hosts[hostIndex - 1]?.querySelector(".square"),
    ArrowDown: hosts[hostIndex + 1]?.querySelector(".square"),
    Home: squares[0],
    End: squares.at(-1),
  };
  const next = squareByKey[event.key];
  if (next && !event.altKey) {
    event.preventDefault();
    focusSquare(next);
  }
}

export function focusSquare(square) {
  for (const other of listSquares()) {
    other.tabIndex = other === square ? 0 : -1;
  }
  square.focus();
}
