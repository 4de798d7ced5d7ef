// The frames received so far. To save memory, consecutive frames share their unchanged objects.

const MAX_HISTORY_S = 300;
const MAX_FRAMES = 4000;

const isObject = (value) => value !== null && typeof value === "object";

/** Returns a copy of `old` with `changes` applied. `_diff` in component.py produces the changes. */
function applyDiff(old, changes) {
  if (!isObject(old) || !isObject(changes) || Array.isArray(changes)) return changes;
  const result = Array.isArray(old) ? [...old] : { ...old };
  for (const key of Object.keys(changes)) result[key] = applyDiff(old[key], changes[key]);
  return result;
}

/** Returns a value equal to `fresh` that reuses the unchanged parts of `old`. */
function reuseUnchanged(old, fresh) {
  if (old === fresh || !isObject(old) || !isObject(fresh)) return fresh;
  const result = Array.isArray(fresh) ? [...fresh] : { ...fresh };
  const keys = Object.keys(fresh);
  let same = keys.length === Object.keys(old).length;
  for (const key of keys) {
    result[key] = reuseUnchanged(old[key], fresh[key]);
    same &&= result[key] === old[key];
  }
  return same ? old : result;
}

class FrameBuffer {
  /** A `bounded` buffer, as a live playground uses, drops its oldest frames. `marks` are the time slider's events. */
  constructor(bounded) {
    this.bounded = bounded;
    this.frames = [];
    this.marks = new Map();
  }

  get first() {
    return this.frames[0];
  }

  get last() {
    return this.frames.at(-1);
  }

  /** Appends the output of `frames_to_json` in component.py, skipping frames that are not newer than the last one. */
  add(diffs) {
    let frame = null;
    for (const changes of typeof diffs === "string" ? JSON.parse(diffs) : diffs) {
      frame = applyDiff(frame, changes);
      if (this.last && frame.time_s <= this.last.time_s) continue;
      // Drop the startup frames, which have no servers and are not worth rewinding to.
      if (this.first && !this.first.servers.length && this.bounded) this.frames.length = 0;
      this.frames.push((frame = reuseUnchanged(this.last, frame)));
      for (const mark of frame.marks) this.marks.set(`${mark.time_s} ${mark.words}`, mark);
    }
    if (!this.bounded || !this.last) return;
    this.frames.splice(0, Math.max(this.indexAt(this.last.time_s - MAX_HISTORY_S), this.frames.length - MAX_FRAMES));
    for (const [key, mark] of this.marks) if (mark.time_s < this.first.time_s) this.marks.delete(key);
  }

  /** Returns the index of the last frame at or before `moment`, or 0 if all frames are later. */
  indexAt(moment) {
    let [low, high] = [0, this.frames.length - 1];
    while (low < high) {
      const middle = (low + high + 1) >> 1;
      if (this.frames[middle].time_s <= moment) low = middle;
      else high = middle - 1;
    }
    return low;
  }

  at(moment) {
    return this.frames[this.indexAt(moment)];
  }

  /** Returns the frames from `seconds` before `moment` up to and including `moment`. */
  framesUpTo(moment, seconds) {
    return this.frames.slice(this.indexAt(moment - seconds), this.indexAt(moment) + 1);
  }
}
