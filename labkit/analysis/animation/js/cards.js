// The card of one server: its role, a bar that shows which rows it has, and its action buttons (`server.offers`).

const BAR_CELLS = 20;

/** Returns the number of bar cells for `rows`: one per row up to four, then logarithmic so that thousands fit. */
const countBarCells = (rows) => Math.min(BAR_CELLS - 1, rows <= 4 ? rows : Math.round(4 + 1.3 * Math.log2(rows / 4)));

/** Returns the servers for the primary column: the primaries that are up or frozen, or else the most recent one. */
function findPrimaries(servers) {
  const primaries = servers.filter((server) => server.role === "primary");
  const alive = primaries.filter((server) => server.state === "up" || server.state === "frozen");
  if (alive.length) return alive;
  const countFollowers = (server) => servers.filter((other) => other.follows === server.name).length;
  const newest = (a, b) => (b.timeline ?? 0) - (a.timeline ?? 0) || countFollowers(b) - countFollowers(a);
  return (primaries.length ? primaries : servers.filter(countFollowers)).sort(newest).slice(0, 1);
}

function newCard(name) {
  const parts = {
    caption: make("span.caption"),
    bar: make("div.bar", { "aria-hidden": true }, ...Array.from({ length: BAR_CELLS }, () => make("i"))),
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
    card.expanded = !card.expanded;
    drawOffers(card, card.drawn);
  });
  return Object.assign(card, { parts });
}

function drawCard(card, server, { inPrimaryColumn, splitBrain, busy }) {
  const { caption, bar, holds, detail, forecast } = card.parts;
  const role = server.role === "primary" && inPrimaryColumn ? (splitBrain ? "rival" : "primary") : "copy";
  set(card, {
    "data-state": server.state,
    "data-role": role,
    "data-cut": server.cut_off || null,
    "data-busy": busy || null,
  });
  if (card.drawn === server) return;
  card.drawn = server;
  setText(caption, server.caption);
  drawBar(bar, server);
  setRichText(holds, server.holds);
  set(bar, { "data-late": server.holds.some((piece) => piece.tone === "late") || null });
  setText(detail, formatDetails(server));
  show(forecast, server.forecast.length);
  setRichText(forecast, server.forecast);
  drawOffers(card, server);
}

function drawOffers(card, server) {
  const { offers, more } = card.parts;
  if (!show(more, server.offers.some(isSpare))) card.expanded = false;
  set(more, { "aria-expanded": Boolean(card.expanded) });
  setText(more, card.expanded ? "fewer" : "more …");
  show(offers, server.offers.length);
  syncChildren(
    offers,
    sortPromoteFirst(server.offers.filter((offer) => card.expanded || !isSpare(offer))),
    (offer) => offer.verb,
    (offer) => newOffer(offer, server.name),
    drawOffer,
  );
}

// A spare button is hidden until the user clicks "more".
const isSpare = (offer) => offer.spare;

/** Puts the promote button first and "promote without fencing" next, because they risk the same rows. */
function sortPromoteFirst(offers) {
  const rank = (offer) => (offer.sign === "crown" ? 0 : offer.sign === "fence" ? 1 : 2);
  return [...offers].sort((a, b) => rank(a) - rank(b));
}

/** Colours the bar: replicated rows, then rows that only this server has (`alone`), then rows that it lacks. */
function drawBar(bar, server) {
  const alone = countBarCells(server.alone);
  const lacking = Math.min(countBarCells(server.lacks ?? 0), alone ? 6 : BAR_CELLS);
  const present = BAR_CELLS - lacking;
  const known = server.has !== null || server.lacks !== null;
  const cellClass = (i) =>
    !known ? "unknown" : i >= present ? "lacking" : i >= Math.max(2, present - alone) && alone ? "alone" : null;
  [...bar.children].forEach((cell, i) => set(cell, { class: cellClass(i) }));
}

function formatDetails(server) {
  const bytes = server.unreplayed_bytes;
  const size =
    bytes < 1e3 ? `${bytes} B` : bytes < 1e6 ? `${formatCount(bytes / 1e3)} kB` : `${formatCount(bytes / 1e6)} MB`;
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
  const words = make("span.words", {}, newIcon(), make("span"));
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
  setIcon(words.firstChild, offer.wide || offer.sign === "plug" || offer.sign === "crown" ? offer.sign : "");
  setText(words.lastChild, offer.words);
  show(note, offer.note);
  setText(note, offer.note);
}
