// Adaptation to the host page: its theme, its size, and printing.

const DARK = matchMedia("(prefers-color-scheme: dark)");
const CALM = matchMedia("(prefers-reduced-motion: reduce)");
const PAPER_PX = 680;

/** JupyterLab, VS Code and the site have their own theme setting, which overrides the system's. */
function isDark() {
  const { jpThemeLight, vscodeThemeKind, theme } = document.body?.dataset ?? {};
  if (jpThemeLight) return jpThemeLight === "false";
  if (vscodeThemeKind) return !vscodeThemeKind.endsWith("light");
  return theme === "dark" || (theme !== "light" && DARK.matches);
}

/** Chooses the layout and font size for a width, and for a height if the diagram must fit one. */
function fitting(width, height, readers) {
  const wide = readers ? 80 : 64;
  if (width >= 13.2 * wide)
    return {
      layout: "wide",
      em: height ? within(13, Math.min(width / wide, height / 52), 48) : Math.min(width / wide, 15),
    };
  if (width >= (readers ? 700 : 560)) return { layout: "medium", em: within(11.5, width / (readers ? 63 : 52), 13.5) };
  return { layout: "narrow", em: within(12, width / 29, 15) };
}

// Weak references, because a notebook removes an output without notification.
const pictures = new Set();

function everyPicture(call) {
  for (const held of pictures) {
    const picture = held.deref();
    if (picture) call(picture);
    else pictures.delete(held);
  }
}

function watchPage(picture) {
  if (!watchPage.begun) {
    watchPage.begun = true;
    const redraw = () => everyPicture((one) => one.redraw(true));
    new MutationObserver(redraw).observe(document.body, {
      attributeFilter: ["data-jp-theme-light", "data-vscode-theme-kind", "data-theme"],
    });
    for (const query of [DARK, CALM]) query.addEventListener("change", redraw);
    addEventListener("resize", redraw);
    // Scripts do not run after the print layout, so route the links beforehand, at a width that fits the paper.
    addEventListener("beforeprint", () => everyPicture((one) => one.onPaper(true)));
    addEventListener("afterprint", () => everyPicture((one) => one.onPaper(false)));
  }
  pictures.add(new WeakRef(picture));
}
