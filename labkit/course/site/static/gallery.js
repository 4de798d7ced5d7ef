// The gallery of recorded runs: filters, a comparison of two runs, and a dot plot of one metric across machines.
// It makes no network requests.
"use strict";
const runs = JSON.parse(document.getElementById("recorded").textContent);
const cards = [...document.querySelectorAll(".card")];
const comparable = cards.filter((card) => card.querySelector(".choose")); // unreadable runs have no checkbox
const filters = document.getElementById("filters");
const dotPlotForm = document.getElementById("spread");
const metricLabels = Object.fromEntries([...dotPlotForm.elements.figure.options].map((each) => [each.value, each.text]));

// Create an element. String children become text nodes, so a run's data cannot inject HTML.
function createNode(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

function formatNumber(value) {
  if (!Number.isFinite(value)) return "–";
  return value >= 1000 ? Math.round(value).toLocaleString("en-US") : String(Number(value.toPrecision(3)));
}

function applyFilters() {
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

function createTable(caption, head, rows, kind = "numbers") {
  const cells = (name, texts) => texts.map((text) => createNode(name, {}, text));
  const body = rows.map(([name, ...texts]) => createNode("tr", {}, createNode("th", { scope: "row" }, name), ...cells("td", texts)));
  const top = createNode("thead", {}, createNode("tr", {}, ...cells("th", head)));
  const tableElement = createNode("table", { class: kind }, createNode("caption", {}, caption), top, createNode("tbody", {}, ...body));
  return createNode("div", { class: "scrolls", tabindex: "0" }, tableElement);
}

// Build the rows that compare runs a and b: label (workload, arm and metric), both values, and the ratio b / a.
function comparisonRows(a, b) {
  const rows = [];
  for (const label of new Set([...a.headline, ...b.headline].map((row) => row.of))) {
    const [left, right] = [a, b].map((run) => run.headline.find((row) => row.of === label) || {});
    for (const name of Object.keys(metricLabels)) {
      if (left[name] === undefined && right[name] === undefined) continue;
      const ratio = formatNumber(right[name] / left[name]);
      rows.push([`${label}: ${metricLabels[name]}`, formatNumber(left[name]), formatNumber(right[name]), ratio === "–" ? ratio : `× ${ratio}`]);
    }
  }
  return rows;
}

function showComparison() {
  const chosen = comparable.filter((card) => card.querySelector(".choose input").checked).map((card) => runs[card.dataset.run]);
  for (const card of comparable) {
    const box = card.querySelector(".choose input");
    const isOtherExperiment = chosen.length > 0 && runs[card.dataset.run].experiment !== chosen[0].experiment;
    box.disabled = !box.checked && (chosen.length >= 2 || isOtherExperiment);
  }
  const status = document.getElementById("chosen");
  status.replaceChildren();
  if (chosen.length === 1) status.append("One run chosen: choose another one of the same experiment.");
  if (chosen.length < 2) return;
  status.append(createNode("a", { href: "#two-runs-side-by-side" }, "See the two side by side"));
  const [a, b] = chosen;
  const sides = chosen.map((run) => {
    const side = createNode("div", {}, createNode("h3", {}, run.page ? createNode("a", { href: run.page }, run.id) : run.id));
    side.append(createNode("p", { class: "facts" }, `${run.when} UTC · ${run.machine} · ${run.host}`));
    side.append(createNode("p", {}, run.short || run.heading, run.tag ? ` (${run.tag})` : ""));
    return side;
  });
  const names = [...new Set([...Object.keys(a.parameters), ...Object.keys(b.parameters)])];
  const differing = names.filter((name) => a.parameters[name] !== b.parameters[name]);
  const text = (run, name) => (name in run.parameters ? String(run.parameters[name]) : "–");
  const parameters = differing.map((name) => [name, text(a, name), text(b, name)]);
  document.getElementById("compared").replaceChildren(
    createNode("div", { class: "sides" }, ...sides),
    createTable("Metrics", ["", "first", "second", "second ÷ first"], comparisonRows(a, b)),
    differing.length
      ? createTable("Parameters that differ", ["", "first", "second"], parameters, "words")
      : createNode("p", {}, "No parameter differs."),
  );
}

function median(values) {
  const sorted = [...values].sort((a, b) => a - b);
  const middle = sorted.length / 2;
  return sorted.length % 2 ? sorted[Math.floor(middle)] : (sorted[middle - 1] + sorted[middle]) / 2;
}

// Draw the chosen metric with one row per workload and arm, and one dot per run. The chosen machine is highlighted.
function drawDotPlot() {
  const { experiment, figure, own } = dotPlotForm.elements;
  const rows = new Map();
  for (const run of runs.filter((each) => each.experiment === experiment.value)) {
    for (const row of run.headline) {
      if (!Number.isFinite(row[figure.value])) continue;
      if (!rows.has(row.of)) rows.set(row.of, []);
      rows.get(row.of).push({ run, value: row[figure.value] });
    }
  }
  const axisMax = Math.max(...[...rows.values()].flat().map((dot) => dot.value)) || 1;
  const strips = [...rows].map(([label, dots]) => {
    const track = createNode("div", { class: "track" });
    for (const { run, value } of dots.sort((a, b) => a.value - b.value)) {
      const isHighlighted = run.machine === own.value;
      const tooltip = `${run.machine}: ${formatNumber(value)} (${run.short})`;
      const dot = createNode("a", { class: isHighlighted ? "dot own" : "dot", title: tooltip, "aria-label": tooltip });
      if (run.page) dot.href = run.page;
      dot.style.left = `${(100 * value) / axisMax}%`;
      track.append(dot);
    }
    const machines = new Set(dots.map((dot) => dot.run.machine)).size;
    const highlighted = dots.filter((dot) => dot.run.machine === own.value).map((dot) => formatNumber(dot.value));
    const summary = `${dots.length} run${dots.length > 1 ? "s" : ""} on ${machines} machine${machines > 1 ? "s" : ""}, median `
      + formatNumber(median(dots.map((dot) => dot.value))) + (highlighted.length ? `; ${own.value}: ${highlighted.join(", ")}` : "");
    return createNode("div", { class: "strip" }, createNode("p", {}, createNode("strong", {}, label), ` ${summary}`), track);
  });
  const axis = createNode("p", { class: "axis" }, createNode("span", {}, "0"), createNode("span", {}, formatNumber(axisMax)));
  document.getElementById("strips").replaceChildren(
    ...(strips.length ? [...strips, axis] : [createNode("p", {}, "Runs of this experiment do not have this metric.")]),
  );
}

for (const element of [filters, dotPlotForm, ...document.querySelectorAll(".choose")]) element.hidden = false;
for (const form of [filters, dotPlotForm]) form.addEventListener("submit", (event) => event.preventDefault());
filters.addEventListener("input", applyFilters);
dotPlotForm.addEventListener("input", drawDotPlot);
for (const box of document.querySelectorAll(".choose input")) box.addEventListener("change", showComparison);
applyFilters();
showComparison();
drawDotPlot();
