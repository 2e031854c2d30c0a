// Build elements. Names, metrics and log lines come from the job, so they only ever become text.

// Control characters, lone surrogates, and the marks that reverse the direction of writing.
const INVISIBLE_CHARACTERS = /[\p{Cc}\p{Cs}\u2028-\u202e\u2066-\u2069]/gu;

const shownDataByContainer = new WeakMap();

export function byId(id) {
  return document.getElementById(id);
}

/** Return `text` with each invisible character written as an escape, such as \n or \x1b. */
export function escapeInvisible(text) {
  return String(text).replace(INVISIBLE_CHARACTERS, (character) => {
    if (character === "\n") {
      return "\\n";
    }
    const hex = character.charCodeAt(0).toString(16);
    return hex.length <= 2 ? `\\x${hex.padStart(2, "0")}` : `\\u${hex}`;
  });
}

/** Set the text of an element. Equal text is left alone, so that the user's selection stays. */
export function setText(node, text) {
  const visibleText = escapeInvisible(text);
  if (node.textContent !== visibleText) {
    node.textContent = visibleText;
  }
}

/** Show `text` in an element, or hide the element if the text is empty. */
export function setTextOrHide(node, text) {
  setText(node, text);
  node.hidden = !text;
}

export function makeText(tag, className, text) {
  const node = makeBox(tag, className, []);
  setText(node, text);
  return node;
}

/** Return an element that holds `children`. Those that are null are left out. */
export function makeBox(tag, className, children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children.filter((child) => child !== null));
  return node;
}

/** Return an element with lines of a worker's output, which the server has cleaned. */
export function makeOutput(tag, className, text) {
  return makeBox(tag, className, [text]);
}

export function makeButton(className, label, onClick) {
  const button = makeText("button", `plain-button ${className}`, label);
  button.addEventListener("click", onClick);
  return button;
}

/** Return a button that opens the details of a worker. main.js handles its click. */
export function makeWorkerLink(name, label = name) {
  const button = makeText("button", "worker-link", label);
  button.dataset.worker = name;
  return button;
}

/** Return a list of workers such as "trainer-[0-7]". A single worker becomes a link. */
export function makeWorkerNames({ text, count }) {
  if (count === 0) {
    return makeText("span", "muted", "not known");
  }
  return count === 1 ? makeWorkerLink(text) : makeText("span", "names", text);
}

/** Fill `container` with the elements that `build(data)` returns, unless it shows that data. */
export function renderIfChanged(container, data, build) {
  const serialized = JSON.stringify(data);
  if (shownDataByContainer.get(container) === serialized) {
    return;
  }
  shownDataByContainer.set(container, serialized);

  const focused = document.activeElement;
  const focusedIndex = listButtons(container).indexOf(focused);
  container.replaceChildren(...build(data).filter((child) => child !== null));
  if (focusedIndex >= 0) {
    const buttons = listButtons(container);
    const sameButton = buttons.find((button) => button.isEqualNode(focused));
    (sameButton ?? buttons[focusedIndex])?.focus({ preventScroll: true });
  }
}

/**
 * Let an element grow, but not shrink until its width changes. Text that wraps now and then would
 * otherwise move all that lies below. Return the observer, which the caller may disconnect.
 */
export function holdHeight(node) {
  let heldWidth = null;
  const observer = new ResizeObserver(() => {
    const { width, height } = node.getBoundingClientRect();
    if (width === heldWidth || node.style.minHeight === "") {
      node.style.minHeight = `${height}px`;
    } else {
      requestAnimationFrame(() => releaseHeight(node)); // An observer must not resize its element.
    }
    heldWidth = width;
  });
  observer.observe(node);
  return observer;
}

export function releaseHeight(node) {
  node.style.minHeight = "";
}

function listButtons(container) {
  return [...container.querySelectorAll("button")];
}
