// The layout of the cluster: server cards, clients and the links between them.

const GLIDE_MS = 450;

class Scene {
  constructor(watch) {
    this.watch = watch;
    this.cards = new Map();
    this.wires = new Wires();
    this.writers = newClients("writers", "Writers");
    this.readers = newClients("readers", "Readers");
    this.lease = newLease();
    this.leading = make("div.cards");
    this.copies = make("div.cards.copies");
    this.above = make("div.audit.above");
    this.below = make("div.audit.below");
    const middle = make("div.middle", {}, this.leading, this.lease);
    this.node = make(
      "div.scene",
      {},
      this.wires.node,
      this.writers,
      middle,
      this.copies,
      this.readers,
      this.above,
      this.below,
    );
    for (const node of [this.node, this.writers, this.readers, middle]) watch.observe(node);
  }

  /** Draws a frame. Returns a string that changes whenever a card or a button moves. */
  draw(frame, glide) {
    const { servers, audit } = frame;
    const leading = leaders(servers);
    const copies = servers.filter((server) => !leading.includes(server));
    const seats = JSON.stringify([leading, copies].map((column) => column.map((server) => server.name)));
    set(this.node, {
      "data-empty": !servers.length || null,
      "data-leaders": leading.length,
      "data-copies": copies.length > 2 ? "many" : copies.length,
      "data-readers": Boolean(frame.readers),
      "data-split": (leading.length > 1 && copies.length < 2) || null,
    });
    const stood =
      glide && seats !== this.seats ? [...this.cards.values()].map((card) => [card, boxOf(card, this.node)]) : [];
    if (seats !== this.seats) this.seat(leading, copies);
    this.seats = seats;
    for (const server of servers) {
      const busy = frame.doing?.server === server.name && !frame.doing.refused;
      drawCard(this.cards.get(server.name), server, {
        leads: leading.includes(server),
        rivals: leading.length > 1,
        busy,
      });
    }
    drawWriters(this.writers, frame);
    drawReaders(this.readers, frame);
    drawLease(this.lease, frame);
    const high = audit.length > 1 ? 1 : 0;
    drawListings(this.above, audit.slice(0, high));
    drawListings(this.below, audit.slice(high));
    for (const [card, old] of stood) this.glide(card, old);
    return `${seats} ${audit.length} ${servers.map((server) => server.offers.map((offer) => offer.verb + offer.words)).join(";")}`;
  }

  seat(leading, copies) {
    const before = this.cards;
    this.cards = new Map([...leading, ...copies].map(({ name }) => [name, before.get(name) ?? newCard(name)]));
    for (const [name, card] of before) {
      if (this.cards.has(name)) continue;
      this.watch.unobserve(card);
      card.remove();
    }
    for (const card of this.cards.values()) this.watch.observe(card);
    arrange(
      this.leading,
      leading.map(({ name }) => this.cards.get(name)),
    );
    arrange(
      this.copies,
      copies.map(({ name }) => this.cards.get(name)),
    );
  }

  glide(card, old) {
    const now = boxOf(card, this.node);
    const from = `translate(${old.left - now.left}px, ${old.top - now.top}px)`;
    card.animate({ transform: [from, "none"] }, { duration: GLIDE_MS, easing: "ease-in-out" });
  }

  /** Keeps the scene from shrinking, so that the time slider and the page below it do not jump. */
  keepHeight(size) {
    const { style } = this.node;
    if (size !== this.size) style.minHeight = "";
    this.size = size;
    if (size && this.node.offsetHeight) style.minHeight = `${this.node.offsetHeight}px`;
  }

  measure(em, upright) {
    const nodes = [...this.cards, [WRITERS, this.writers], [READERS, this.readers]].filter(
      ([, node]) => node.offsetWidth,
    );
    this.wires.place(new Map(nodes.map(([name, node]) => [name, boxOf(node, this.node)])), em, upright);
  }
}
