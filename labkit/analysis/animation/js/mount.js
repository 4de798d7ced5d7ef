// Entry points: `labkitPicture.mount()` for a live page, and the automatic start of replays embedded in the page.

function mount(element, options = {}) {
  const picture = new Picture(element, options);
  return {
    add: (frames) => picture.add(frames),
    status: (kind, words) => picture.status(kind, words),
    destroy: () => picture.destroy(),
  };
}

function startReplay(element) {
  const clips = [...element.querySelectorAll("script[type='application/json']")];
  // Starting a replay removes its clips. If there are none, an earlier copy of this script has started it.
  if (!clips.length) return;
  const container = make("div");
  element.replaceChildren(container);
  let picture;
  const open = (chosen) => {
    const { label, note, startS } = chosen.dataset;
    picture?.destroy();
    picture = new Picture(container, { live: false, label: `Replay: ${label}` });
    picture.add(chosen.textContent);
    picture.seek(Number(startS));
    if (note) picture.body.append(make("p.source", {}, note));
    const buttons = clips.map((clip) =>
      make("button", { type: "button", "aria-pressed": clip === chosen }, clip.dataset.label),
    );
    buttons.forEach((button, i) =>
      button.addEventListener("click", () => open(clips[i])[i].focus({ preventScroll: true })),
    );
    if (clips.length > 1)
      picture.body.prepend(make("div.reels", { role: "group", "aria-label": "Replays" }, ...buttons));
    picture.draw();
    return buttons;
  };
  open(clips[0]);
}

globalThis.labkitPicture = { mount };
// Search this script's own root as well as the document, because VS Code keeps each output in a shadow root.
for (const root of new Set([document, document.currentScript?.getRootNode() ?? document])) {
  root.querySelectorAll("[data-labkit-replay]").forEach(startReplay);
}
