// The gallery of runs: filters, two runs side by side, and how runs are spread over machines. Asks no server for anything.
"use strict";
const runs = JSON.parse(document.getElementById("recorded").textContent);
const cards = [...document.querySelectorAll(".card")];
const comparable = cards.filter((card) => card.querySelector(".choose")); // a run that cannot be read is not
const filters = document.getElementById("filters");
const spread = document.getElementById("spread");
const labels = Object.fromEntries([...spread.elements.figure.options].map((each) => [each.value, each.text]));

// An element with attributes and children; text stays text, whatever a run says.
function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

function number(value) {
  if (!Number.isFinite(value)) return "–";
  return value >= 1000 ? Math.round(value).toLocaleString("en-US") : String(Number(value.toPrecision(3)));
}

function filter() {
  const wanted = filters.elements;
  let shown = 0;
  for (const card of cards) {
    const run = runs[card.dataset.run];
    const day = run.when.slice(0, 10);
    card.hidden =
      ["experiment", "machine", "host"].some((name) => wanted[name].value && run[name] !== wanted[name].value) ||
      (wanted.from.value && day < wanted.from.value) ||
      (wanted.until.value && day > wanted.until.value);
    shown += !card.hidden;
  }
  document.getElementById("count").textContent = `${shown} of ${runs.length} runs`;
}

function table(caption, head, rows, kind = "numbers") {
  const cells = (name, texts) => texts.map((text) => make(name, {}, text));
  const body = rows.map(([name, ...texts]) => make("tr", {}, make("th", { scope: "row" }, name), ...cells("td", texts)));
  const top = make("thead", {}, make("tr", {}, ...cells("th", head)));
  const whole = make("table", { class: kind }, make("caption", {}, caption), top, make("tbody", {}, ...body));
  return make("div", { class: "scrolls", tabindex: "0" }, whole);
}

// Rows of what a and b have in common or not: workload and arm, figure, both values, b against a.
function figures(a, b) {
  const rows = [];
  for (const of of new Set([...a.headline, ...b.headline].map((row) => row.of))) {
    const [left, right] = [a, b].map((run) => run.headline.find((row) => row.of === of) || {});
    for (const name of Object.keys(labels)) {
      if (left[name] === undefined && right[name] === undefined) continue;
      const ratio = number(right[name] / left[name]);
      rows.push([`${of}: ${labels[name]}`, number(left[name]), number(right[name]), ratio === "–" ? ratio : `× ${ratio}`]);
    }
  }
  return rows;
}

function compare() {
  const chosen = comparable.filter((card) => card.querySelector(".choose input").checked).map((card) => runs[card.dataset.run]);
  for (const card of comparable) {
    const box = card.querySelector(".choose input");
    const other = chosen.length > 0 && runs[card.dataset.run].experiment !== chosen[0].experiment;
    box.disabled = !box.checked && (chosen.length >= 2 || other);
  }
  const status = document.getElementById("chosen");
  status.replaceChildren();
  if (chosen.length === 1) status.append("One run chosen: choose another one of the same experiment.");
  if (chosen.length < 2) return;
  status.append(make("a", { href: "#two-runs-side-by-side" }, "See the two side by side"));
  const [a, b] = chosen;
  const sides = chosen.map((run) => {
    const side = make("div", {}, make("h3", {}, run.page ? make("a", { href: run.page }, run.id) : run.id));
    side.append(make("p", { class: "facts" }, `${run.when} UTC · ${run.machine} · ${run.host}`));
    side.append(make("p", {}, run.short || run.heading, run.tag ? ` (${run.tag})` : ""));
    return side;
  });
  const names = [...new Set([...Object.keys(a.parameters), ...Object.keys(b.parameters)])];
  const differing = names.filter((name) => a.parameters[name] !== b.parameters[name]);
  const text = (run, name) => (name in run.parameters ? String(run.parameters[name]) : "–");
  const parameters = differing.map((name) => [name, text(a, name), text(b, name)]);
  document.getElementById("compared").replaceChildren(
    make("div", { class: "sides" }, ...sides),
    table("Figures", ["", "first", "second", "second against first"], figures(a, b)),
    differing.length
      ? table("Parameters that differ", ["", "first", "second"], parameters, "words")
      : make("p", {}, "No parameter differs."),
  );
}

function median(values) {
  const sorted = [...values].sort((a, b) => a - b);
  const middle = sorted.length / 2;
  return sorted.length % 2 ? sorted[Math.floor(middle)] : (sorted[middle - 1] + sorted[middle]) / 2;
}

function draw() {
  const { experiment, figure, own } = spread.elements;
  const rows = new Map();
  for (const run of runs.filter((each) => each.experiment === experiment.value)) {
    for (const row of run.headline) {
      if (!Number.isFinite(row[figure.value])) continue;
      if (!rows.has(row.of)) rows.set(row.of, []);
      rows.get(row.of).push({ run, value: row[figure.value] });
    }
  }
  const most = Math.max(...[...rows.values()].flat().map((dot) => dot.value)) || 1;
  const strips = [...rows].map(([of, dots]) => {
    const track = make("div", { class: "track" });
    for (const { run, value } of dots.sort((a, b) => a.value - b.value)) {
      const marked = run.machine === own.value;
      const said = `${run.machine}: ${number(value)} (${run.short})`;
      const dot = make("a", { class: marked ? "dot own" : "dot", title: said, "aria-label": said });
      if (run.page) dot.href = run.page;
      dot.style.left = `${(100 * value) / most}%`;
      track.append(dot);
    }
    const machines = new Set(dots.map((dot) => dot.run.machine)).size;
    const mine = dots.filter((dot) => dot.run.machine === own.value).map((dot) => number(dot.value));
    const words = `${dots.length} run${dots.length > 1 ? "s" : ""} on ${machines} machine${machines > 1 ? "s" : ""}, median `
      + number(median(dots.map((dot) => dot.value))) + (mine.length ? `; ${own.value}: ${mine.join(", ")}` : "");
    return make("div", { class: "strip" }, make("p", {}, make("strong", {}, of), ` ${words}`), track);
  });
  const axis = make("p", { class: "axis" }, make("span", {}, "0"), make("span", {}, number(most)));
  document.getElementById("strips").replaceChildren(
    ...(strips.length ? [...strips, axis] : [make("p", {}, "Runs of this experiment do not have this figure.")]),
  );
}

for (const element of [filters, spread, ...document.querySelectorAll(".choose")]) element.hidden = false;
for (const form of [filters, spread]) form.addEventListener("submit", (event) => event.preventDefault());
filters.addEventListener("input", filter);
spread.addEventListener("input", draw);
for (const box of document.querySelectorAll(".choose input")) box.addEventListener("change", compare);
filter();
compare();
draw();
