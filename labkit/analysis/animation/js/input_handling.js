// Click handling, focus and screen reader announcements for a layout that changes while it is in use.

const SETTLING_MS = 500; // a user cannot abort a click faster than this
const LONGEST_PRESS_MS = 3000;
const VERBS = "button[data-verb]";

const overlap = (a, b) =>
  Math.min(a.right, b.right) - Math.max(a.left, b.left) > 8 &&
  Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 8;

class Hands {
  /** `picture` has press(verb, argument), note(words) and redraw(). */
  constructor(body, picture) {
    Object.assign(this, { body, picture });
    this.places = [];
    this.left = [];
    this.pressedUntil = 0;
    this.hindrance = "";
    body.addEventListener("pointerdown", (event) => {
      const button = event.target.closest("button");
      if (!button || event.button) return;
      this.hold(LONGEST_PRESS_MS);
      this.pressedUnsettled = this.unsettled(button);
    });
    // On a touch screen the click fires shortly after the finger is lifted.
    for (const name of ["pointerup", "pointercancel", "pointerleave"])
      body.addEventListener(name, () => this.pressing && this.hold(100));
    body.addEventListener("click", (event) => this.click(event));
  }

  /** Whether a button is held down. Redrawing is suspended meanwhile. */
  get pressing() {
    return performance.now() < this.pressedUntil;
  }

  hold(ms) {
    this.pressedUntil = performance.now() + ms;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.picture.redraw(), ms + 5);
  }

  unsettled(button) {
    return performance.now() < (button.settledAt ?? 0);
  }

  click(event) {
    const button = event.target.closest(VERBS);
    const byPointer = event.detail > 0;
    this.hold(0);
    if (!button || button.getAttribute("aria-pressed") === "true" || button.closest("[data-off]")) return;
    if (this.hindrance) this.picture.note(this.hindrance);
    else if (byPointer && this.pressedUnsettled)
      this.picture.note("The buttons have just changed. Look again, then click.");
    else this.picture.press(button.dataset.verb, button.dataset.argument);
  }

  /** Call after a layout change. A button that has moved into another button's place briefly ignores clicks. */
  measure() {
    const now = performance.now();
    const places = [...this.body.querySelectorAll(VERBS)].map((button) => ({ button, ...boxOf(button, this.body) }));
    this.left = [
      ...this.left.filter((place) => place.until > now),
      ...this.places.map((place) => ({ ...place, until: now + SETTLING_MS })),
    ];
    this.places = places;
    for (const place of places) {
      const others = this.left.filter((old) => old.button !== place.button && overlap(old, place));
      if (!others.length) continue;
      place.button.settledAt = Math.max(...others.map((old) => old.until));
      setTimeout(() => this.picture.redraw(), place.button.settledAt - now + 5);
    }
  }

  /** `hindrance` is the reason why actions are unavailable. Buttons are never `disabled`, which would drop focus. */
  draw(hindrance) {
    this.hindrance = hindrance;
    for (const { button } of this.places) {
      set(button, {
        "aria-disabled": Boolean(hindrance || this.unsettled(button) || button.closest("[data-off]")) || null,
      });
    }
  }

  /** Runs `change` and keeps the focus. If the focused element is removed, its group gets it, never another button. */
  keepingFocus(change) {
    const root = this.body.getRootNode();
    const focused = root.activeElement;
    const group = focused?.closest("[tabindex='-1']");
    const result = change();
    if (focused && root.activeElement !== focused) {
      [focused, group, this.body].find((node) => node?.isConnected)?.focus({ preventScroll: true });
    }
    return result;
  }
}

const STEADY_MS = 900;

/** The aria-live region. It announces the headline once that is stable, but not when only its numbers change. */
class Voice {
  constructor() {
    this.story = make("p");
    this.news = make("p");
    this.node = make("div.voice", { "aria-live": "polite" }, this.story, this.news);
  }

  tell(words) {
    const gist = words.replace(/(?<![\w.,])\d[\d.,]*/g, "");
    this.words = words;
    if (gist === this.gist) return;
    this.gist = gist;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => write(this.story, this.words), STEADY_MS);
  }

  announce(words) {
    this.news.replaceChildren(words);
  }
}
