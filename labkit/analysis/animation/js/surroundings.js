// What a picture takes from the page around it: its theme, its size, and whether it is printed.

const DARK = matchMedia("(prefers-color-scheme: dark)");
const CALM = matchMedia("(prefers-reduced-motion: reduce)");
const PAPER_PX = 680;

/** JupyterLab, VS Code and the site have a switch of their own, which wins over the system's. */
function isDark() {
  const { jpThemeLight, vscodeThemeKind, theme } = document.body?.dataset ?? {};
  if (jpThemeLight) return jpThemeLight === "false";
  if (vscodeThemeKind) return !vscodeThemeKind.endsWith("light");
  return theme === "dark" || (theme !== "light" && DARK.matches);
}

/** The layout and the size of the type for a width, and for a height if the picture must fit into one. */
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

// Held weakly: a notebook drops an output without telling anybody.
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
    // No script runs once the page is laid out for paper, so the wires are measured before, at a width that fits there.
    addEventListener("beforeprint", () => everyPicture((one) => one.onPaper(true)));
    addEventListener("afterprint", () => everyPicture((one) => one.onPaper(false)));
  }
  pictures.add(new WeakRef(picture));
}
