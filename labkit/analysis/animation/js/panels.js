// The panels around the servers: writers, readers, lists of lost rows, the HA manager's leader lease, switches for
// settings, and quests (goals for the user to reach).

function newClients(kind, label) {
  const parts = { icon: newIcon(), number: make("b.number"), words: make("span.what"), trouble: make("b.trouble") };
  const text = make("p", {}, parts.words, " ", parts.trouble);
  return Object.assign(
    make(`div.clients.${kind}`, { role: "group", "aria-label": label }, parts.icon, parts.number, text),
    { parts },
  );
}

function drawWriters(node, { writers, noun }) {
  if (!show(node, writers)) return;
  const { icon, number, words, trouble } = node.parts;
  const { per_s, latency_ms, waiting } = writers;
  const latency =
    latency_ms === null || !per_s
      ? ""
      : latency_ms < 1
        ? `${latency_ms.toFixed(1)} ms`
        : `${formatCount(latency_ms)} ms`;
  const client = noun === "order" ? "customer" : "writer";
  setIcon(icon, noun);
  setText(number, per_s === null ? "?" : formatCount(per_s));
  set(number, { "data-tone": per_s === 0 ? "bad" : null });
  setText(words, `${noun}s a second\nacknowledged${latency && ` (${latency.replace(" ", "\u00a0")})`}`);
  setText(trouble, waiting ? `${formatCount(waiting)} ${client}${waiting === 1 ? " waits" : "s wait"}` : "");
}

function drawReaders(node, { readers, noun }) {
  if (!show(node, readers)) return;
  const { icon, number, words } = node.parts;
  const share = readers.stale_share;
  setIcon(icon, "eye");
  setText(number, share === null ? "–" : `${share > 0 && share < 0.005 ? "<1" : formatCount(100 * share)}\u00a0%`);
  set(number, { "data-tone": share === null ? "bad" : share ? "late" : "good" });
  setText(words, share === null ? "no read succeeds" : `of readers miss the newest ${noun}`);
}

function drawAuditLists(node, listings) {
  const create = () => make("div.listing", { role: "group" }, make("b"), make("ul", { tabindex: 0 }));
  show(node, listings.length);
  syncChildren(
    node,
    listings,
    (listing) => listing.title,
    create,
    (box, listing) => {
      if (box.drawn === listing) return;
      box.drawn = listing;
      const more = listing.count - listing.rows.length;
      const rows = more > 0 && listing.rows.length ? [...listing.rows, `and ${formatCount(more)} more`] : listing.rows;
      set(box, { "data-tone": listing.tone });
      setText(box.firstChild, `${listing.title}: ${formatCount(listing.count)}`);
      set(box.lastChild, { "aria-label": listing.title });
      show(box.lastChild, rows.length);
      syncChildren(
        box.lastChild,
        rows,
        (_, i) => i,
        () => make("li"),
        setText,
      );
    },
  );
}

const newLease = () =>
  make("div.lease", {}, make("p", {}, make("span"), " ", make("b")), make("div.fuse", {}, make("i")));

function drawLease(node, { lease, servers }) {
  if (!show(node, lease)) return;
  const [words, left] = node.firstChild.children;
  const holder = servers.find((server) => server.name === lease.holder);
  const held = lease.holder !== null && lease.left_s > 0;
  set(node, { "data-tone": held && holder?.state === "up" && !holder.cut_off ? "good" : "bad" });
  setText(words, held ? `${lease.manager}'s lease for ${lease.holder}` : `${lease.manager}'s lease`);
  setText(left, held ? `${lease.left_s.toFixed(1)} s left` : "has expired");
  node.lastChild.firstChild.style.width = `${held ? clamp(0, (100 * lease.left_s) / lease.ttl_s, 100) : 0}%`;
}

function drawSwitches(node, switches) {
  if (node.drawn === switches) return;
  node.drawn = switches;
  const create = () =>
    make("div.switch", { role: "group", tabindex: -1 }, make("span", { "aria-hidden": true }), make("div.notches"));
  show(node, switches.length);
  syncChildren(
    node,
    switches,
    (selector) => selector.name,
    create,
    (group, selector) => {
      const button = (option) =>
        make("button", { type: "button", "data-verb": selector.name, "data-argument": option.value });
      set(group, { "aria-label": selector.words, "data-off": !selector.enabled || null });
      setText(group.firstChild, selector.words);
      syncChildren(
        group.lastChild,
        selector.notches,
        (option) => option.value,
        button,
        (child, option) => {
          const chosen = option.value === selector.value;
          set(child, { "aria-label": `${selector.words} ${option.words}` });
          set(child, {
            "aria-pressed": chosen,
            "data-urged": (option.urged && !chosen) || null,
            title: option.explanation || null,
          });
          setText(child, option.words);
        },
      );
    },
  );
}

/** The quest list, with the explanation of the selected or most recently completed quest. */
class Quests {
  constructor(lessonHref, redraw) {
    this.lessonHref = lessonHref;
    this.redraw = redraw;
    this.done = new Set();
    this.chosen = null;
    this.count = make("b.count");
    this.list = make("span.list");
    this.words = make("span");
    this.link = make("a", { target: "_blank", rel: "noopener noreferrer" });
    this.explanation = make("p.moral", {}, this.words, " ", this.link);
    this.node = make(
      "div.quests",
      { role: "group", "aria-label": "Quests" },
      make("div.chips", {}, this.count, this.list),
      this.explanation,
    );
  }

  /** Returns the quests completed since the last call. */
  takeCompleted(quests) {
    const fresh = quests.filter((quest) => quest.done && !this.done.has(quest.name));
    for (const quest of fresh) this.done.add((this.chosen = quest.name));
    return fresh;
  }

  draw(quests) {
    if (!show(this.node, quests.length)) return;
    const done = quests.filter((quest) => quest.done);
    const explained = done.find((quest) => quest.name === this.chosen) ?? done.at(-1);
    if (this.drawn === quests && this.explained === explained) return;
    [this.drawn, this.explained] = [quests, explained];
    setText(this.count, `Quests: ${done.length} of ${quests.length}`);
    syncChildren(
      this.list,
      quests,
      (quest) => `${quest.name} ${quest.done}`,
      (quest) => this.newChip(quest),
      (chip, quest) => {
        setText(chip.lastChild, quest.words);
        set(chip, { "aria-current": quest === quests.find((one) => !one.done) ? "step" : null });
        if (quest.done) set(chip, { "aria-pressed": quest === explained, "aria-label": `Done: ${quest.words}` });
      },
    );
    set(this.explanation, { "data-told": explained ? explained.name : null });
    setText(this.words, explained?.explanation ?? "");
    setText(this.link, explained?.lesson ?? "");
    set(this.link, { href: explained?.link ? this.safeHref(explained.link) : null });
  }

  newChip(quest) {
    const parts = [{ "data-quest": quest.name }, newIcon(quest.done ? "done" : "open"), make("span")];
    if (!quest.done) return make("span.quest", ...parts);
    const chip = make("button.quest.done", ...parts);
    chip.addEventListener("click", () => {
      this.chosen = quest.name;
      this.redraw();
    });
    return chip;
  }

  /** Returns the URL of a lesson, or null unless it is relative or uses HTTP. This rules out `javascript:` links. */
  safeHref(link) {
    const href = this.lessonHref(link);
    return href && (/^https?:/i.test(href) || !/^[^/?#]*:/.test(href)) ? href : null;
  }
}
