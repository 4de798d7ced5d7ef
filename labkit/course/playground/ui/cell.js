// The playground's notebook widget. Frames and clicks travel through the kernel as widget messages.
const HEARTBEAT_MS = 5000;
const CLICK_TIMEOUT_MS = 4000;
const PING_MS = 1000;

// VS Code resolves a relative link against the notebook's directory. JupyterLab does so only in plain outputs, so
// forward the click to the matching hidden link in the next output.
function openInLab(event, element) {
  const lesson = event.composedPath().find((each) => each.matches?.("a[href]"))?.getAttribute("href");
  const hiddenLinks = element.closest(".jp-OutputArea")?.querySelectorAll("a.labkit-lesson") ?? [];
  const hiddenLink = [...hiddenLinks].find((each) => each.title === lesson);
  if (!hiddenLink) return;
  event.preventDefault();
  hiddenLink.click();
}

function render({ model, el }) {
  const view = Math.random().toString(36).slice(2);
  const pendingClicks = new Map();
  let clicks = 0;
  let heartbeatAt = 0;
  let hasHistory = false;

  const act = (verb, argument) =>
    new Promise((resolve) => {
      const click = `${view}-${++clicks}`;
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
    const gone = "The kernel is not responding. Run this cell again to play on.";
    if (!model.get("ended")) watchdog = setTimeout(() => picture.status("lost", gone), 2 * HEARTBEAT_MS);
  }

  function showEnd() {
    picture.add(model.get("still"));
    if (model.get("ended")) picture.status("ended", model.get("ended"));
    resetWatchdog();
  }

  // Ping until the first message arrives. The kernel replaces a widget whose view does not receive its replies.
  const pinging = setInterval(() => model.get("ended") || model.send({ kind: "ping", view }), PING_MS);

  function receive(message) {
    clearInterval(pinging);
    if (message.kind === "pong") return;
    if (message.kind === "answer") return pendingClicks.get(message.click)?.(message.refusal);
    // The animation accepts frames only in time order, so ignore live frames until the history has arrived.
    hasHistory ||= message.view === view;
    if (model.get("ended")) return;
    resetWatchdog();
    // Send the heartbeat from here and not from a timer, because browsers throttle timers in background tabs.
    if (performance.now() - heartbeatAt > HEARTBEAT_MS) sendHeartbeat();
    if (!hasHistory) return;
    picture.add(message.frames);
    picture.status("live");
  }

  // Keep requesting the history until it arrives: a message sent just after a reload may be lost.
  function sendHeartbeat() {
    heartbeatAt = performance.now();
    model.send({ kind: hasHistory ? "here" : "watch", view });
  }

  el.addEventListener("click", (event) => openInLab(event, el));
  // Otherwise JupyterLab treats the animation's keys as notebook shortcuts.
  el.dataset.lmSuppressShortcuts = "true";
  model.on("msg:custom", receive);
  model.on("change:ended", showEnd);
  showEnd();
  if (!model.get("ended")) sendHeartbeat();
  return () => {
    clearTimeout(watchdog);
    clearInterval(pinging);
    model.off("msg:custom", receive);
    model.off("change:ended", showEnd);
    picture.destroy();
  };
}

export default { render };
