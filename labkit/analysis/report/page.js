// Interactive features of a report: copying, sorting, tooltips and zoom. All content is readable without this script.
"use strict";
const SIZE = 10000; // width and height of a plot's SVG viewBox
const all = (selector, within = document) => [...within.querySelectorAll(selector)];

function make(name, className = "", text = "") {
  return Object.assign(document.createElement(name), { className, textContent: text });
}

function button(className, text, action) {
  const made = Object.assign(make("button", className, text), { type: "button" });
  made.addEventListener("click", () => action(made));
  return made;
}

// Sections: following a link expands its target, and printing expands all sections.
function reveal(hash) {
  const target = hash && document.getElementById(decodeURIComponent(hash.slice(1)));
  if (!target) return;
  for (let each = target.closest("details"); each; each = each.parentElement.closest("details")) each.open = true;
  target.scrollIntoView();
}
addEventListener("hashchange", () => reveal(location.hash));
for (const link of all('a[href^="#"]')) link.addEventListener("click", () => reveal(link.hash));
reveal(location.hash);
let folded = [];
addEventListener("beforeprint", () => (folded = all("details.section:not([open])")).forEach((each) => (each.open = true)));
addEventListener("afterprint", () => folded.forEach((each) => (each.open = false)));

// Copy buttons.
function copyButton(what, text) {
  const made = button("copy", "", async () => {
    try {
      await navigator.clipboard.writeText(text());
    } catch {
      // navigator.clipboard is unavailable on pages served over plain HTTP.
      const field = document.body.appendChild(make("textarea", "offstage", text()));
      field.select();
      const done = document.execCommand("copy");
      field.remove();
      made.focus();
      if (!done) return;
    }
    made.classList.add("done");
    setTimeout(() => made.classList.remove("done"), 1500);
  });
  made.ariaLabel = made.title = `Copy ${what}`;
  return made;
}
for (const code of all(".command code")) code.after(copyButton("the command", () => code.textContent));

// Tables: clicking a column header cycles through ascending, descending and original order.
const UNITS = { µs: 1e-6, ms: 1e-3, min: 60, kB: 1e3, MB: 1e6, GB: 1e9, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30 };
function parseQuantity(text) {
  const found = text.replaceAll("−", "-").match(/^[×<>≤≥\s]*([+-]?\d[\d,]*\.?\d*)(?![\w/])\s*(\S*)/);
  return found ? Number(found[1].replaceAll(",", "")) * (UNITS[found[2]] ?? 1) : NaN;
}

// Return the cells as a matrix. A cell that spans several rows or columns appears at each position.
function grid(rows) {
  const found = rows.map(() => []);
  rows.forEach((row, y) => {
    let x = 0;
    for (const cell of all(":scope > :not(.tools)", row)) {
      while (found[y][x]) x++;
      for (const line of found.slice(y, y + cell.rowSpan)) for (let i = 0; i < cell.colSpan; i++) line[x + i] = cell;
    }
  });
  return found;
}

// Join cells with tabs for a spreadsheet. Escape text that it would otherwise evaluate as a formula.
function toTabSeparated(cells) {
  const texts = cells.map((cell) => cell.textContent.trim().replace(/\s+/g, " "));
  return texts.map((text) => (/^["=@+-]/.test(text) && !/^[+-][\d,.]+( %)?$/.test(text) ? `'${text}` : text)).join("\t");
}

function sortable(table) {
  const [body, heads] = [table.tBodies[0], all("thead tr", table)];
  const rows = [...body.rows];
  const cells = new Map(grid(rows).map((line, y) => [rows[y], line]));
  const head = grid(heads);
  const whole = () => [...head, ...[...body.rows].map((row) => cells.get(row))].map(toTabSeparated).join("\n");
  const tool = (row, name, ...content) => row.appendChild(make(name, "tools")).append(...content);
  for (const row of rows) tool(row, "td", copyButton("this row", () => toTabSeparated(cells.get(row))));
  for (const row of heads) tool(row, "th", row === heads.at(-1) ? copyButton("the table", whole) : "");
  if (rows.length < 2) return;

  function sort(column, cell) {
    const order = { ascending: "descending", descending: null }[cell.ariaSort] ?? (cell.ariaSort ? null : "ascending");
    for (const each of all("th", table)) each.ariaSort = each === cell ? order : null;
    for (const row of rows) {
      // Sorting separates rows that share a label through rowspan, so give each row its own copy.
      const own = [...new Set(cells.get(row))].map((each) => Object.assign(each.cloneNode(true), { rowSpan: 1 }));
      row.replaceChildren(...own, row.lastElementChild);
    }
    const text = (row) => cells.get(row)[column]?.textContent.trim() ?? "";
    const kind = (said) => (/^–?$/.test(said) ? 2 : Number(Number.isNaN(parseQuantity(said)))); // numbers, words, unknown
    const compare = (a, b) =>
      kind(a) - kind(b) ||
      (order === "ascending" ? 1 : -1) * (parseQuantity(a) - parseQuantity(b) || a.localeCompare(b, "en", { numeric: true }));
    body.append(...(order ? [...rows].sort((a, b) => compare(text(a), text(b))) : rows));
  }
  (head[0] ?? []).forEach((_, column) => {
    const cell = head.map((line) => line[column]).findLast((each) => each?.textContent.trim() && each.colSpan === 1);
    if (cell) cell.replaceChildren(button("sort", cell.textContent, () => sort(column, cell)));
  });
}
all(".scrolls table:has(tbody tr)").forEach(sortable);

// Plots: clicking a legend entry hides or shows its series or arm.
function makeLegendToggle(key, scope) {
  const toggle = () => {
    const off = key.ariaPressed === "true";
    for (const each of all("[data-name]", scope)) {
      if (each.dataset.name !== key.dataset.name) continue;
      if (each.role === "button") each.ariaPressed = String(!off);
      else each.classList.toggle("off", off);
    }
  };
  Object.assign(key, { role: "button", tabIndex: 0, ariaPressed: "true", title: "Hide or show" });
  key.addEventListener("click", toggle);
  key.addEventListener("keydown", (event) => ["Enter", " "].includes(event.key) && (event.preventDefault(), toggle()));
}
for (const key of all(":is(figure.plot, .panels) .legend [data-name]")) makeLegendToggle(key, key.closest("figure"));
for (const views of all(".views:has(.area)")) {
  const arms = new Set(all(".plot[data-name]", views).map((plot) => plot.dataset.name));
  const line = make("div", "legend arms");
  for (const arm of arms.size > 1 ? arms : []) {
    const key = line.appendChild(make("span", "", arm));
    key.dataset.name = arm;
    makeLegendToggle(key, views);
  }
  line.append(make("small", "", "Point at a plot to read it, drag to zoom."));
  views.querySelector("figure").before(line);
  if (views.matches(".choice")) views.prepend(line); // each radio button must stay adjacent to its chart
}

// Parse a plot's data-x or data-y attribute. Return converters between a fraction of the axis length and a value.
function axis(described) {
  const [first, last, kind, ...unit] = described.split(" ");
  const [to, from] = kind === "log" ? [Math.log, Math.exp] : [Number, Number];
  const [low, high] = [to(first), to(last)];
  const value = (share) => from(low + share * (high - low));
  const say = (share, most) => {
    // Round to the resolution of the SVG coordinates.
    const step = 10 ** Math.ceil(Math.log10(value(share + 1 / SIZE) - value(share)));
    const rounded = Math.round(value(share) / step) * step + 0;
    return `${rounded.toLocaleString("en-US", { maximumSignificantDigits: most })} ${unit.join(" ")}`.trim();
  };
  return { value, say, share: (at) => (to(at) - low) / (high - low) };
}

// The visible x range of each plot, as fractions of its full width.
const spans = new Map();
const spanOf = (area) => spans.get(area) ?? [0, 1];

function shareAt(area, clientX) {
  const [{ left, width }, [from, until]] = [area.getBoundingClientRect(), spanOf(area)];
  return from + Math.min(1, Math.max(0, (clientX - left) / width)) * (until - from);
}

function points(path) {
  const pairs = [...path.getAttribute("d").matchAll(/(\d+) (\d+)/g)];
  return pairs.map(([, x, y]) => ({ x: x / SIZE, y: 1 - y / SIZE }));
}

// Return the tooltip for the pointer's position: the text of a nearby dot, or else the nearest point of every series.
function tooltipAt(area, event) {
  const [x, y, at] = [axis(area.dataset.x), axis(area.dataset.y), shareAt(area, event.clientX)];
  const away = (dot) => {
    const box = dot.getBoundingClientRect();
    return Math.hypot(box.x + box.width / 2 - event.clientX, box.y + box.height / 2 - event.clientY);
  };
  const [dot] = all(".dot:not(.off, .outside)", area).sort((a, b) => away(a) - away(b));
  if (dot && away(dot) < 20) return { x: null, lines: [dot.dataset.tooltip] };
  const found = all("g:not(.off) > path:not(.range)", area).flatMap((path) => {
    const [name, every] = [path.parentElement.dataset.name, points(path)];
    if (!path.matches(".columns")) {
      return [{ name, ...every.reduce((a, b) => (Math.abs(b.x - at) < Math.abs(a.x - at) ? b : a)) }];
    }
    const i = every.findIndex((corner, i) => i % 4 === 1 && corner.x <= at && at <= every[i + 1].x);
    return i < 0 ? [] : [{ name, x: (every[i].x + every[i + 1].x) / 2, y: every[i].y }];
  });
  if (!found.length) return null;
  const nearest = found.reduce((a, b) => (Math.abs(b.x - at) < Math.abs(a.x - at) ? b : a)).x;
  const lines = found.map((each) => {
    const elsewhere = Math.abs(each.x - nearest) > 0.02 ? ` (at ${x.say(each.x, 4)})` : "";
    return `${each.name ? `${each.name}: ` : ""}${each.y === 1 ? "≥ " : ""}${y.say(each.y, 3)}${elsewhere}`;
  });
  return { x: nearest, lines: [`at ${x.say(nearest, 4)}`, ...lines] };
}

const [tip, cursor, band] = [make("div", "tip"), make("span", "cursor"), make("span", "band")];
function showTooltip(area, event) {
  const [read, [from, until]] = [tooltipAt(area, event), spanOf(area)];
  if (!read) return hideTooltip();
  tip.replaceChildren(...read.lines.map((line) => make("div", "", line)));
  document.body.append(tip);
  tip.style.left = `${Math.max(0, Math.min(event.clientX + 14, document.documentElement.clientWidth - tip.offsetWidth))}px`;
  tip.style.top = `${scrollY + Math.max(0, event.clientY - tip.offsetHeight - 10)}px`;
  if (read.x === null || read.x < from || read.x > until) return cursor.remove();
  cursor.style.left = `${(100 * (read.x - from)) / (until - from)}%`;
  area.append(cursor);
}

function hideTooltip() {
  tip.remove();
  cursor.remove();
}

// The positions of a plot's elements before zooming.
const places = new WeakMap();
function showRange(area, [from, until]) {
  const [x, zoomed] = [axis(area.dataset.x), until - from < 1];
  const place = (share) => (share - from) / (until - from);
  spans.set(area, [from, until]);
  area.querySelector("svg").setAttribute("viewBox", `${from * SIZE} 0 ${(until - from) * SIZE} ${SIZE}`);
  for (const tick of all(".x.near", area)) tick.remove();
  for (const each of all(":scope > :is(.x, .dot, .label, .moment, .span)", area)) {
    if (!places.has(each)) places.set(each, [each.style.left, each.style.width].map((at) => parseFloat(at) / 100 || 0));
    const [left, width] = places.get(each);
    const [begin, end] = [place(left), place(left + width)];
    each.classList.toggle("outside", begin > 1 || end < 0 || (zoomed && each.matches(".x")));
    each.style.left = `${100 * Math.max(0, begin)}%`;
    if (width) each.style.width = `${100 * (Math.min(1, end) - Math.max(0, begin))}%`;
  }
  if (!zoomed) return;
  const least = (x.value(until) - x.value(from)) / (area.offsetWidth < 200 ? 3 : 7);
  const step = [1, 2, 5, 10].map((size) => size * 10 ** Math.floor(Math.log10(least))).find((size) => size >= least);
  for (let i = Math.ceil(x.value(from) / step); i * step <= x.value(until); i++) {
    const tick = area.appendChild(make("span", "x near", (i * step + 0).toLocaleString("en-US", { maximumSignificantDigits: 6 })));
    tick.style.left = `${100 * place(x.share(i * step))}%`;
  }
}

// Zoom all plots of a figure to the same x range. Without `values`, reset the zoom.
function zoom(inner, values) {
  const figure = inner.closest(".overview") ?? inner; // the metrics of an overview share their time axis
  for (const area of all(".area", figure)) {
    const shares = values?.map((value) => Math.min(1, Math.max(0, axis(area.dataset.x).share(value))));
    showRange(area, shares && shares[1] > shares[0] ? shares : [0, 1]);
  }
  figure.querySelector(".back")?.remove();
  if (!values) return;
  const back = button("back", "show all", () => zoom(figure));
  if (inner === figure) figure.querySelector(".axis").before(back);
  else inner.querySelector("figcaption").append(back);
}

for (const area of all(".area[data-x]")) {
  let began = null;
  for (const dot of all(".dot", area)) {
    dot.dataset.tooltip = dot.title;
    dot.removeAttribute("title");
  }
  const end = () => {
    began = null;
    band.remove();
  };
  area.addEventListener("pointerdown", (event) => {
    if (event.button) return;
    began = event.clientX;
    area.setPointerCapture(event.pointerId);
    showTooltip(area, event);
  });
  area.addEventListener("pointermove", (event) => {
    showTooltip(area, event);
    if (began === null) return;
    const { left, right } = area.getBoundingClientRect();
    const [from, until] = [Math.max(left, Math.min(began, event.clientX)), Math.min(right, Math.max(began, event.clientX))];
    Object.assign(area.appendChild(band).style, { left: `${from - left}px`, width: `${until - from}px` });
  });
  area.addEventListener("pointerup", (event) => {
    const shares = [began ?? event.clientX, event.clientX].map((at) => shareAt(area, at)).sort((a, b) => a - b);
    if (began !== null && Math.abs(event.clientX - began) > 6 && shares[1] - shares[0] > 5 / SIZE) {
      zoom(area.closest("figure"), shares.map(axis(area.dataset.x).value));
      hideTooltip();
    }
    end();
  });
  area.addEventListener("pointercancel", () => (end(), hideTooltip()));
  area.addEventListener("pointerleave", (event) => event.pointerType === "mouse" && hideTooltip());
  area.addEventListener("dblclick", () => zoom(area.closest("figure")));
}
addEventListener("pointerdown", hideTooltip, { capture: true }); // a touch does not hide the tooltip on pointerleave
