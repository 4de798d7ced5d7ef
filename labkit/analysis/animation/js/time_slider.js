// The time slider. It charts the write rate above its baseline, and the rows that a promotion would lose below it.

const COLUMNS = 400;
const MIN_LIVE_SPAN_S = 30;
// The chart's viewBox is COLUMNS wide and 100 high.
const BASELINE_Y = 60;

class TimeSlider {
  /** `buffer` holds the frames, `live` is false for a replay, and `player` is the Picture that the slider controls. */
  constructor(buffer, live, player) {
    Object.assign(this, { buffer, live, player });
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
    this.play = make("button.play", { type: "button" }, newIcon(), make("span"));
    this.modeButton = live
      ? make("button.live", { type: "button" }, newIcon("dot"), make("span"))
      : make("button.slow", { type: "button" }, "Slow motion");
    const head = make(
      "div.head",
      {},
      this.clock,
      ...(live ? [] : [make("b.invitation", {}, "Drag to move in time.")]),
      make("span.legends", {}, ...this.legends),
      make("span.buttons", {}, this.play, this.modeButton),
    );
    this.node = make("div.strip", {}, head, this.track);
    this.play.addEventListener("click", () => player.togglePlay());
    this.modeButton.addEventListener("click", () => (live ? player.goLive() : player.toggleSlowMotion()));
    this.listen();
  }

  listen() {
    const { track } = this;
    const seekToPointer = (event) => {
      const { left, width } = track.getBoundingClientRect();
      const fraction = clamp(0, (event.clientX - left) / width, 1);
      this.player.seek(fraction === 1 ? Infinity : this.startS + fraction * this.spanS);
    };
    track.addEventListener("pointerdown", (event) => {
      if (event.button) return;
      track.setPointerCapture(event.pointerId);
      this.dragging = true;
      seekToPointer(event);
    });
    track.addEventListener("pointermove", (event) => this.dragging && seekToPointer(event));
    track.addEventListener("lostpointercapture", () => (this.dragging = false));
    track.addEventListener("keydown", (event) => this.onKey(event));
  }

  onKey(event) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const { buffer, moment } = this;
    const step = (this.live ? 0.5 : this.spanS / 100) * (event.shiftKey ? 10 : 1);
    const times = [...buffer.marks.values()].map((mark) => this.firstShownAt(mark));
    const targets = {
      ArrowLeft: moment - step,
      ArrowDown: moment - step,
      ArrowRight: moment + step,
      ArrowUp: moment + step,
      PageDown: Math.max(...times.filter((time) => time < moment)),
      PageUp: Math.min(...times.filter((time) => time > moment)),
      Home: -Infinity,
      End: Infinity,
    };
    if (event.key === " ") this.player.togglePlay();
    else if (event.key in targets) this.player.seek(targets[event.key]);
    else return;
    event.preventDefault();
    event.stopPropagation();
  }

  /** Returns the time of the first frame that shows the marked event. */
  firstShownAt(mark) {
    const i = this.buffer.indexAt(mark.time_s);
    return Math.max(
      mark.time_s,
      this.buffer.frames[i].time_s < mark.time_s ? (this.buffer.frames[i + 1]?.time_s ?? 0) : 0,
    );
  }

  draw(frame, { moment, atLiveEdge, playing, slow, connected }) {
    const { first, last } = this.buffer;
    this.moment = moment;
    // Do not rescale the chart during a drag, or it would slide away under the pointer.
    const stale =
      this.chartEndS === undefined || last.time_s - this.chartEndS >= (connected ? this.spanS / COLUMNS : 1e-9);
    if (stale && !this.dragging) this.drawChart();
    const fraction = clamp(0, (moment - this.startS) / this.spanS, 1);
    this.cursor.style.left = `${(100 * fraction).toFixed(2)}%`;
    const nearMark = [...this.buffer.marks.values()].findLast(
      (mark) => mark.time_s <= moment && moment - mark.time_s < this.spanS / 40,
    );
    const time = this.live
      ? `${(last.time_s - moment).toFixed(1)} s ${connected ? "ago" : "before the end"}`
      : `${moment.toFixed(2)} s`;
    setText(this.clock, atLiveEdge ? "Drag to go back in time." : time);
    set(this.track, { title: nearMark?.words });
    setText(this.legends[0], `${frame.noun}s a second`);
    setText(this.legends[1], `${frame.noun}s that would be lost if the best replica took over`);
    show(this.play, connected || !atLiveEdge);
    setIcon(this.play.firstChild, playing || atLiveEdge ? "pause" : "play");
    setText(this.play.lastChild, playing || atLiveEdge ? "Pause" : "Play");
    if (this.live) setText(this.modeButton.lastChild, !connected ? "End" : atLiveEdge ? "Live" : "Back to live");
    set(this.modeButton, {
      "aria-pressed": this.live ? atLiveEdge : slow,
      "data-ended": (this.live && !connected) || null,
    });
    // A screen reader announces every new slider value, so do not update the value while time runs by itself.
    const announced = atLiveEdge ? "live" : playing ? "playing" : moment;
    if (announced === this.announced) return;
    this.announced = announced;
    const text = atLiveEdge
      ? "now"
      : playing
        ? "playing"
        : `${time}. ${nearMark ? `${nearMark.words}. ` : ""}${plainText(frame.story)}`;
    const percent = atLiveEdge ? 100 : (100 * (moment - first.time_s)) / (last.time_s - first.time_s || 1);
    set(this.track, { "aria-valuenow": percent.toFixed(1), "aria-valuetext": text });
  }

  drawChart() {
    const { frames, first, last, marks } = this.buffer;
    this.chartEndS = last.time_s;
    this.startS = first.time_s;
    this.spanS = Math.max(last.time_s - first.time_s, this.live ? MIN_LIVE_SPAN_S : 0.001);
    const rates = this.columnMaxima(frames, (frame) => frame.writers?.per_s ?? 0);
    const risks = this.columnMaxima(frames, (frame) => frame.at_risk);
    const [rate, risk] = [Math.max(...rates), Math.max(...risks)];
    // A square-root scale keeps twenty rows visible next to two thousand.
    set(this.areas[0], { d: areaPath(rates, (value) => (-value / (rate || 1)) * 34) });
    set(this.areas[1], { d: areaPath(risks, (value) => Math.sqrt(value / Math.max(risk, 80)) * 36) });
    setText(this.peaks[0], rate ? `up to ${formatCount(rate)}` : "");
    setText(this.peaks[1], risk ? `up to ${formatCount(risk)}` : "");
    const create = ([, mark]) =>
      make("span.mark", { title: mark.words, "data-sign": mark.sign }, newIcon(mark.sign || "dot"));
    syncChildren(
      this.marks,
      [...marks],
      ([key]) => key,
      create,
      (node, [, mark]) => {
        node.style.left = `${clamp(0.6, (100 * (mark.time_s - this.startS)) / this.spanS, 99.4).toFixed(2)}%`;
      },
    );
  }

  /** Returns the highest `value(frame)` in each column of the chart. A frame's value lasts until the next frame. */
  columnMaxima(frames, value) {
    const column = (frame) => Math.min(COLUMNS - 1, Math.floor(((frame.time_s - this.startS) / this.spanS) * COLUMNS));
    const highest = new Array(column(frames.at(-1)) + 1).fill(0);
    frames.forEach((frame, i) => {
      const from = column(frame);
      const to = Math.max(from + 1, column(frames[i + 1] ?? frame));
      for (let x = from; x < to; x++) highest[x] = Math.max(highest[x], value(frame));
    });
    return highest;
  }
}

function areaPath(values, height) {
  const steps = values.map((value, x) =>
    x && value === values[x - 1] ? "" : `H${x}V${(BASELINE_Y + height(value)).toFixed(1)}`,
  );
  return `M0 ${BASELINE_Y}${steps.join("")}H${values.length}V${BASELINE_Y}z`;
}
