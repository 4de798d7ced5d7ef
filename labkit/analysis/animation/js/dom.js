// DOM helpers. Elements are created once and updated in place, so focus, selection and clicks survive a redraw.

const SVG_NS = "http://www.w3.org/2000/svg";

/** Creates an element: `make("div.card", {role: "group"}, child, "text")`. SVG tag names start with "svg:". */
function make(tag, attributes = {}, ...children) {
  const [name, ...classes] = tag.split(".");
  const node = name.startsWith("svg:") ? document.createElementNS(SVG_NS, name.slice(4)) : document.createElement(name);
  node.classList.add(...classes);
  set(node, attributes);
  node.append(...children);
  return node;
}

/** Sets an element's attributes. A value of null or undefined removes the attribute. */
function set(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined) node.removeAttribute(name);
    else if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value);
  }
}

/** Shows or hides an element, and returns whether it is shown. */
function show(node, shown) {
  node.toggleAttribute("hidden", !shown);
  return Boolean(shown);
}

function setText(node, text) {
  if (node.textContent === text) return;
  if (node.childNodes.length === 1) node.firstChild.data = text;
  else node.textContent = text;
}

// Gives `parent` one child element per item, in order. `create(item)` makes a child, `update(child, item)` fills it.
// A child is reused across calls as long as an item has the same `key(item, index)`.
function syncChildren(parent, items, key, create, update) {
  const before = parent.childrenByKey ?? new Map();
  const now = (parent.childrenByKey = new Map());
  items.forEach((item, i) => {
    const name = key(item, i);
    if (!now.has(name)) now.set(name, [before.get(name)?.[0] ?? create(item), item]);
  });
  for (const [name, [child]] of before) if (!now.has(name)) child.remove();
  const entries = [...now.values()];
  orderChildren(
    parent,
    entries.map(([child]) => child),
  );
  for (const [child, item] of entries) update(child, item);
}

function orderChildren(parent, children) {
  children.forEach((child, i) => {
    if (parent.children[i] !== child) parent.insertBefore(child, parent.children[i] ?? null);
  });
}

// Rich text is a list of pieces, each a string or {text, tone}. The tone is a CSS class such as "bad".
const textOf = (piece) => piece.text ?? piece;
const plainText = (richText) => richText.map(textOf).join("");

function setRichText(node, richText) {
  if (node.drawnText === richText) return;
  node.drawnText = richText;
  syncChildren(
    node,
    richText,
    (_, i) => i,
    () => make("span"),
    (span, piece) => {
      set(span, { class: piece.tone });
      setText(span, textOf(piece));
    },
  );
}

const NUMBER_FORMAT = new Intl.NumberFormat("en-US");
const formatCount = (number) => NUMBER_FORMAT.format(Math.round(number));
const clamp = (low, value, high) => Math.max(low, Math.min(value, high));

/** Returns an element's box relative to `outer`, ignoring scrolling and running animations. */
function boxOf(node, outer) {
  let [left, top] = [0, 0];
  for (let ancestor = node; ancestor && ancestor !== outer; ancestor = ancestor.offsetParent) {
    left += ancestor.offsetLeft;
    top += ancestor.offsetTop;
  }
  const [width, height] = [node.offsetWidth, node.offsetHeight];
  return {
    left,
    top,
    width,
    height,
    right: left + width,
    bottom: top + height,
    x: left + width / 2,
    y: top + height / 2,
  };
}

// Icons are SVG paths, because not every font has these symbols. A leading "F" marks a path that is filled.
// Frames and the style sheet call an icon a `sign`.
const ICONS = {
  plug: "FM14 1 4 14h6l-1 9 11-14h-7z",
  kill: "M5 5l14 14M19 5 5 19",
  freeze: "M12 2v20M3.3 7l17.4 10M3.3 17 20.7 7",
  cut: "M8.5 8.5 21 20M8.5 15.5 21 4M9 6a3 3 0 1 0 0 .1M9 18a3 3 0 1 0 0 .1",
  start: "M12 3v9M6.5 6.5a8 8 0 1 0 11 0",
  crown: "FM2 6l5.5 5L12 4l4.5 7L22 6l-2 14H4z",
  copy: "M9 9h11v11H9zM15 4H4v11",
  switch: "M4 8h15l-4-4M20 16H5l4 4",
  fence: "M6 3v18M12 3v18M18 3v18M2 9h20M2 16h20",
  order: "FM4.5 8H8V6a4 4 0 0 1 8 0v2h3.5L21 23H3zM10 8h4V6a2 2 0 0 0-4 0z",
  row: "FM3 17 15 5l4 4L7 21H3zM16.5 3.5 18 2l4 4-1.5 1.5z",
  eye: "FM0 12Q5 4 12 4t12 8q-5 8-12 8T0 12zM12 7a5 5 0 1 0 .01 0zM12 9.5a2.5 2.5 0 1 0 .01 0z",
  play: "FM6 3l15 9-15 9z",
  pause: "FM5 4h5v16H5zM14 4h5v16h-5z",
  dot: "FM12 5a7 7 0 1 0 .01 0z",
  open: "M12 4a8 8 0 1 0 .01 0z",
  done: "M4 13l5 6L20 5",
};

const newIcon = (name = "") =>
  setIcon(make("svg:svg.sign", { viewBox: "0 0 24 24", "aria-hidden": true }, make("svg:path")), name);

function setIcon(node, name) {
  const path = ICONS[name] ?? "";
  show(node, path);
  set(node.firstChild, { d: path.replace("F", ""), class: path.startsWith("F") ? "filled" : null });
  return node;
}
