// A server's card: its role, its rows and its buttons.

const CELLS = 20;

/** The bar cells for a row count: one each up to four rows, then logarithmic so that thousands fit. */
const cellsFor = (rows) => Math.min(CELLS - 1, rows <= 4 ? rows : Math.round(4 + 1.3 * Math.log2(rows / 4)));

/** The servers to draw in the primary column: the live primaries, or else the most recent primary. */
function leaders(servers) {
  const primaries = servers.filter((server) => server.role === "primary");
  const living = primaries.filter((server) => server.state === "up" || server.state === "frozen");
  if (living.length) return living;
  const followed = (server) => servers.filter((other) => other.follows === server.name).length;
  const newest = (a, b) => (b.timeline ?? 0) - (a.timeline ?? 0) || followed(b) - followed(a);
  return (primaries.length ? primaries : servers.filter(followed)).sort(newest).slice(0, 1);
}

function newCard(name) {
  const parts = {
    caption: make("span.caption"),
    bar: make("div.bar", { "aria-hidden": true }, ...Array.from({ length: CELLS }, () => make("i"))),
    holds: make("p.holds"),
    detail: make("p.detail"),
    forecast: make("p.forecast"),
    offers: make("div.offers"),
    more: make("button.more", { type: "button", "aria-label": `More buttons: ${name}` }),
  };
  const { caption, ...lines } = parts;
  const attributes = { role: "group", "aria-label": name, tabindex: -1, "data-server": name };
  const card = make(
    "div.card",
    attributes,
    make("p.title", {}, make("b.name", {}, name), " ", caption),
    ...Object.values(lines),
  );
  parts.more.addEventListener("click", () => {
    card.unfolded = !card.unfolded;
    drawOffers(card, card.drawn);
  });
  return Object.assign(card, { parts });
}

function drawCard(card, server, { leads, rivals, busy }) {
  const { caption, bar, holds, detail, forecast } = card.parts;
  const role = server.role === "primary" && leads ? (rivals ? "rival" : "primary") : "copy";
  set(card, {
    "data-state": server.state,
    "data-role": role,
    "data-cut": server.cut_off || null,
    "data-busy": busy || null,
  });
  if (card.drawn === server) return;
  card.drawn = server;
  write(caption, server.caption);
  drawBar(bar, server);
  say(holds, server.holds);
  set(bar, { "data-late": server.holds.some((piece) => piece.tone === "late") || null });
  write(detail, details(server));
  show(forecast, server.forecast.length);
  say(forecast, server.forecast);
  drawOffers(card, server);
}

function drawOffers(card, server) {
  const { offers, more } = card.parts;
  if (!show(more, server.offers.some(isSpare))) card.unfolded = false;
  set(more, { "aria-expanded": Boolean(card.unfolded) });
  write(more, card.unfolded ? "fewer" : "more …");
  show(offers, server.offers.length);
  each(
    offers,
    paired(server.offers.filter((offer) => card.unfolded || !isSpare(offer))),
    (offer) => offer.verb,
    (offer) => newOffer(offer, server.name),
    drawOffer,
  );
}

const isSpare = (offer) => offer.spare;

/** Sorts "promote without fencing" directly below the normal promote button, whose potential loss it shares. */
function paired(offers) {
  const rank = (offer) => (offer.sign === "crown" ? 0 : offer.sign === "fence" ? 1 : 2);
  return [...offers].sort((a, b) => rank(a) - rank(b));
}

function drawBar(bar, server) {
  const alone = cellsFor(server.alone);
  const lacking = Math.min(cellsFor(server.lacks ?? 0), alone ? 6 : CELLS);
  const there = CELLS - lacking;
  const known = server.has !== null || server.lacks !== null;
  const kind = (at) =>
    !known ? "unknown" : at >= there ? "lacking" : at >= Math.max(2, there - alone) && alone ? "alone" : null;
  [...bar.children].forEach((cell, at) => set(cell, { class: kind(at) }));
}

function details(server) {
  const bytes = server.unreplayed_bytes;
  const size = bytes < 1e3 ? `${bytes} B` : bytes < 1e6 ? `${figure(bytes / 1e3)} kB` : `${figure(bytes / 1e6)} MB`;
  return [
    server.wal_lsn && `WAL ${server.wal_lsn}`,
    server.timeline && `timeline ${server.timeline}`,
    server.role === "replica" && bytes
      ? `${size} to replay`
      : server.state !== "dead" && server.pid && `pid ${server.pid}`,
  ]
    .filter(Boolean)
    .join(" · ");
}

function newOffer(offer, name) {
  const words = make("span.words", {}, newSign(), make("span"));
  return make(
    "button.offer",
    { type: "button", "data-verb": offer.verb, "data-argument": name },
    words,
    make("span.note"),
  );
}

function drawOffer(button, offer) {
  const [words, note] = button.children;
  const name = button.dataset.argument;
  set(button, {
    "data-tone": offer.tone,
    "data-sign": offer.sign,
    "data-wide": offer.wide || null,
    "data-urged": offer.urged || null,
    // Keep the note out of the label: a screen reader would repeat the label whenever the note changes.
    "aria-label": offer.words.includes(name) ? offer.words : `${offer.words}: ${name}`,
    "aria-description": [offer.note, offer.explanation].filter(Boolean).join(". ") || null,
    title: offer.explanation || null,
  });
  sign(words.firstChild, offer.wide || offer.sign === "plug" || offer.sign === "crown" ? offer.sign : "");
  write(words.lastChild, offer.words);
  show(note, offer.note);
  write(note, offer.note);
}
