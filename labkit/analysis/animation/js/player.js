// The top-level component. It draws the frame of the current moment, and controls playback and seeking.
// A *moment* is a time in seconds, on the clock of the frames' `time_s`.

const TICK_MS = 50;
const NOTE_MS = 4000;
const RECENT_S = 0.5;
const STATUS_TEXTS = {
  lost: "The connection to the playground is lost. Trying again …",
  ended: "The playground has ended.",
};

let styleSheet;

class Picture {
  constructor(element, { act, lessonHref = (link) => link, fill = false, live = true, label = "Playground" }) {
    Object.assign(this, { act, fill, live });
    this.buffer = new FrameBuffer(live);
    // The moment that is shown, or null to always show the newest frame (the live edge).
    this.moment = null;
    this.speed = 1;
    this.state = { kind: "live", words: "" };
    this.resizeObserver = new ResizeObserver(() => this.redraw(true));
    this.story = make("p.story", { role: "heading", "aria-level": fill ? 1 : 3 });
    this.hint = make("p.hint");
    this.notice = make("p.notice");
    this.scene = new Scene(this.resizeObserver);
    this.switches = make("div.switches");
    this.slider = new TimeSlider(this.buffer, live, this);
    this.quests = new Quests(lessonHref, () => this.redraw());
    this.announcer = new Announcer();
    const header = make("div.header", {}, this.story, make("div.second", {}, this.hint, this.notice));
    this.parts = [this.scene.node, this.switches, this.slider.node, this.quests.node];
    this.body = make(
      "div.picture",
      { role: "region", "aria-label": label, lang: "en", tabindex: -1 },
      header,
      ...this.parts,
      this.announcer.node,
    );
    this.input = new InputHandler(this.body, this);
    // Without this attribute, JupyterLab would use the arrow keys and Enter as its own shortcuts.
    this.host = Object.assign(make("labkit-picture", { "data-lm-suppress-shortcuts": true }), { picture: this });
    const root = this.host.attachShadow({ mode: "open" });
    if (!styleSheet) (styleSheet = new CSSStyleSheet()).replaceSync(STYLE);
    root.adoptedStyleSheets = [styleSheet];
    root.append(this.body);
    element.replaceChildren(this.host);
    for (const node of [this.host, header]) this.resizeObserver.observe(node);
    this.visibilityObserver = new IntersectionObserver((entries) => {
      this.isVisible = entries.at(-1).isIntersecting;
      this.redraw();
    });
    this.visibilityObserver.observe(this.host);
    watchPage(this);
    this.redraw(true);
  }

  add(frames) {
    const before = this.buffer.last;
    this.buffer.add(frames);
    if (this.buffer.last === before) return;
    this.arrivedAt = performance.now();
    for (const quest of this.quests.takeCompleted(this.buffer.last.quests)) {
      if (before) this.announcer.announce(`Quest done: ${quest.words}. ${quest.explanation}`);
    }
    this.redraw();
  }

  status(kind, words = "") {
    if (kind === this.state.kind && words === this.state.words) return;
    this.state = { kind, words };
    this.redraw();
  }

  destroy() {
    this.destroyed = true;
    for (const watcher of [this.resizeObserver, this.visibilityObserver]) watcher.disconnect();
    this.host.remove();
  }

  seek(moment) {
    const { first, last } = this.buffer;
    this.playedAt = null;
    this.moment = this.live && moment >= last.time_s ? null : clamp(first.time_s, moment, last.time_s);
    this.redraw();
  }

  /** Pauses or resumes. During playback `playedAt` is the time of the last step; otherwise it is unset. */
  togglePlay() {
    const { first, last } = this.buffer;
    if (this.moment === null) this.moment = last.time_s;
    else if (this.playedAt) this.playedAt = null;
    else {
      if (!this.live && this.moment >= last.time_s) this.moment = first.time_s;
      this.playedAt = performance.now();
    }
    this.redraw();
  }

  goLive() {
    this.seek(Infinity);
  }

  toggleSlowMotion() {
    this.speed = this.speed === 1 ? 0.2 : 1;
    this.redraw();
  }

  async press(verb, argument) {
    this.message = null;
    try {
      const refusal = await this.act?.(verb, argument);
      if (refusal && typeof refusal === "string") this.note(refusal);
    } catch (error) {
      this.note(`The playground rejected the action: ${error?.message ?? error}`);
    }
  }

  /** Shows and announces a message for a few seconds, such as why an action was refused. */
  note(words) {
    const message = (this.message = { words });
    this.announcer.announce(words);
    setTimeout(() => {
      if (this.message === message) this.message = null;
      this.redraw();
    }, NOTE_MS);
    this.redraw();
  }

  setPrinting(printing) {
    this.printing = printing;
    this.body.style.width = printing ? `${PRINT_WIDTH_PX}px` : "";
    this.resized = true;
    this.draw();
  }

  /** Schedules a draw before the browser's next paint. A hidden tab does not paint, and so costs no drawing. */
  redraw(resized = false) {
    this.resized ||= resized;
    this.pendingDraw ??= requestAnimationFrame(() => {
      this.pendingDraw = null;
      if (!this.destroyed && !this.input.isPressed) this.draw();
    });
  }

  advance() {
    const { first, last } = this.buffer;
    if (this.moment === null) return;
    if (this.playedAt) {
      const now = performance.now();
      this.moment += (this.speed * Math.min(now - this.playedAt, 1000)) / 1000;
      this.playedAt = now;
      if (this.moment >= last.time_s) this.seek(Infinity);
    }
    if (this.moment !== null) this.moment = Math.max(this.moment, first.time_s);
  }

  draw() {
    const { buffer, scene, input } = this;
    if (buffer.last) this.advance();
    const atLiveEdge = this.moment === null;
    const moment = this.moment ?? buffer.last?.time_s;
    const frame = buffer.at(moment);
    const connected = this.live && this.state.kind === "live";
    const readers = frame?.servers.length ? Boolean(frame.readers) : this.live;
    const resized = this.resized || readers !== this.readers;
    [this.resized, this.readers] = [false, readers];
    if (resized) this.fit();
    set(this.body, {
      "data-status": this.state.kind,
      "data-past": (this.live && !atLiveEdge) || null,
      "data-replay": !this.live || null,
    });
    this.drawHeader(frame, atLiveEdge);
    show(scene.node, frame);
    show(this.slider.node, this.live ? frame?.servers.length || !atLiveEdge : buffer.frames.length > 1);
    if (!frame) return;
    const layoutKey = input.preserveFocus(() => {
      drawSwitches(this.switches, frame.switches);
      this.quests.draw(buffer.last.quests);
      return scene.draw(frame, !REDUCED_MOTION.matches && (atLiveEdge || this.playedAt));
    });
    if (!this.slider.node.hidden)
      this.slider.draw(frame, { moment, atLiveEdge, playing: Boolean(this.playedAt), slow: this.speed < 1, connected });
    if (resized || layoutKey !== this.layoutKey || frame.switches !== this.drawnSwitches) {
      [this.layoutKey, this.drawnSwitches] = [layoutKey, frame.switches];
      scene.keepHeight(this.fill ? null : `${this.layout} ${this.em}`);
      scene.measure(this.em, this.layout === "narrow");
      input.measure();
    }
    input.draw(this.blockedReason(frame, atLiveEdge));
    scene.wires.draw(listWires(frame, buffer.framesUpTo(moment, RECENT_S)));
    this.tick();
  }

  fit() {
    const width = this.printing ? PRINT_WIDTH_PX : this.host.clientWidth;
    if (width) Object.assign(this, chooseLayout(width, this.fill && !this.printing ? innerHeight : 0, this.readers));
    set(this.body, { "data-layout": this.layout, "data-dark": isDark() || null, "data-fill": this.fill || null });
    this.body.style.fontSize = `${this.em ?? 14}px`;
  }

  /** Returns why the user cannot act now, or "" if they can. */
  blockedReason(frame, atLiveEdge) {
    if (this.state.kind !== "live") return STATUS_TEXTS[this.state.kind];
    if (!atLiveEdge) return "This is the past. Go back to live to act.";
    return frame.doing && !frame.doing.refused ? `One thing at a time. ${frame.doing.words}` : "";
  }

  drawHeader(frame, atLiveEdge) {
    const { kind, words } = this.state;
    const problem = kind === "live" ? "" : words || STATUS_TEXTS[kind];
    const story = frame?.story ?? [problem || words || "Waiting for the playground …"];
    const doing = frame?.doing;
    const [tone, notice] =
      problem && frame && atLiveEdge
        ? [kind, problem]
        : this.message
          ? ["refused", this.message.words]
          : doing
            ? [doing.refused ? "refused" : "doing", doing.words]
            : this.live && !atLiveEdge && kind === "live"
              ? ["past", "You are viewing the past. The servers keep running."]
              : [null, ""];
    setRichText(this.story, story);
    this.story.style.setProperty("--letters", plainText(story).length);
    setRichText(this.hint, frame?.hint ?? []);
    show(this.hint, !notice);
    show(this.notice, notice);
    set(this.notice, { "data-kind": tone });
    setText(this.notice, notice);
    const secondLine = problem || (doing?.refused ? doing.words : plainText(frame?.hint ?? []));
    if (atLiveEdge || this.playedAt)
      this.announcer.announceHeadline(frame ? `${plainText(story)} ${secondLine}` : plainText(story));
  }

  /** Animates the dots between frames and advances playback. No timer runs for a static or hidden diagram. */
  tick() {
    const { wires } = this.scene;
    const frameAgeS = (performance.now() - this.arrivedAt) / 1000;
    const flowing =
      this.moment === null &&
      this.state.kind === "live" &&
      frameAgeS < 1 &&
      this.isVisible &&
      wires.moving.length &&
      !REDUCED_MOTION.matches;
    // Position the dots by the browser's clock: frames arrive at uneven intervals, and would make them jerk.
    if (flowing) wires.move(performance.now() / 1000);
    else if (this.moment !== null || REDUCED_MOTION.matches) wires.move(REDUCED_MOTION.matches ? 0 : this.moment);
    clearTimeout(this.timer);
    if (this.destroyed || !this.host.isConnected) return;
    if (this.playedAt) this.timer = setTimeout(() => this.redraw(), TICK_MS - 10);
    else if (flowing && !document.hidden) this.timer = setTimeout(() => this.tick(), TICK_MS);
  }
}
