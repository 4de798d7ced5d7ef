// The links ("wires") between writers, servers and readers, and the dots that show their traffic.

const WRITERS = Symbol("writers");
const READERS = Symbol("readers");
const MAX_DOTS = 60;

// Returns a frame's wires as {kind, from, to, flow, rows, sign}. `recent` are the frames that lead up to `frame`.
// `kind` is write, wal or read. `flow` is quick, slow (lagging), still (no traffic) or cut.
// `rows` counts the rows that wait on an interrupted wire, and `sign` is the icon at the interruption.
function listWires(frame, recent) {
  const byName = new Map(frame.servers.map((server) => [server.name, server]));
  const primaries = findPrimaries(frame.servers);
  const isDown = (server) => server.state === "dead" || server.state === "starting";
  const writing = frame.writers?.per_s > 0;
  const wires = [];
  for (const server of (frame.writers?.to ?? []).map((name) => byName.get(name))) {
    if (!primaries.includes(server)) continue;
    const flow = isDown(server) ? "cut" : writing && server.state === "up" ? "quick" : "still";
    wires.push({ kind: "write", from: WRITERS, to: server.name, flow });
  }
  frame.servers.forEach((server, i) => {
    const source = byName.get(server.follows);
    if (!source || server.role === "primary" || (isDown(source) && !primaries.includes(source))) return;
    const wire = { kind: "wal", from: source.name, to: server.name };
    const ends = [source, server];
    const rows = server.lacks ?? 0;
    // Show lag only if all recent frames have it; otherwise the wire would flicker.
    const lagging = recent.every((earlier) => earlier.servers[i]?.lacks > 0);
    const getsWrites = writing && (!frame.writers.to.length || frame.writers.to.includes(source.name));
    if (server.wire === "cut" || ends.some((end) => isDown(end) || end.cut_off))
      wires.push({ ...wire, flow: "cut", rows, sign: "cut" });
    else if (ends.some((end) => end.state === "frozen")) wires.push({ ...wire, flow: "still", rows, sign: "freeze" });
    else wires.push({ ...wire, flow: lagging ? "slow" : getsWrites ? "quick" : "still" });
  });
  for (const server of (frame.readers?.ask ?? []).map((name) => byName.get(name))) {
    if (!server) continue;
    const stale =
      frame.readers.stale_share > 0 &&
      recent.every((earlier) => earlier.servers.find((one) => one.name === server.name)?.lacks > 0);
    wires.push({
      kind: "read",
      from: server.name,
      to: READERS,
      flow: isDown(server) ? "cut" : server.state !== "up" ? "still" : stale ? "slow" : "quick",
    });
  }
  return wires;
}

/** Returns 25 points on the cubic Bézier curve from `a` to `d`, with the control points `b` and `c`. */
function bezier(a, b, c, d) {
  return Array.from({ length: 25 }, (_, step) => {
    const [t, u] = [step / 24, 1 - step / 24];
    return [0, 1].map(
      (axis) => u * u * u * a[axis] + 3 * u * u * t * b[axis] + 3 * u * t * t * c[axis] + t * t * t * d[axis],
    );
  });
}

const horizontalCurve = (a, d) => bezier(a, [(a[0] + d[0]) / 2, a[1]], [(a[0] + d[0]) / 2, d[1]], d);
const roundCorner = (a, b, d) =>
  bezier(
    a,
    a.map((value, axis) => 0.35 * value + 0.65 * b[axis]),
    d.map((value, axis) => 0.35 * value + 0.65 * b[axis]),
    d,
  );
const verticalCurve = (a, d) => bezier(a, [a[0], (a[1] + d[1]) / 2], [d[0], (a[1] + d[1]) / 2], d);

// Returns the points of a wire from one box to another, avoiding the boxes in `others`.
// `em` is the font size in pixels, and `vertical` is true in the top-to-bottom layout.
function route(from, to, others, em, vertical) {
  const boxesIn = (left, right, top, bottom) =>
    others.filter((box) => box.left < right && box.right > left && box.top < bottom && box.bottom > top);
  if (!vertical && to.left >= from.right) {
    const y = clamp(from.top + 1.5 * em, from.y + (to.y - from.y) * 0.25, from.bottom - 1.5 * em);
    const obstacles = boxesIn(from.right + 1, to.left - 1, -Infinity, Infinity);
    const levelY = to.y > from.y ? Math.min(from.y, to.top - 2 * em) : Math.max(from.y, to.bottom + 2 * em);
    if (!obstacles.length && to.width < from.width / 2 && levelY > from.top + em && levelY < from.bottom - em) {
      return roundCorner([from.right, levelY], [to.x, levelY], [to.x, to.y > from.y ? to.top : to.bottom]);
    }
    if (!obstacles.length)
      return horizontalCurve([from.right, Math.abs(to.y - from.y) < em ? to.y : y], [to.left, to.y]);
    // Cards are in the way: pass through the gap between two of them, or above or below a single one.
    const gaps = obstacles.flatMap((box) => [box.top - 0.6 * em, box.bottom + 0.6 * em]);
    const gap = gaps.sort((a, b) => Math.abs(a - to.y) - Math.abs(b - to.y))[0];
    const passY = obstacles.some((box) => box.top - 0.5 * em < to.y && to.y < box.bottom + 0.5 * em) ? gap : to.y;
    return [
      ...horizontalCurve([from.right, from.y], [obstacles[0].left, passY]),
      ...horizontalCurve([obstacles[0].right, passY], [to.left, to.y]),
    ];
  }
  if (vertical && to.left > from.left + 4 * em && to.left < from.x - 2 * em && to.right >= from.right - 1) {
    // Many replicas are stacked below the primary: their wires share one vertical trunk, and branch off to the right.
    const trunk = from.left + 0.9 * em;
    const points = [
      [trunk, from.bottom],
      ...roundCorner([trunk, to.y - em], [trunk, to.y], [trunk + em, to.y]),
      [to.left, to.y],
    ];
    return Object.assign(points, { unshared: to.left - trunk });
  }
  if (to.top >= from.bottom) {
    const start = [clamp(from.left + em, from.x + (to.x - from.x) * 0.4, from.right - em), from.bottom];
    const end = [
      from.width < to.width ? clamp(to.left + em, to.x + (from.x - to.x) * 0.4, to.right - em) : to.x,
      to.top,
    ];
    if (!boxesIn(Math.min(start[0], end[0]) - 1, Math.max(start[0], end[0]) + 1, from.bottom + 1, to.top - 1).length)
      return verticalCurve(start, end);
  }
  // No direct route is free, so go around the left side of both boxes.
  const side = Math.min(from.left, to.left) - 0.65 * em;
  const turn = Math.sign(to.y - from.y) * em;
  return [
    ...roundCorner([from.left, from.y], [side, from.y], [side, from.y + turn]),
    ...roundCorner([side, to.y - turn], [side, to.y], [to.left, to.y]),
  ];
}

/** A polyline whose points can be looked up by distance from its start. */
class Polyline {
  constructor(points) {
    this.points = points;
    this.distances = [0];
    for (let i = 1; i < points.length; i++) {
      this.distances.push(
        this.distances[i - 1] + Math.hypot(points[i][0] - points[i - 1][0], points[i][1] - points[i - 1][1]),
      );
    }
    this.length = this.distances.at(-1);
    // The length of the wire's final part, after it has left any trunk that it shares with other wires.
    this.unshared = points.unshared ?? this.length;
    this.path = `M${points.map(formatPoint).join("L")}`;
  }

  /** Returns the point at `distance` along the line, moved sideways by `offset`. */
  at(distance, offset = 0) {
    const next = Math.max(
      1,
      this.distances.findIndex((upTo) => upTo >= Math.min(distance, this.length)),
    );
    const [a, b] = [this.points[next - 1], this.points[next]];
    const step = this.distances[next] - this.distances[next - 1] || 1;
    const [dx, dy, along] = [(b[0] - a[0]) / step, (b[1] - a[1]) / step, distance - this.distances[next - 1]];
    return [a[0] + dx * along - dy * offset, a[1] + dy * along + dx * offset];
  }
}

const formatPoint = ([x, y]) => `${x.toFixed(1)} ${y.toFixed(1)}`;

/** Returns an SVG path with one dot per row. The dots queue up before the distance `end`, in as few lanes as fit. */
function queuedDotsPath(polyline, end, rows, em) {
  const spacing = 0.62 * em;
  const dotsPerLane = Math.max(1, Math.floor((end - (polyline.length - polyline.unshared) + 0.3 * em) / spacing));
  const lanes = clamp(1, Math.ceil(Math.min(rows, MAX_DOTS) / dotsPerLane), 5);
  const dot = (_, i) => polyline.at(end - Math.floor(i / lanes) * spacing, ((i % lanes) - (lanes - 1) / 2) * spacing);
  return Array.from({ length: Math.min(rows, MAX_DOTS, dotsPerLane * lanes) }, dot)
    .map((point) => `M${formatPoint(point)}h.01`)
    .join("");
}

class Wires {
  constructor() {
    this.node = make("svg:svg.wires", { "aria-hidden": true });
    this.boxes = new Map();
    this.moving = [];
  }

  setBoxes(boxes, em, vertical) {
    Object.assign(this, { boxes, em, vertical });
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
        newIcon(),
      );
    this.moving = [];
    syncChildren(
      this.node,
      placed,
      (wire) => `${String(wire.from)} ${String(wire.to)}`,
      create,
      (group, wire) => this.drawWire(group, wire),
    );
  }

  drawWire(group, wire) {
    const [line, dots, rows, backdrop, icon] = group.children;
    const { em, boxes } = this;
    if (wire.flow === "quick" || wire.flow === "slow") this.moving.push([dots, wire.flow]);
    const state = `${wire.flow} ${wire.rows} ${wire.sign}`;
    if (group.boxes === boxes && group.state === state) return;
    if (group.boxes !== boxes) {
      const others = [...boxes].filter(([name]) => typeof name === "string" && name !== wire.from && name !== wire.to);
      group.polyline = new Polyline(
        route(
          boxes.get(wire.from),
          boxes.get(wire.to),
          others.map(([, box]) => box),
          em,
          this.vertical,
        ),
      );
    }
    Object.assign(group, { boxes, state });
    const { polyline } = group;
    const breakAt = polyline.length - Math.min(0.2 * polyline.unshared, 2 * em);
    const [x, y] = polyline.at(breakAt);
    set(group, { class: `${wire.kind} ${wire.flow}`, "data-to": wire.kind === "wal" ? wire.to : null });
    set(line, { d: polyline.path });
    set(dots, { d: polyline.path });
    set(rows, { d: wire.rows ? queuedDotsPath(polyline, breakAt - 1.1 * em, wire.rows, em) : null });
    set(backdrop, { cx: x, cy: y, r: wire.sign ? 0.8 * em : 0 });
    set(setIcon(icon, wire.sign), {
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
      // The dots are the dashes of a stroke. The offset wraps around at 12 em, which is invisible because 12 em is a
      // multiple of every dash period in picture.css.
      dots.setAttribute("stroke-dashoffset", (-((moment * (flow === "quick" ? 4.5 : 2)) % 12) * this.em).toFixed(1));
    }
  }
}
