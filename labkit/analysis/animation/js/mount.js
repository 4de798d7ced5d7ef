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
  const reels = [...element.querySelectorAll("script[type='application/json']")];
  if (!reels.length) return; // an earlier copy of this script has started it
  const place = make("div");
  element.replaceChildren(place);
  let picture;
  const open = (chosen) => {
    const { label, note, startS } = chosen.dataset;
    picture?.destroy();
    picture = new Picture(place, { live: false, label: `Replay: ${label}` });
    picture.add(chosen.textContent);
    picture.seek(Number(startS));
    if (note) picture.body.append(make("p.source", {}, note));
    const buttons = reels.map((reel) =>
      make("button", { type: "button", "aria-pressed": reel === chosen }, reel.dataset.label),
    );
    buttons.forEach((button, at) =>
      button.addEventListener("click", () => open(reels[at])[at].focus({ preventScroll: true })),
    );
    if (reels.length > 1)
      picture.body.prepend(make("div.reels", { role: "group", "aria-label": "Replays" }, ...buttons));
    picture.draw();
    return buttons;
  };
  open(reels[0]);
}

globalThis.labkitPicture = { mount };
// VS Code keeps each output in a shadow root of its own.
for (const root of new Set([document, document.currentScript?.getRootNode() ?? document])) {
  root.querySelectorAll("[data-labkit-replay]").forEach(startReplay);
}
