// The layout of the cluster: server cards, clients and the links between them.

const SLIDE_MS = 450;

class Scene {
  constructor(resizeObserver) {
    this.resizeObserver = resizeObserver;
    this.cards = new Map();
    this.wires = new Wires();
    this.writers = newClients("writers", "Writers");
    this.readers = newClients("readers", "Readers");
    this.lease = newLease();
    this.primaryColumn = make("div.cards");
    this.replicaColumn = make("div.cards.copies");
    this.above = make("div.audit.above");
    this.below = make("div.audit.below");
    const middle = make("div.middle", {}, this.primaryColumn, this.lease);
    this.node = make(
      "div.scene",
      {},
      this.wires.node,
      this.writers,
      middle,
      this.replicaColumn,
      this.readers,
      this.above,
      this.below,
    );
    for (const node of [this.node, this.writers, this.readers, middle]) resizeObserver.observe(node);
  }

  // Draws a frame. With `animate`, cards slide to their new places. Returns a key that changes whenever a card or
  // a button moves, so that the caller knows when to measure the layout again.
  draw(frame, animate) {
    const { servers, audit } = frame;
    const primaries = findPrimaries(servers);
    const replicas = servers.filter((server) => !primaries.includes(server));
    const placement = JSON.stringify([primaries, replicas].map((column) => column.map((server) => server.name)));
    set(this.node, {
      "data-empty": !servers.length || null,
      "data-leaders": primaries.length,
      "data-copies": replicas.length > 2 ? "many" : replicas.length,
      "data-readers": Boolean(frame.readers),
      "data-split": (primaries.length > 1 && replicas.length < 2) || null,
    });
    const oldBoxes =
      animate && placement !== this.placement
        ? [...this.cards.values()].map((card) => [card, boxOf(card, this.node)])
        : [];
    if (placement !== this.placement) this.placeCards(primaries, replicas);
    this.placement = placement;
    for (const server of servers) {
      const busy = frame.doing?.server === server.name && !frame.doing.refused;
      drawCard(this.cards.get(server.name), server, {
        inPrimaryColumn: primaries.includes(server),
        splitBrain: primaries.length > 1,
        busy,
      });
    }
    drawWriters(this.writers, frame);
    drawReaders(this.readers, frame);
    drawLease(this.lease, frame);
    const listsAbove = audit.length > 1 ? 1 : 0;
    drawAuditLists(this.above, audit.slice(0, listsAbove));
    drawAuditLists(this.below, audit.slice(listsAbove));
    for (const [card, old] of oldBoxes) this.slideCard(card, old);
    return `${placement} ${audit.length} ${servers.map((server) => server.offers.map((offer) => offer.verb + offer.words)).join(";")}`;
  }

  placeCards(primaries, replicas) {
    const before = this.cards;
    this.cards = new Map([...primaries, ...replicas].map(({ name }) => [name, before.get(name) ?? newCard(name)]));
    for (const [name, card] of before) {
      if (this.cards.has(name)) continue;
      this.resizeObserver.unobserve(card);
      card.remove();
    }
    for (const card of this.cards.values()) this.resizeObserver.observe(card);
    orderChildren(
      this.primaryColumn,
      primaries.map(({ name }) => this.cards.get(name)),
    );
    orderChildren(
      this.replicaColumn,
      replicas.map(({ name }) => this.cards.get(name)),
    );
  }

  slideCard(card, old) {
    const now = boxOf(card, this.node);
    const from = `translate(${old.left - now.left}px, ${old.top - now.top}px)`;
    card.animate({ transform: [from, "none"] }, { duration: SLIDE_MS, easing: "ease-in-out" });
  }

  /** Keeps the scene from shrinking until `layoutKey` changes, so that the time slider and the page do not jump. */
  keepHeight(layoutKey) {
    const { style } = this.node;
    if (layoutKey !== this.layoutKey) style.minHeight = "";
    this.layoutKey = layoutKey;
    if (layoutKey && this.node.offsetHeight) style.minHeight = `${this.node.offsetHeight}px`;
  }

  /** Gives the wires the current positions of the cards and clients. `em` is the font size in pixels. */
  measure(em, vertical) {
    const nodes = [...this.cards, [WRITERS, this.writers], [READERS, this.readers]].filter(
      ([, node]) => node.offsetWidth,
    );
    this.wires.setBoxes(new Map(nodes.map(([name, node]) => [name, boxOf(node, this.node)])), em, vertical);
  }
}
