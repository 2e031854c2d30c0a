// Show one log file of any size. Only a few windows of it are held, and scrolling fetches others.

import { fetchDocument } from "./api.js";
import { makeBox, makeButton, makeOutput, makeText, setText, setTextOrHide } from "./dom.js";
import { formatBytes } from "./format.js";
import { keepInView } from "./panel.js";
import { readChoice, saveChoice } from "./saved_view.js";

const MAX_WINDOWS = 5;
/** So many pixels from an edge of the box, the next window is fetched. */
const FETCH_MARGIN = 400;
const SLIDER_STEPS = 1000;

export class LogView {
  /** `source` has the `worker`, the `attempt` and the `file`. */
  constructor(source) {
    this.source = source;
    /** The name under which the search outlasts a reload. */
    this.searchKey = JSON.stringify(source);
    /** The windows that are shown, in their order. Each has its element as `node`. */
    this.windows = [];
    /** The log's last window, as the server has last sent it. */
    this.end = null;
    /** Whether the view stays at the log's end. */
    this.isFollowing = true;
    /** Whether the log may still grow. */
    this.isLive = false;
    /** The text and the offsets of the match that is marked, or null. One in a bar `isInBars`. */
    this.match = null;
    /** This counts the user's jumps. The answer to an earlier one is dropped. */
    this.jumpCount = 0;
    this.isExtending = false;
    this.shownBars = "";
    this.lastScrollTop = 0;
    this.build();
  }

  build() {
    const { file } = this.source;
    this.state = makeText("span", "log-state muted", "");
    this.notice = makeText("p", "log-notice problem", "");
    this.notice.hidden = true;
    this.bars = makeOutput("span", "log-bars", "");
    this.box = makeBox("div", "log-lines output", [this.bars]);
    this.box.tabIndex = 0;
    this.box.addEventListener("scroll", () => this.handleScroll());
    new ResizeObserver(() => this.stayAtEnd()).observe(this.box);

    this.input = makeBox("input", "", []);
    Object.assign(this.input, { type: "search", placeholder: "Search" });
    this.input.ariaLabel = `Search ${file}`;
    this.input.addEventListener("input", () => this.saveSearch());
    this.input.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && !event.isComposing) {
        this.search(event.shiftKey);
      }
    });
    this.slider = makeBox("input", "", []);
    Object.assign(this.slider, { type: "range", max: SLIDER_STEPS, ariaLabel: `Place in ${file}` });
    this.slider.addEventListener("change", () => {
      this.jumpTo(Math.floor((this.end.size * this.slider.value) / SLIDER_STEPS));
    });

    this.node = makeBox("div", "log", [
      makeBox("div", "spread", [makeText("h4", "", file), this.state]),
      makeBox("div", "log-tools", [
        this.input,
        makeButton("previous", "Previous", () => this.search(true)),
        makeButton("next", "Next", () => this.search(false)),
        makeButton("start", "Start", () => this.jumpTo(0)),
        this.slider,
        makeButton("end", "End", () => this.follow()),
      ]),
      this.notice,
      this.box,
    ]);
    this.node.dataset.file = file;
  }

  /** Take the log's newest end, and show it unless the user is reading something else. */
  update(end, isLive) {
    const wasCut = this.end !== null && end.size < this.end.size;
    const isNew = JSON.stringify(end) !== JSON.stringify(this.end);
    this.end = end;
    this.isLive = isLive;
    if (isNew && this.hasSelection()) {
      this.isFollowing = false;
    }
    if (wasCut || (isNew && this.isFollowing)) {
      this.showEnd();
    }
    if (wasCut) {
      setTextOrHide(this.notice, "The file was emptied or rotated, so its earlier lines are gone.");
    }
    this.renderState();
  }

  hasSelection() {
    const selection = document.getSelection();
    return !selection.isCollapsed && this.box.contains(selection.anchorNode);
  }

  follow() {
    this.jumpCount += 1;
    this.setMatch(null);
    this.showEnd();
  }

  showEnd() {
    this.isFollowing = true;
    this.replaceWindows(this.end);
    this.stayAtEnd();
    this.renderState();
  }

  stayAtEnd() {
    if (this.isFollowing) {
      this.box.scrollTop = this.box.scrollHeight;
      this.lastScrollTop = this.box.scrollTop;
    }
  }

  replaceWindows(data) {
    this.windows = [buildWindow(data)];
    this.box.replaceChildren(this.windows[0].node, this.bars);
  }

  /** Say which part is shown, and whether new lines would appear. */
  renderState() {
    const { size, bars } = this.end;
    const { start } = this.windows[0];
    const { end } = this.windows.at(-1);
    const barText = end >= size ? bars : "";
    const barParts = splitAtMatch(barText, this.match?.isInBars ? this.match.text : "");
    if (JSON.stringify(barParts) !== this.shownBars) {
      this.shownBars = JSON.stringify(barParts);
      this.bars.replaceChildren(...buildParts(barParts));
      this.stayAtEnd();
    }
    const { scrollTop, scrollHeight, clientHeight } = this.box;
    const scrolled = scrollHeight > clientHeight ? scrollTop / (scrollHeight - clientHeight) : 1;
    const share = this.isFollowing ? 1 : Math.min(1, (start + scrolled * (end - start)) / size);
    if (!this.slider.matches(":active")) {
      this.slider.value = Math.round(share * SLIDER_STEPS);
    }

    let text = `at ${Math.floor(100 * share)} % of ${formatBytes(size)}`;
    if (this.isFollowing) {
      text = `${this.isLive ? "following the" : "the"} end of ${formatBytes(size)}`;
    } else if (this.isLive) {
      text = `paused ${text}`;
    }
    setText(this.state, text);
    this.state.classList.toggle("is-paused", this.isLive && !this.isFollowing);
  }

  handleScroll() {
    const { scrollTop, scrollHeight, clientHeight } = this.box;
    const below = scrollHeight - clientHeight - scrollTop;
    const hasEnd = this.windows.at(-1).end >= this.end.size;
    // Only a move upwards pauses the view. Lines that are wrapped anew also leave text below it.
    const keepsFollowing = this.isFollowing && scrollTop >= this.lastScrollTop;
    const isAtEnd = hasEnd && below < 2 && this.match === null;
    this.isFollowing = keepsFollowing || isAtEnd;
    this.lastScrollTop = scrollTop;
    this.renderState();
    if (below < FETCH_MARGIN && !hasEnd) {
      this.extend(false);
    } else if (scrollTop < FETCH_MARGIN && this.windows[0].start > 0 && !this.isFollowing) {
      this.extend(true);
    }
  }

  /** Fetch the window above or below those that are shown, and drop one at the other side. */
  async extend(isUpwards) {
    if (this.isExtending) {
      return;
    }
    this.isExtending = true;
    const edge = isUpwards ? this.windows[0] : this.windows.at(-1);
    const place = isUpwards ? { before: edge.start } : { after: edge.end };
    const data = await this.fetch("log-window.json", place);
    this.isExtending = false;
    if (data === null || data.start === data.end || !this.windows.includes(edge)) {
      return;
    }

    const added = buildWindow(data);
    const edgeTop = edge.node.getBoundingClientRect().top;
    if (isUpwards) {
      edge.node.before(added.node);
      this.windows.unshift(added);
    } else {
      edge.node.after(added.node);
      this.windows.push(added);
    }
    if (this.windows.length > MAX_WINDOWS) {
      const dropped = isUpwards ? this.windows.pop() : this.windows.shift();
      dropped.node.remove();
    }
    // Keep the text that the user is reading in its place.
    this.box.scrollTop += edge.node.getBoundingClientRect().top - edgeTop;
    this.handleScroll();
  }

  async jumpTo(offset) {
    this.jumpCount += 1;
    this.setMatch(null);
    await this.showAround(offset, offset);
  }

  /** Show the windows around two offsets, and mark the text between them. */
  async showAround(before, after) {
    const data = await this.fetch("log-window.json", { before, after });
    if (data === null) {
      return;
    }
    this.isFollowing = false;
    this.replaceWindows(data);
    const markTop = this.box.querySelector("mark").getBoundingClientRect().top;
    const middle = this.box.getBoundingClientRect().top + this.box.clientHeight / 2;
    this.box.scrollTop += markTop - middle;
    this.renderState();
  }

  setMatch(match) {
    this.match = match;
    setTextOrHide(this.notice, "");
    this.saveSearch();
  }

  saveSearch() {
    const text = this.input.value;
    const offset = this.match?.text === text ? this.match.start : null;
    saveChoice(this.searchKey, { text, offset });
  }

  forgetSearch() {
    saveChoice(this.searchKey, undefined);
  }

  /** Bring back the text and the match from before a reload. */
  restoreSearch() {
    const { text = "", offset = null } = readChoice(this.searchKey) ?? {};
    this.input.value = text;
    if (offset !== null) {
      this.search(false, offset); // Search again, since the log may have been rotated.
    }
  }

  /** Show the next match, or the one before. A new text is looked for from the start or the end. */
  async search(backwards, firstOffset = 0) {
    const text = this.input.value;
    this.jumpCount += 1;
    if (text === "") {
      return;
    }
    keepInView(this.node);
    const last = this.match?.text === text ? this.match : null;
    // The running bars follow the log's last line, and are not in its file.
    const isInBars = !last?.isInBars && splitAtMatch(this.end.bars, text).length > 1;
    if (isInBars && backwards && last === null) {
      this.showMatchInBars(text);
      return;
    }
    let offset = backwards ? (last?.start ?? this.end.size) : (last?.end ?? firstOffset);
    while (offset !== null) {
      const result = await this.fetch("log-search.json", { text, offset, backwards });
      if (result === null) {
        return;
      }
      if (result.match !== null) {
        const [start, end] = result.match;
        this.setMatch({ text, start, end });
        await this.showAround(start, end);
        return;
      }
      offset = result.resume_at;
      setTextOrHide(this.notice, `Searching at ${Math.floor((100 * offset) / result.size)} %…`);
    }
    if (isInBars && !backwards) {
      this.showMatchInBars(text);
      return;
    }
    if (last === null) {
      // Unmark the match of an earlier text, since the mark would contradict the notice.
      this.setMatch(null);
      this.box.querySelectorAll("mark").forEach((mark) => mark.replaceWith(...mark.childNodes));
      this.renderState();
    }
    const direction = backwards ? "earlier" : "later";
    setTextOrHide(this.notice, last ? `There is no ${direction} match.` : "The log has no match.");
  }

  showMatchInBars(text) {
    this.setMatch({ text, start: this.end.size, end: this.end.size, isInBars: true });
    this.showEnd();
  }

  /** Return a document, or null if it cannot be had or is no longer wanted. */
  async fetch(path, query) {
    const { jumpCount } = this;
    const answer = await fetchDocument(path, { ...this.source, ...query });
    if (jumpCount !== this.jumpCount || !this.node.isConnected) {
      return null;
    }
    if (answer.data === null) {
      setTextOrHide(this.notice, `This part of the log cannot be read. ${answer.problem}`);
    }
    return answer.data;
  }
}

/** Add an element to a window. It is inline, so a line may go on in the next window. */
function buildWindow({ start, end, parts }) {
  return { start, end, node: makeBox("span", "", buildParts(parts)) };
}

function buildParts(parts) {
  return parts.map((part, index) => makeOutput(index === 1 ? "mark" : "span", "", part));
}

/** Return the text before the first match, the match and the rest, or else only the whole text. */
function splitAtMatch(text, wanted) {
  // Match as log_windows.py does: upper and lower case are alike, and so are all runs of blanks.
  const pattern = wanted.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&").replace(/[ \t]+/g, " +");
  const match = wanted === "" ? null : new RegExp(pattern, "i").exec(text);
  if (match === null) {
    return [text];
  }
  return [text.slice(0, match.index), match[0], text.slice(match.index + match[0].length)];
}
