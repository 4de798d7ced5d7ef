// Adaptation to the host page: its theme, its size, and printing.

const PREFERS_DARK = matchMedia("(prefers-color-scheme: dark)");
const REDUCED_MOTION = matchMedia("(prefers-reduced-motion: reduce)");
const PRINT_WIDTH_PX = 680;

/** Returns whether the page is dark. The theme of JupyterLab, VS Code or labkit's site overrides the system's. */
function isDark() {
  const { jpThemeLight, vscodeThemeKind, theme } = document.body?.dataset ?? {};
  if (jpThemeLight) return jpThemeLight === "false";
  if (vscodeThemeKind) return !vscodeThemeKind.endsWith("light");
  return theme === "dark" || (theme !== "light" && PREFERS_DARK.matches);
}

// Chooses the layout and the font size (`em`) for a width in pixels. `height` is the height limit, or 0 for none.
// `readers` says whether the readers' panel is shown, which needs extra width.
function chooseLayout(width, height, readers) {
  const wide = readers ? 80 : 64;
  if (width >= 13.2 * wide)
    return {
      layout: "wide",
      em: height ? clamp(13, Math.min(width / wide, height / 52), 48) : Math.min(width / wide, 15),
    };
  if (width >= (readers ? 700 : 560)) return { layout: "medium", em: clamp(11.5, width / (readers ? 63 : 52), 13.5) };
  return { layout: "narrow", em: clamp(12, width / 29, 15) };
}

// All diagrams on the page. The references are weak, because a notebook removes an output without notification.
const pictures = new Set();

function forEachPicture(call) {
  for (const ref of pictures) {
    const picture = ref.deref();
    if (picture) call(picture);
    else pictures.delete(ref);
  }
}

/** Redraws `picture` whenever the page's theme or size changes, or the page is printed. */
function watchPage(picture) {
  if (!watchPage.started) {
    watchPage.started = true;
    const redraw = () => forEachPicture((each) => each.redraw(true));
    new MutationObserver(redraw).observe(document.body, {
      attributeFilter: ["data-jp-theme-light", "data-vscode-theme-kind", "data-theme"],
    });
    for (const query of [PREFERS_DARK, REDUCED_MOTION]) query.addEventListener("change", redraw);
    addEventListener("resize", redraw);
    // No script runs after the browser has laid out the page for printing, so redraw at the paper's width beforehand.
    addEventListener("beforeprint", () => forEachPicture((each) => each.setPrinting(true)));
    addEventListener("afterprint", () => forEachPicture((each) => each.setPrinting(false)));
  }
  pictures.add(new WeakRef(picture));
}
