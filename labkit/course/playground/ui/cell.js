// The playground in a notebook's cell: frames and clicks travel as messages of the widget, through the kernel.
const HERE_MS = 5000;
const ANSWER_MS = 4000;
const PING_MS = 1000;

// VS Code opens a relative address beside the notebook. JupyterLab does so only for links of plain outputs, so the
// click goes to the hidden twin in the output after this one.
function openInLab(event, element) {
  const lesson = event.composedPath().find((each) => each.matches?.("a[href]"))?.getAttribute("href");
  const twins = element.closest(".jp-OutputArea")?.querySelectorAll("a.labkit-lesson") ?? [];
  const twin = [...twins].find((each) => each.title === lesson);
  if (!twin) return;
  event.preventDefault();
  twin.click();
}

function render({ model, el }) {
  const view = Math.random().toString(36).slice(2);
  const waiting = new Map();
  let clicks = 0;
  let saidHere = 0;
  let begun = false;

  const act = (verb, argument) =>
    new Promise((resolve) => {
      const click = `${view}-${++clicks}`;
      waiting.set(click, resolve);
      model.send({ kind: "act", click, verb, argument });
      setTimeout(() => {
        waiting.delete(click);
        resolve("The kernel is busy with another cell, or has ended.");
      }, ANSWER_MS);
    });
  const lessonHref = (lesson) => (model.get("lessons").includes(lesson) ? lesson : null);
  const picture = labkitPicture.mount(el.appendChild(document.createElement("div")), { act, lessonHref });

  let silence = null;
  function watchSilence() {
    clearTimeout(silence);
    const gone = "The kernel does not answer. Run this cell again to play on.";
    if (!model.get("ended")) silence = setTimeout(() => picture.status("lost", gone), 2 * HERE_MS);
  }

  function showEnd() {
    picture.add(model.get("still"));
    if (model.get("ended")) picture.status("ended", model.get("ended"));
    watchSilence();
  }

  // Until any message arrives. The kernel replaces a widget whose view does not hear its answers.
  const pinging = setInterval(() => model.get("ended") || model.send({ kind: "ping", view }), PING_MS);

  function receive(message) {
    clearInterval(pinging);
    if (message.kind === "pong") return;
    if (message.kind === "answer") return waiting.get(message.click)?.(message.refusal);
    // The picture takes frames in the order of time only, so what came before has to be here first.
    begun ||= message.view === view;
    if (model.get("ended")) return;
    watchSilence();
    // Not by a timer: browsers slow those down in tabs that are not shown.
    if (performance.now() - saidHere > HERE_MS) sayHere();
    if (!begun) return;
    picture.add(message.frames);
    picture.status("live");
  }

  // The past is asked for until it has come: a message that is sent just after a reload may get lost.
  function sayHere() {
    saidHere = performance.now();
    model.send({ kind: begun ? "here" : "watch", view });
  }

  el.addEventListener("click", (event) => openInLab(event, el));
  // Or JupyterLab takes the keys that are meant for the picture as commands for the cell.
  el.dataset.lmSuppressShortcuts = "true";
  model.on("msg:custom", receive);
  model.on("change:ended", showEnd);
  showEnd();
  if (!model.get("ended")) sayHere();
  return () => {
    clearTimeout(silence);
    clearInterval(pinging);
    model.off("msg:custom", receive);
    model.off("change:ended", showEnd);
    picture.destroy();
  };
}

export default { render };
