// The time slider. It charts the write rate above its baseline, and the rows that a promotion would lose below it.

const COLUMNS = 400;
const SHORTEST_LIVE_S = 30;
const LINE = 60; // y of the baseline, in a viewBox 100 high

class Strip {
  /** `player` has seek(moment), toggle(), and goLive() or slower(). */
  constructor(film, live, player) {
    Object.assign(this, { film, live, player });
    this.areas = [make("svg:path.rate"), make("svg:path.risk")];
    this.peaks = [make("span.peak.rate"), make("span.peak.risk")];
    this.marks = make("div.marks");
    this.cursor = make("div.cursor");
    const chart = make("svg:svg.chart", { viewBox: `0 0 ${COLUMNS} 100`, preserveAspectRatio: "none" }, ...this.areas);
    const slider = { role: "slider", tabindex: 0, "aria-label": "Time", "aria-valuemin": 0, "aria-valuemax": 100 };
    const keys = {
      "aria-description": "Arrow keys move in time, Page Up and Page Down from event to event. Space plays and pauses.",
    };
    this.track = make("div.track", { ...slider, ...keys }, chart, ...this.peaks, this.marks, this.cursor);
    this.clock = make("b.clock");
    this.legends = [make("span.legend.rate"), make("span.legend.risk")];
    this.play = make("button.play", { type: "button" }, newSign(), make("span"));
    this.other = live
      ? make("button.live", { type: "button" }, newSign("dot"), make("span"))
      : make("button.slow", { type: "button" }, "Slow motion");
    const head = make(
      "div.head",
      {},
      this.clock,
      ...(live ? [] : [make("b.invitation", {}, "Drag to move in time.")]),
      make("span.legends", {}, ...this.legends),
      make("span.buttons", {}, this.play, this.other),
    );
    this.node = make("div.strip", {}, head, this.track);
    this.play.addEventListener("click", () => player.toggle());
    this.other.addEventListener("click", () => (live ? player.goLive() : player.slower()));
    this.listen();
  }

  listen() {
    const { track } = this;
    const follow = (event) => {
      const { left, width } = track.getBoundingClientRect();
      const share = within(0, (event.clientX - left) / width, 1);
      this.player.seek(share === 1 ? Infinity : this.begin + share * this.span);
    };
    track.addEventListener("pointerdown", (event) => {
      if (event.button) return;
      track.setPointerCapture(event.pointerId);
      this.held = true;
      follow(event);
    });
    track.addEventListener("pointermove", (event) => this.held && follow(event));
    track.addEventListener("lostpointercapture", () => (this.held = false));
    track.addEventListener("keydown", (event) => this.key(event));
  }

  key(event) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const { film, moment } = this;
    const step = (this.live ? 0.5 : this.span / 100) * (event.shiftKey ? 10 : 1);
    const times = [...film.marks.values()].map((mark) => this.shownFrom(mark));
    const goals = {
      ArrowLeft: moment - step,
      ArrowDown: moment - step,
      ArrowRight: moment + step,
      ArrowUp: moment + step,
      PageDown: Math.max(...times.filter((time) => time < moment)),
      PageUp: Math.min(...times.filter((time) => time > moment)),
      Home: -Infinity,
      End: Infinity,
    };
    if (event.key === " ") this.player.toggle();
    else if (event.key in goals) this.player.seek(goals[event.key]);
    else return;
    event.preventDefault();
    event.stopPropagation();
  }

  /** Returns the time of the first frame that shows the marked event. */
  shownFrom(mark) {
    const at = this.film.indexAt(mark.time_s);
    return Math.max(
      mark.time_s,
      this.film.frames[at].time_s < mark.time_s ? (this.film.frames[at + 1]?.time_s ?? 0) : 0,
    );
  }

  draw(frame, { moment, following, playing, slow, connected }) {
    const { first, last } = this.film;
    this.moment = moment;
    // Do not rescale the chart during a drag, or it would slide away under the pointer.
    const stale = this.drawnTo === undefined || last.time_s - this.drawnTo >= (connected ? this.span / COLUMNS : 1e-9);
    if (stale && !this.held) this.drawChart();
    const share = within(0, (moment - this.begin) / this.span, 1);
    this.cursor.style.left = `${(100 * share).toFixed(2)}%`;
    const near = [...this.film.marks.values()].findLast(
      (mark) => mark.time_s <= moment && moment - mark.time_s < this.span / 40,
    );
    const time = this.live
      ? `${(last.time_s - moment).toFixed(1)} s ${connected ? "ago" : "before the end"}`
      : `${moment.toFixed(2)} s`;
    write(this.clock, following ? "Drag to go back in time." : time);
    set(this.track, { title: near?.words });
    write(this.legends[0], `${frame.noun}s a second`);
    write(this.legends[1], `${frame.noun}s that would be lost if the best replica took over`);
    show(this.play, connected || !following);
    sign(this.play.firstChild, playing || following ? "pause" : "play");
    write(this.play.lastChild, playing || following ? "Pause" : "Play");
    if (this.live) write(this.other.lastChild, !connected ? "End" : following ? "Live" : "Back to live");
    set(this.other, { "aria-pressed": this.live ? following : slow, "data-ended": (this.live && !connected) || null });
    // A screen reader announces every new value, so update it only when the user seeks.
    const told = following ? "live" : playing ? "playing" : moment;
    if (told === this.told) return;
    this.told = told;
    const text = following
      ? "now"
      : playing
        ? "playing"
        : `${time}. ${near ? `${near.words}. ` : ""}${spoken(frame.story)}`;
    const percent = following ? 100 : (100 * (moment - first.time_s)) / (last.time_s - first.time_s || 1);
    set(this.track, { "aria-valuenow": percent.toFixed(1), "aria-valuetext": text });
  }

  drawChart() {
    const { frames, first, last, marks } = this.film;
    this.drawnTo = last.time_s;
    this.begin = first.time_s;
    this.span = Math.max(last.time_s - first.time_s, this.live ? SHORTEST_LIVE_S : 0.001);
    const rates = this.columns(frames, (frame) => frame.writers?.per_s ?? 0);
    const risks = this.columns(frames, (frame) => frame.at_risk);
    const [rate, risk] = [Math.max(...rates), Math.max(...risks)];
    // A square-root scale keeps twenty rows visible next to two thousand.
    set(this.areas[0], { d: area(rates, (value) => (-value / (rate || 1)) * 34) });
    set(this.areas[1], { d: area(risks, (value) => Math.sqrt(value / Math.max(risk, 80)) * 36) });
    write(this.peaks[0], rate ? `up to ${figure(rate)}` : "");
    write(this.peaks[1], risk ? `up to ${figure(risk)}` : "");
    const create = ([, mark]) =>
      make("span.mark", { title: mark.words, "data-sign": mark.sign }, newSign(mark.sign || "dot"));
    each(
      this.marks,
      [...marks],
      ([key]) => key,
      create,
      (node, [, mark]) => {
        node.style.left = `${within(0.6, (100 * (mark.time_s - this.begin)) / this.span, 99.4).toFixed(2)}%`;
      },
    );
  }

  /** Returns the maximum of each chart column. A frame's value lasts until the next frame, as in the diagram. */
  columns(frames, value) {
    const column = (frame) => Math.min(COLUMNS - 1, Math.floor(((frame.time_s - this.begin) / this.span) * COLUMNS));
    const highest = new Array(column(frames.at(-1)) + 1).fill(0);
    frames.forEach((frame, at) => {
      const from = column(frame);
      const to = Math.max(from + 1, column(frames[at + 1] ?? frame));
      for (let x = from; x < to; x++) highest[x] = Math.max(highest[x], value(frame));
    });
    return highest;
  }
}

function area(values, height) {
  const steps = values.map((value, x) =>
    x && value === values[x - 1] ? "" : `H${x}V${(LINE + height(value)).toFixed(1)}`,
  );
  return `M0 ${LINE}${steps.join("")}H${values.length}V${LINE}z`;
}
