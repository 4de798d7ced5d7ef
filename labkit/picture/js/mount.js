function mount(element) {
  const add = (frames) => {
    const story = (typeof frames === "string" ? JSON.parse(frames) : frames)[0]?.story ?? [];
    element.textContent = story.map((piece) => piece.text ?? piece).join("");
  };
  return { add, status() {}, destroy: () => element.replaceChildren() };
}
globalThis.labkitPicture = { mount };
