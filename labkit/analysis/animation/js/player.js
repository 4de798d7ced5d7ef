// The top-level component. It draws the frame of the current moment, and controls playback and seeking.

const TICK_MS = 50;
const NOTE_MS = 4000;
const RECENT_S = 0.5;
const STATUS = { lost: "The connection to the playground is lost. Trying again …", ended: "The playground has ended." };

let sheet;

class Picture {
  constructor(element, { act, lessonHref = (link) => link, fill = false, live = true, label = "Playground" }) {
    Object.assign(this, { act, fill, live });
    this.film = new Film(live);
    this.moment = null; // null: the newest frame
    this.speed = 1;
    this.state = { kind: "live", words: "" };
    this.sizes = new ResizeObserver(() => this.redraw(true));
    this.story = make("p.story", { role: "heading", "aria-level": fill ? 1 : 3 });
    this.hint = make("p.hint");
    this.notice = make("p.notice");
    this.scene = new Scene(this.sizes);
    this.switches = make("div.switches");
    this.strip = new Strip(this.film, live, this);
    this.quests = new Quests(lessonHref, () => this.redraw());
    this.voice = new Voice();
    const header = make("div.header", {}, this.story, make("div.second", {}, this.hint, this.notice));
    this.parts = [this.scene.node, this.switches, this.strip.node, this.quests.node];
    this.body = make(
      "div.picture",
      { role: "region", "aria-label": label, lang: "en", tabindex: -1 },
      header,
      ...this.parts,
      this.voice.node,
    );
    this.hands = new Hands(this.body, this);
    // JupyterLab would take the arrow keys and Enter for its own commands.
    this.host = Object.assign(make("labkit-picture", { "data-lm-suppress-shortcuts": true }), { picture: this });
    const root = this.host.attachShadow({ mode: "open" });
    if (!sheet) (sheet = new CSSStyleSheet()).replaceSync(STYLE);
    root.adoptedStyleSheets = [sheet];
    root.append(this.body);
    element.replaceChildren(this.host);
    for (const node of [this.host, header]) this.sizes.observe(node);
    this.sight = new IntersectionObserver((entries) => {
      this.seen = entries.at(-1).isIntersecting;
      this.redraw();
    });
    this.sight.observe(this.host);
    watchPage(this);
    this.redraw(true);
  }

  add(frames) {
    const before = this.film.last;
    this.film.add(frames);
    if (this.film.last === before) return;
    this.arrivedAt = performance.now();
    for (const quest of this.quests.notice(this.film.last.quests)) {
      if (before) this.voice.announce(`Quest done: ${quest.words}. ${quest.explanation}`);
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
    for (const watcher of [this.sizes, this.sight]) watcher.disconnect();
    this.host.remove();
  }

  seek(moment) {
    const { first, last } = this.film;
    this.playedAt = null;
    this.moment = this.live && moment >= last.time_s ? null : within(first.time_s, moment, last.time_s);
    this.redraw();
  }

  toggle() {
    const { first, last } = this.film;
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

  slower() {
    this.speed = this.speed === 1 ? 0.2 : 1;
    this.redraw();
  }

  async press(verb, argument) {
    this.noted = null;
    try {
      const refusal = await this.act?.(verb, argument);
      if (refusal && typeof refusal === "string") this.note(refusal);
    } catch (error) {
      this.note(`The playground rejected the action: ${error?.message ?? error}`);
    }
  }

  note(words) {
    const noted = (this.noted = { words });
    this.voice.announce(words);
    setTimeout(() => {
      if (this.noted === noted) this.noted = null;
      this.redraw();
    }, NOTE_MS);
    this.redraw();
  }

  onPaper(printed) {
    this.paper = printed;
    this.body.style.width = printed ? `${PAPER_PX}px` : "";
    this.resized = true;
    this.draw();
  }

  /** Schedules a draw before the next paint. A hidden tab does not paint, so it draws nothing. */
  redraw(resized = false) {
    this.resized ||= resized;
    this.asked ??= requestAnimationFrame(() => {
      this.asked = null;
      if (!this.destroyed && !this.hands.pressing) this.draw();
    });
  }

  advance() {
    const { first, last } = this.film;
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
    const { film, scene, hands } = this;
    if (film.last) this.advance();
    const following = this.moment === null;
    const moment = this.moment ?? film.last?.time_s;
    const frame = film.at(moment);
    const connected = this.live && this.state.kind === "live";
    const readers = frame?.servers.length ? Boolean(frame.readers) : this.live;
    const resized = this.resized || readers !== this.readers;
    [this.resized, this.readers] = [false, readers];
    if (resized) this.fit();
    set(this.body, {
      "data-status": this.state.kind,
      "data-past": (this.live && !following) || null,
      "data-replay": !this.live || null,
    });
    this.drawHeader(frame, following);
    show(scene.node, frame);
    show(this.strip.node, this.live ? frame?.servers.length || !following : film.frames.length > 1);
    if (!frame) return;
    const places = hands.keepingFocus(() => {
      drawSwitches(this.switches, frame.switches);
      this.quests.draw(film.last.quests);
      return scene.draw(frame, !CALM.matches && (following || this.playedAt));
    });
    if (!this.strip.node.hidden)
      this.strip.draw(frame, { moment, following, playing: Boolean(this.playedAt), slow: this.speed < 1, connected });
    if (resized || places !== this.places || frame.switches !== this.switched) {
      [this.places, this.switched] = [places, frame.switches];
      scene.keepHeight(this.fill ? null : `${this.layout} ${this.em}`);
      scene.measure(this.em, this.layout === "narrow");
      hands.measure();
    }
    hands.draw(this.hindrance(frame, following));
    scene.wires.draw(wiresOf(frame, film.before(moment, RECENT_S)));
    this.tick();
  }

  fit() {
    const width = this.paper ? PAPER_PX : this.host.clientWidth;
    if (width) Object.assign(this, fitting(width, this.fill && !this.paper ? innerHeight : 0, this.readers));
    set(this.body, { "data-layout": this.layout, "data-dark": isDark() || null, "data-fill": this.fill || null });
    this.body.style.fontSize = `${this.em ?? 14}px`;
  }

  hindrance(frame, following) {
    if (this.state.kind !== "live") return STATUS[this.state.kind];
    if (!following) return "This is the past. Go back to live to act.";
    return frame.doing && !frame.doing.refused ? `One thing at a time. ${frame.doing.words}` : "";
  }

  drawHeader(frame, following) {
    const { kind, words } = this.state;
    const trouble = kind === "live" ? "" : words || STATUS[kind];
    const story = frame?.story ?? [trouble || words || "Waiting for the playground …"];
    const doing = frame?.doing;
    const [tone, notice] =
      trouble && frame && following
        ? [kind, trouble]
        : this.noted
          ? ["refused", this.noted.words]
          : doing
            ? [doing.refused ? "refused" : "doing", doing.words]
            : this.live && !following && kind === "live"
              ? ["past", "You are viewing the past. The servers keep running."]
              : [null, ""];
    say(this.story, story);
    this.story.style.setProperty("--letters", spoken(story).length);
    say(this.hint, frame?.hint ?? []);
    show(this.hint, !notice);
    show(this.notice, notice);
    set(this.notice, { "data-kind": tone });
    write(this.notice, notice);
    const second = trouble || (doing?.refused ? doing.words : spoken(frame?.hint ?? []));
    if (following || this.playedAt) this.voice.tell(frame ? `${spoken(story)} ${second}` : spoken(story));
  }

  /** Animates the dots between frames and advances playback. No timer runs for a static or hidden diagram. */
  tick() {
    const { wires } = this.scene;
    const ahead = (performance.now() - this.arrivedAt) / 1000;
    const flowing =
      this.moment === null &&
      this.state.kind === "live" &&
      ahead < 1 &&
      this.seen &&
      wires.moving.length &&
      !CALM.matches;
    // Frames arrive at uneven intervals, so the dots follow the clock to move smoothly.
    if (flowing) wires.move(performance.now() / 1000);
    else if (this.moment !== null || CALM.matches) wires.move(CALM.matches ? 0 : this.moment);
    clearTimeout(this.timer);
    if (this.destroyed || !this.host.isConnected) return;
    if (this.playedAt) this.timer = setTimeout(() => this.redraw(), TICK_MS - 10);
    else if (flowing && !document.hidden) this.timer = setTimeout(() => this.tick(), TICK_MS);
  }
}
