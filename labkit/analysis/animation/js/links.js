// The links ("wires") between writers, servers and readers, and the dots that show their traffic.

const WRITERS = Symbol("writers");
const READERS = Symbol("readers");
const MOST_DOTS = 60;

/** Returns a frame's wires as {kind, from, to, flow, rows, sign}. `recent` are the frames that lead up to it. */
function wiresOf(frame, recent) {
  const named = new Map(frame.servers.map((server) => [server.name, server]));
  const leading = leaders(frame.servers);
  const gone = (server) => server.state === "dead" || server.state === "starting";
  const writing = frame.writers?.per_s > 0;
  const wires = [];
  for (const server of (frame.writers?.to ?? []).map((name) => named.get(name))) {
    if (!leading.includes(server)) continue;
    const flow = gone(server) ? "cut" : writing && server.state === "up" ? "quick" : "still";
    wires.push({ kind: "write", from: WRITERS, to: server.name, flow });
  }
  frame.servers.forEach((server, at) => {
    const source = named.get(server.follows);
    if (!source || server.role === "primary" || (gone(source) && !leading.includes(source))) return;
    const wire = { kind: "wal", from: source.name, to: server.name };
    const ends = [source, server];
    const rows = server.lacks ?? 0;
    // Show lag only if all recent frames have it; otherwise the wire would flicker.
    const late = recent.every((earlier) => earlier.servers[at]?.lacks > 0);
    const fed = writing && (!frame.writers.to.length || frame.writers.to.includes(source.name));
    if (server.wire === "cut" || ends.some((end) => gone(end) || end.cut_off))
      wires.push({ ...wire, flow: "cut", rows, sign: "cut" });
    else if (ends.some((end) => end.state === "frozen")) wires.push({ ...wire, flow: "still", rows, sign: "freeze" });
    else wires.push({ ...wire, flow: late ? "slow" : fed ? "quick" : "still" });
  });
  for (const server of (frame.readers?.ask ?? []).map((name) => named.get(name))) {
    if (!server) continue;
    const stale =
      frame.readers.stale_share > 0 &&
      recent.every((earlier) => earlier.servers.find((one) => one.name === server.name)?.lacks > 0);
    wires.push({
      kind: "read",
      from: server.name,
      to: READERS,
      flow: gone(server) ? "cut" : server.state !== "up" ? "still" : stale ? "slow" : "quick",
    });
  }
  return wires;
}

function bend(a, b, c, d) {
  return Array.from({ length: 25 }, (_, step) => {
    const [t, u] = [step / 24, 1 - step / 24];
    return [0, 1].map(
      (axis) => u * u * u * a[axis] + 3 * u * u * t * b[axis] + 3 * u * t * t * c[axis] + t * t * t * d[axis],
    );
  });
}

const across = (a, d) => bend(a, [(a[0] + d[0]) / 2, a[1]], [(a[0] + d[0]) / 2, d[1]], d);
const corner = (a, b, d) =>
  bend(
    a,
    a.map((value, axis) => 0.35 * value + 0.65 * b[axis]),
    d.map((value, axis) => 0.35 * value + 0.65 * b[axis]),
    d,
  );
const down = (a, d) => bend(a, [a[0], (a[1] + d[1]) / 2], [d[0], (a[1] + d[1]) / 2], d);

/** Returns the points of a wire from one box to another, avoiding the `others`. */
function route(from, to, others, em, upright) {
  const between = (left, right, top, bottom) =>
    others.filter((box) => box.left < right && box.right > left && box.top < bottom && box.bottom > top);
  if (!upright && to.left >= from.right) {
    const y = within(from.top + 1.5 * em, from.y + (to.y - from.y) * 0.25, from.bottom - 1.5 * em);
    const crossed = between(from.right + 1, to.left - 1, -Infinity, Infinity);
    const level = to.y > from.y ? Math.min(from.y, to.top - 2 * em) : Math.max(from.y, to.bottom + 2 * em);
    if (!crossed.length && to.width < from.width / 2 && level > from.top + em && level < from.bottom - em) {
      return corner([from.right, level], [to.x, level], [to.x, to.y > from.y ? to.top : to.bottom]);
    }
    if (!crossed.length) return across([from.right, Math.abs(to.y - from.y) < em ? to.y : y], [to.left, to.y]);
    // Through the gap between two cards, or past the only one.
    const gaps = crossed.flatMap((box) => [box.top - 0.6 * em, box.bottom + 0.6 * em]);
    const gap = gaps.sort((a, b) => Math.abs(a - to.y) - Math.abs(b - to.y))[0];
    const past = crossed.some((box) => box.top - 0.5 * em < to.y && to.y < box.bottom + 0.5 * em) ? gap : to.y;
    return [
      ...across([from.right, from.y], [crossed[0].left, past]),
      ...across([crossed[0].right, past], [to.left, to.y]),
    ];
  }
  if (upright && to.left > from.left + 4 * em && to.left < from.x - 2 * em && to.right >= from.right - 1) {
    // One trunk, with a branch for each of many replicas.
    const trunk = from.left + 0.9 * em;
    const points = [
      [trunk, from.bottom],
      ...corner([trunk, to.y - em], [trunk, to.y], [trunk + em, to.y]),
      [to.left, to.y],
    ];
    return Object.assign(points, { own: to.left - trunk });
  }
  if (to.top >= from.bottom) {
    const start = [within(from.left + em, from.x + (to.x - from.x) * 0.4, from.right - em), from.bottom];
    const end = [
      from.width < to.width ? within(to.left + em, to.x + (from.x - to.x) * 0.4, to.right - em) : to.x,
      to.top,
    ];
    if (!between(Math.min(start[0], end[0]) - 1, Math.max(start[0], end[0]) + 1, from.bottom + 1, to.top - 1).length)
      return down(start, end);
  }
  const side = Math.min(from.left, to.left) - 0.65 * em;
  const turn = Math.sign(to.y - from.y) * em;
  return [
    ...corner([from.left, from.y], [side, from.y], [side, from.y + turn]),
    ...corner([side, to.y - turn], [side, to.y], [to.left, to.y]),
  ];
}

/** A polyline whose points can be looked up by distance from its start. */
class Course {
  constructor(points) {
    this.points = points;
    this.marks = [0];
    for (let at = 1; at < points.length; at++) {
      this.marks.push(
        this.marks[at - 1] + Math.hypot(points[at][0] - points[at - 1][0], points[at][1] - points[at - 1][1]),
      );
    }
    this.length = this.marks.at(-1);
    this.own = points.own ?? this.length; // length of the final part that no other wire shares
    this.path = `M${points.map(pair).join("L")}`;
  }

  /** Returns the point at distance `far` along the line, offset sideways by `aside`. */
  at(far, aside = 0) {
    const next = Math.max(
      1,
      this.marks.findIndex((mark) => mark >= Math.min(far, this.length)),
    );
    const [a, b] = [this.points[next - 1], this.points[next]];
    const step = this.marks[next] - this.marks[next - 1] || 1;
    const [dx, dy, on] = [(b[0] - a[0]) / step, (b[1] - a[1]) / step, far - this.marks[next - 1]];
    return [a[0] + dx * on - dy * aside, a[1] + dy * on + dx * aside];
  }
}

const pair = ([x, y]) => `${x.toFixed(1)} ${y.toFixed(1)}`;

/** Returns a path with one dot per row, queued up before `end` in as few lanes as possible. */
function queue(course, end, rows, em) {
  const pitch = 0.62 * em;
  const ranks = Math.max(1, Math.floor((end - (course.length - course.own) + 0.3 * em) / pitch));
  const lanes = within(1, Math.ceil(Math.min(rows, MOST_DOTS) / ranks), 5);
  const dot = (_, at) => course.at(end - Math.floor(at / lanes) * pitch, ((at % lanes) - (lanes - 1) / 2) * pitch);
  return Array.from({ length: Math.min(rows, MOST_DOTS, ranks * lanes) }, dot)
    .map((point) => `M${pair(point)}h.01`)
    .join("");
}

class Wires {
  constructor() {
    this.node = make("svg:svg.wires", { "aria-hidden": true });
    this.boxes = new Map();
    this.moving = [];
  }

  place(boxes, em, upright) {
    Object.assign(this, { boxes, em, upright });
  }

  draw(wires) {
    const placed = wires.filter((wire) => this.boxes.has(wire.from) && this.boxes.has(wire.to));
    const create = () =>
      make(
        "svg:g",
        {},
        make("svg:path.line"),
        make("svg:path.dots"),
        make("svg:path.rows"),
        make("svg:circle"),
        newSign(),
      );
    this.moving = [];
    each(
      this.node,
      placed,
      (wire) => `${String(wire.from)} ${String(wire.to)}`,
      create,
      (group, wire) => this.drawWire(group, wire),
    );
  }

  drawWire(group, wire) {
    const [line, dots, rows, patch, icon] = group.children;
    const { em, boxes } = this;
    if (wire.flow === "quick" || wire.flow === "slow") this.moving.push([dots, wire.flow]);
    const state = `${wire.flow} ${wire.rows} ${wire.sign}`;
    if (group.boxes === boxes && group.state === state) return;
    if (group.boxes !== boxes) {
      const others = [...boxes].filter(([name]) => typeof name === "string" && name !== wire.from && name !== wire.to);
      group.course = new Course(
        route(
          boxes.get(wire.from),
          boxes.get(wire.to),
          others.map(([, box]) => box),
          em,
          this.upright,
        ),
      );
    }
    Object.assign(group, { boxes, state });
    const { course } = group;
    const broken = course.length - Math.min(0.2 * course.own, 2 * em);
    const [x, y] = course.at(broken);
    set(group, { class: `${wire.kind} ${wire.flow}`, "data-to": wire.kind === "wal" ? wire.to : null });
    set(line, { d: course.path });
    set(dots, { d: course.path });
    set(rows, { d: wire.rows ? queue(course, broken - 1.1 * em, wire.rows, em) : null });
    set(patch, { cx: x, cy: y, r: wire.sign ? 0.8 * em : 0 });
    set(sign(icon, wire.sign), {
      x: x - 0.65 * em,
      y: y - 0.65 * em,
      width: 1.3 * em,
      height: 1.3 * em,
      "data-sign": wire.sign,
    });
  }

  /** Moves the dots to their positions at `moment`. */
  move(moment) {
    for (const [dots, flow] of this.moving) {
      // Every dash period in picture.css divides 12 em, so the wrap-around is invisible.
      dots.setAttribute("stroke-dashoffset", (-((moment * (flow === "quick" ? 4.5 : 2)) % 12) * this.em).toFixed(1));
    }
  }
}
