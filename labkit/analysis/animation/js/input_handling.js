// Click handling, focus and screen reader announcements for a layout that changes while it is in use.

// How long a button ignores clicks after moving into another button's place: the time a user needs to abort a click.
const CLICK_GUARD_MS = 500;
const LONGEST_PRESS_MS = 3000;
const ACTION_BUTTONS = "button[data-verb]";

const overlap = (a, b) =>
  Math.min(a.right, b.right) - Math.max(a.left, b.left) > 8 &&
  Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 8;

class InputHandler {
  /** Handles the buttons inside the element `body`. `picture` is the Picture (player.js) that performs the actions. */
  constructor(body, picture) {
    Object.assign(this, { body, picture });
    this.boxes = [];
    this.formerBoxes = [];
    this.pressedUntil = 0;
    this.blockedReason = "";
    body.addEventListener("pointerdown", (event) => {
      const button = event.target.closest("button");
      if (!button || event.button) return;
      this.suspendRedraw(LONGEST_PRESS_MS);
      this.pressedTooSoon = this.hasJustMoved(button);
    });
    // Keep redrawing suspended a little longer: on a touch screen the click fires after the finger is lifted.
    for (const name of ["pointerup", "pointercancel", "pointerleave"])
      body.addEventListener(name, () => this.isPressed && this.suspendRedraw(100));
    body.addEventListener("click", (event) => this.click(event));
  }

  /** Whether a button is held down. Nothing is redrawn meanwhile, so that the button stays under the pointer. */
  get isPressed() {
    return performance.now() < this.pressedUntil;
  }

  suspendRedraw(ms) {
    this.pressedUntil = performance.now() + ms;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.picture.redraw(), ms + 5);
  }

  hasJustMoved(button) {
    return performance.now() < (button.clickableAt ?? 0);
  }

  click(event) {
    const button = event.target.closest(ACTION_BUTTONS);
    const byPointer = event.detail > 0;
    this.suspendRedraw(0);
    if (!button || button.getAttribute("aria-pressed") === "true" || button.closest("[data-off]")) return;
    if (this.blockedReason) this.picture.note(this.blockedReason);
    else if (byPointer && this.pressedTooSoon)
      this.picture.note("The buttons have just changed. Look again, then click.");
    else this.picture.press(button.dataset.verb, button.dataset.argument);
  }

  /** Records where the buttons are after a layout change. A button in another's old place briefly ignores clicks. */
  measure() {
    const now = performance.now();
    const boxes = [...this.body.querySelectorAll(ACTION_BUTTONS)].map((button) => ({
      button,
      ...boxOf(button, this.body),
    }));
    this.formerBoxes = [
      ...this.formerBoxes.filter((box) => box.until > now),
      ...this.boxes.map((box) => ({ ...box, until: now + CLICK_GUARD_MS })),
    ];
    this.boxes = boxes;
    for (const box of boxes) {
      const others = this.formerBoxes.filter((old) => old.button !== box.button && overlap(old, box));
      if (!others.length) continue;
      box.button.clickableAt = Math.max(...others.map((old) => old.until));
      setTimeout(() => this.picture.redraw(), box.button.clickableAt - now + 5);
    }
  }

  // Marks the buttons that cannot be used now. A non-empty `blockedReason` blocks all of them, and is shown on a click.
  // This sets aria-disabled, because a button with the `disabled` attribute would lose the keyboard focus.
  draw(blockedReason) {
    this.blockedReason = blockedReason;
    for (const { button } of this.boxes) {
      set(button, {
        "aria-disabled": Boolean(blockedReason || this.hasJustMoved(button) || button.closest("[data-off]")) || null,
      });
    }
  }

  // Runs `change` and restores the keyboard focus. If the focused element is gone, its enclosing group gets the focus.
  // Never focus another button, because the next key press would trigger an action that the user did not choose.
  preserveFocus(change) {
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

const ANNOUNCE_DELAY_MS = 900;

/** The aria-live region, whose text a screen reader speaks. */
class Announcer {
  constructor() {
    this.story = make("p");
    this.news = make("p");
    this.node = make("div.voice", { "aria-live": "polite" }, this.story, this.news);
  }

  /** Announces the headline once it has stopped changing. A change in its numbers alone is not announced. */
  announceHeadline(words) {
    const withoutNumbers = words.replace(/(?<![\w.,])\d[\d.,]*/g, "");
    this.words = words;
    if (withoutNumbers === this.withoutNumbers) return;
    this.withoutNumbers = withoutNumbers;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => setText(this.story, this.words), ANNOUNCE_DELAY_MS);
  }

  announce(words) {
    this.news.replaceChildren(words);
  }
}
