// Keeps a lab's running cell, its finding or a failed cell in view. lab_scrolling.py runs this as a cell's output.
const POLL_MS = 300;
// Cells get their real height only when they come into view, so a finished cell is watched a little longer.
const SETTLING_POLLS = 5;
const MARGIN_PX = 24;
const MODIFIER_KEYS = ["Alt", "Control", "Meta", "Shift"];

const isRunningOrQueued = (cell) => cell.querySelector(".jp-InputPrompt")?.textContent.includes("*");
const getCellIndex = (cell) => Number(cell.dataset.windowedListIndex);
// The windowing mode "full" hides an off-screen code cell in one of two ways, and detaches its prompt and editor.
const isRendered = (cell) => cell.style.display !== "none" && cell.style.opacity !== "0";
// Polling uses a timer, because each animation frame costs CPU that the running load test needs.
const waitForPoll = () => new Promise((resolve) => setTimeout(resolve, POLL_MS));
const waitForFrame = () => new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));

// Tell Run All from a student who runs single cells. JupyterLab never queues an empty cell.
function isQueuedToEnd(notebook, cell) {
  const hasCode = (each) => each.querySelector(".cm-content")?.textContent.trim();
  const last = [...notebook.querySelectorAll(".jp-CodeCell")].findLast(hasCode);
  return last && last !== cell && isRunningOrQueued(last);
}

// Switching windows, saving, working in another panel and replying to the lab's prompt do not end the following.
function takesOverScrolling(event, notebook) {
  const isSaving = event.key === "s" && (event.ctrlKey || event.metaKey);
  const isReply = event.type !== "wheel" && event.target.closest(".jp-Stdin");
  if (isSaving || isReply || MODIFIER_KEYS.includes(event.key)) return false;
  return notebook.contains(event.target) || event.target.closest(".jp-TableOfContents, .jp-DocumentSearch-overlay");
}

class CellFollower {
  constructor(notebook) {
    this.notebook = notebook;
    this.scroller = notebook.querySelector(".jp-WindowedPanel-outer") ?? notebook;
    this.listeners = new AbortController();
    // A `scroll` event does not tell who has scrolled. `pointerdown` covers the scrollbar and touch screens.
    const options = { capture: true, passive: true, signal: this.listeners.signal };
    for (const type of ["wheel", "keydown", "pointerdown"]) {
      window.addEventListener(type, (event) => this.onInput(event), options);
    }
  }

  onInput(event) {
    if (!this.notebook.isConnected || takesOverScrolling(event, this.notebook)) this.stop();
  }

  stop() {
    this.listeners.abort();
  }

  isFollowing(cell) {
    return this.cell === cell && cell.isConnected && !this.listeners.signal.aborted;
  }

  // Keep a cell in view until it has finished, or the next one starts. The cells after the finding are not followed.
  async follow(cell, isFinding) {
    if (this.isOnFinding) return;
    this.cell = cell;
    this.isOnFinding = isFinding;
    await waitForPoll(); // skips the cells that finish at once
    let settledPolls = 0;
    while (settledPolls < SETTLING_POLLS && this.isFollowing(cell)) {
      const isBehindOtherTab = document.hidden || !this.scroller.clientHeight;
      const hasMoved = !isBehindOtherTab && this.scrollTowardsCell();
      settledPolls = hasMoved || isBehindOtherTab || isRunningOrQueued(cell) ? 0 : settledPolls + 1;
      await (hasMoved ? waitForFrame() : waitForPoll());
    }
  }

  // Return whether the notebook has moved.
  scrollTowardsCell() {
    if (this.cell.matches(".lm-mod-hidden")) return false; // below a collapsed heading
    const before = this.scroller.scrollTop;
    const distance = isRendered(this.cell) ? this.measureDistance() : this.measurePageTowardsCell();
    if (Math.abs(distance) > 2) this.scroller.scrollTop += distance;
    return this.scroller.scrollTop !== before;
  }

  measurePageTowardsCell() {
    const rendered = [...this.notebook.querySelectorAll(".jp-Cell")].find(isRendered);
    return rendered ? Math.sign(getCellIndex(this.cell) - getCellIndex(rendered)) * this.scroller.clientHeight : 0;
  }

  // Return the pixels to scroll down to show the cell's end, or as much as leaves the top of its main output in view.
  measureDistance() {
    const view = this.scroller.getBoundingClientRect();
    const end = this.cell.getBoundingClientRect().bottom;
    const isEndInView = end >= view.top + view.height / 4 && end <= view.bottom;
    const toEnd = isEndInView ? 0 : end + MARGIN_PX - view.bottom;
    const main = this.findMainOutput()?.getBoundingClientRect();
    return main?.height ? Math.min(toEnd, main.top - MARGIN_PX - view.top) : toEnd;
  }

  // Return the finding or the live chart. An input prompt and an error are at the cell's end, and come first.
  findMainOutput() {
    if (this.isOnFinding) return this.cell.querySelector(".jp-OutputArea");
    if (!isRunningOrQueued(this.cell) || this.cell.querySelector(".jp-Stdin")) return null;
    return [...this.cell.querySelectorAll(".widget-html")].at(-1);
  }
}

async function announceCell(event) {
  if (typeof element === "undefined") return; // another front end
  await null; // JupyterLab attaches `element` to its cell just after it has evaluated the script
  const cell = element.closest?.(".jp-Cell");
  const notebook = cell?.closest(".jp-Notebook");
  if (!notebook) return;
  if (event === "start" || event === "error") {
    notebook.labkitFollower?.stop();
    notebook.labkitFollower = event === "error" || isQueuedToEnd(notebook, cell) ? new CellFollower(notebook) : null;
  }
  const follower = notebook.labkitFollower;
  await follower?.follow(cell, event === "finding");
  if (event === "error") follower.stop();
}
