// The playground's notebook widget. Frames and clicks travel through the kernel as widget messages.
const HEARTBEAT_MS = 5000;
const CLICK_TIMEOUT_MS = 4000;
const PING_MS = 1000;

// Open a lesson's link. VS Code resolves a relative link against the notebook's directory. JupyterLab does so only
// outside widgets, so forward the click to a hidden copy of the link that widget.py puts in the next output.
function openLessonInJupyterLab(event, element) {
  const lesson = event.composedPath().find((each) => each.matches?.("a[href]"))?.getAttribute("href");
  const hiddenLinks = element.closest(".jp-OutputArea")?.querySelectorAll("a.labkit-lesson") ?? [];
  const hiddenLink = [...hiddenLinks].find((each) => each.title === lesson);
  if (!hiddenLink) return;
  event.preventDefault();
  hiddenLink.click();
}

function render({ model, el }) {
  const viewId = Math.random().toString(36).slice(2);
  const pendingClicks = new Map();
  let clickCount = 0;
  let heartbeatAt = 0;
  let hasHistory = false;

  const act = (verb, argument) =>
    new Promise((resolve) => {
      const click = `${viewId}-${++clickCount}`;
      pendingClicks.set(click, resolve);
      model.send({ kind: "act", click, verb, argument });
      setTimeout(() => {
        pendingClicks.delete(click);
        resolve("The kernel is busy with another cell, or has ended.");
      }, CLICK_TIMEOUT_MS);
    });
  const lessonHref = (lesson) => (model.get("lessons").includes(lesson) ? lesson : null);
  const picture = labkitPicture.mount(el.appendChild(document.createElement("div")), { act, lessonHref });

  let watchdog = null;
  function resetWatchdog() {
    clearTimeout(watchdog);
    const notResponding = "The kernel is not responding. Run this cell again to play on.";
    if (!model.get("ended")) watchdog = setTimeout(() => picture.status("lost", notResponding), 2 * HEARTBEAT_MS);
  }

  function showSavedState() {
    picture.add(model.get("still"));
    if (model.get("ended")) picture.status("ended", model.get("ended"));
    resetWatchdog();
  }

  // Ping until the first message arrives. If the pings continue, the kernel knows that its replies do not reach this
  // view, and replaces the widget.
  const pingTimer = setInterval(() => model.get("ended") || model.send({ kind: "ping", view: viewId }), PING_MS);

  function receive(message) {
    clearInterval(pingTimer);
    if (message.kind === "pong") return;
    if (message.kind === "answer") return pendingClicks.get(message.click)?.(message.refusal);
    // The history (all earlier frames) comes in a message addressed to this view. Ignore newer frames until then,
    // because the animation accepts frames only in time order.
    hasHistory ||= message.view === viewId;
    if (model.get("ended")) return;
    resetWatchdog();
    // Send the heartbeat from here and not from a timer, because browsers throttle timers in background tabs.
    if (performance.now() - heartbeatAt > HEARTBEAT_MS) sendHeartbeat();
    if (!hasHistory) return;
    picture.add(message.frames);
    picture.status("live");
  }

  // "watch" requests the history, and "here" only reports that the view is still open. "watch" is repeated until the
  // history arrives, because a message sent just after a reload may be lost.
  function sendHeartbeat() {
    heartbeatAt = performance.now();
    model.send({ kind: hasHistory ? "here" : "watch", view: viewId });
  }

  el.addEventListener("click", (event) => openLessonInJupyterLab(event, el));
  // Keep JupyterLab from treating the animation's keys as notebook shortcuts.
  el.dataset.lmSuppressShortcuts = "true";
  model.on("msg:custom", receive);
  model.on("change:ended", showSavedState);
  showSavedState();
  if (!model.get("ended")) sendHeartbeat();
  return () => {
    clearTimeout(watchdog);
    clearInterval(pingTimer);
    model.off("msg:custom", receive);
    model.off("change:ended", showSavedState);
    picture.destroy();
  };
}

export default { render };
