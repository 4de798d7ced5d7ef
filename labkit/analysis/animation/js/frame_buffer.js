// The frame buffer. Consecutive frames share unchanged objects, and a live buffer drops its oldest frames.

const KEPT_S = 300;
const KEPT_FRAMES = 4000;

const isRecord = (value) => value !== null && typeof value === "object";

/** Applies a difference produced by `_diff` in component.py. */
function patched(old, changes) {
  if (!isRecord(old) || !isRecord(changes) || Array.isArray(changes)) return changes;
  const made = Array.isArray(old) ? [...old] : { ...old };
  for (const key of Object.keys(changes)) made[key] = patched(old[key], changes[key]);
  return made;
}

/** Returns a value equal to `fresh` that reuses the unchanged parts of `old`. */
function shared(old, fresh) {
  if (old === fresh || !isRecord(old) || !isRecord(fresh)) return fresh;
  const made = Array.isArray(fresh) ? [...fresh] : { ...fresh };
  const keys = Object.keys(fresh);
  let same = keys.length === Object.keys(old).length;
  for (const key of keys) {
    made[key] = shared(old[key], fresh[key]);
    same &&= made[key] === old[key];
  }
  return same ? old : made;
}

class Film {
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

  add(packed) {
    let frame = null;
    for (const changes of typeof packed === "string" ? JSON.parse(packed) : packed) {
      frame = patched(frame, changes);
      if (this.last && frame.time_s <= this.last.time_s) continue;
      // Drop the startup frames, which have no servers and are not worth rewinding to.
      if (this.first && !this.first.servers.length && this.bounded) this.frames.length = 0;
      this.frames.push((frame = shared(this.last, frame)));
      for (const mark of frame.marks) this.marks.set(`${mark.time_s} ${mark.words}`, mark);
    }
    if (!this.bounded || !this.last) return;
    this.frames.splice(0, Math.max(this.indexAt(this.last.time_s - KEPT_S), this.frames.length - KEPT_FRAMES));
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

  /** Returns the frames of the `seconds` up to and including `moment`. */
  before(moment, seconds) {
    return this.frames.slice(this.indexAt(moment - seconds), this.indexAt(moment) + 1);
  }
}
