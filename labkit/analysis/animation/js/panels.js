// The panels around the servers: writers, readers, audit lists, the HA manager's lease, switches and quests.

function newClients(kind, label) {
  const parts = { icon: newSign(), number: make("b.number"), words: make("span.what"), trouble: make("b.trouble") };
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
  const took =
    latency_ms === null || !per_s ? "" : latency_ms < 1 ? `${latency_ms.toFixed(1)} ms` : `${figure(latency_ms)} ms`;
  const who = noun === "order" ? "customer" : "writer";
  sign(icon, noun);
  write(number, per_s === null ? "?" : figure(per_s));
  set(number, { "data-tone": per_s === 0 ? "bad" : null });
  write(words, `${noun}s a second\nacknowledged${took && ` (${took.replace(" ", "\u00a0")})`}`);
  write(trouble, waiting ? `${figure(waiting)} ${who}${waiting === 1 ? " waits" : "s wait"}` : "");
}

function drawReaders(node, { readers, noun }) {
  if (!show(node, readers)) return;
  const { icon, number, words } = node.parts;
  const share = readers.stale_share;
  sign(icon, "eye");
  write(number, share === null ? "–" : `${share > 0 && share < 0.005 ? "<1" : figure(100 * share)}\u00a0%`);
  set(number, { "data-tone": share === null ? "bad" : share ? "late" : "good" });
  write(words, share === null ? "no read succeeds" : `of readers miss the newest ${noun}`);
}

function drawListings(node, listings) {
  const create = () => make("div.listing", { role: "group" }, make("b"), make("ul", { tabindex: 0 }));
  show(node, listings.length);
  each(
    node,
    listings,
    (listing) => listing.title,
    create,
    (box, listing) => {
      if (box.drawn === listing) return;
      box.drawn = listing;
      const more = listing.count - listing.rows.length;
      const rows = more > 0 && listing.rows.length ? [...listing.rows, `and ${figure(more)} more`] : listing.rows;
      set(box, { "data-tone": listing.tone });
      write(box.firstChild, `${listing.title}: ${figure(listing.count)}`);
      set(box.lastChild, { "aria-label": listing.title });
      show(box.lastChild, rows.length);
      each(
        box.lastChild,
        rows,
        (_, at) => at,
        () => make("li"),
        write,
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
  write(words, held ? `${lease.manager}'s lease for ${lease.holder}` : `${lease.manager}'s lease`);
  write(left, held ? `${lease.left_s.toFixed(1)} s left` : "has expired");
  node.lastChild.firstChild.style.width = `${held ? within(0, (100 * lease.left_s) / lease.ttl_s, 100) : 0}%`;
}

function drawSwitches(node, switches) {
  if (node.drawn === switches) return;
  node.drawn = switches;
  const create = () =>
    make("div.switch", { role: "group", tabindex: -1 }, make("span", { "aria-hidden": true }), make("div.notches"));
  show(node, switches.length);
  each(
    node,
    switches,
    (one) => one.name,
    create,
    (group, one) => {
      const button = (notch) => make("button", { type: "button", "data-verb": one.name, "data-argument": notch.value });
      set(group, { "aria-label": one.words, "data-off": !one.enabled || null });
      write(group.firstChild, one.words);
      each(
        group.lastChild,
        one.notches,
        (notch) => notch.value,
        button,
        (child, notch) => {
          const chosen = notch.value === one.value;
          set(child, { "aria-label": `${one.words} ${notch.words}` });
          set(child, {
            "aria-pressed": chosen,
            "data-urged": (notch.urged && !chosen) || null,
            title: notch.explanation || null,
          });
          write(child, notch.words);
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
    this.moral = make("p.moral", {}, this.words, " ", this.link);
    this.node = make(
      "div.quests",
      { role: "group", "aria-label": "Quests" },
      make("div.chips", {}, this.count, this.list),
      this.moral,
    );
  }

  /** Returns the quests completed since the last call. */
  notice(quests) {
    const fresh = quests.filter((quest) => quest.done && !this.done.has(quest.name));
    for (const quest of fresh) this.done.add((this.chosen = quest.name));
    return fresh;
  }

  draw(quests) {
    if (!show(this.node, quests.length)) return;
    const done = quests.filter((quest) => quest.done);
    const told = done.find((quest) => quest.name === this.chosen) ?? done.at(-1);
    if (this.drawn === quests && this.told === told) return;
    [this.drawn, this.told] = [quests, told];
    write(this.count, `Quests: ${done.length} of ${quests.length}`);
    each(
      this.list,
      quests,
      (quest) => `${quest.name} ${quest.done}`,
      (quest) => this.newChip(quest),
      (chip, quest) => {
        write(chip.lastChild, quest.words);
        set(chip, { "aria-current": quest === quests.find((one) => !one.done) ? "step" : null });
        if (quest.done) set(chip, { "aria-pressed": quest === told, "aria-label": `Done: ${quest.words}` });
      },
    );
    set(this.moral, { "data-told": told ? told.name : null });
    write(this.words, told?.explanation ?? "");
    write(this.link, told?.lesson ?? "");
    set(this.link, { href: told?.link ? this.address(told.link) : null });
  }

  newChip(quest) {
    const parts = [{ "data-quest": quest.name }, newSign(quest.done ? "done" : "open"), make("span")];
    if (!quest.done) return make("span.quest", ...parts);
    const chip = make("button.quest.done", ...parts);
    chip.addEventListener("click", () => {
      this.chosen = quest.name;
      this.redraw();
    });
    return chip;
  }

  address(link) {
    const href = this.lessonHref(link);
    return href && (/^https?:/i.test(href) || !/^[^/?#]*:/.test(href)) ? href : null;
  }
}
