// The exercise card: renders a ExerciseCardView (view.py), and sends the user's clicks to the kernel.
// All text goes into text nodes, so none of it is parsed as HTML.

// Creates an element: `h("p.hint", {onclick}, child, "text")`. It skips false attributes and falsy children.
function h(name, attributes, ...content) {
  const [kind, ...classes] = name.split(".");
  const element = document.createElement(kind);
  element.className = classes.join(" ");
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...content.flat(2).filter(Boolean));
  return element;
}

const withInlineCode = (text) => text.split("`").map((part, n) => (n % 2 ? h("code", {}, part) : part));
const isNumeric = (text) => /^[+−-]?[\d,.]+( %)?( … .*)?$|^$/.test(text);

function render({ model, el }) {
  const inputs = {}; // exercise -> field -> the user's input, kept across redraws
  const root = h("div.lk-ex", { "data-lm-suppress-shortcuts": "true" });
  const body = h("div", {});
  const liveRegion = h("div.spoken", { role: "status" });
  let view, focused;
  root.append(body, liveRegion);
  el.append(root);

  const currentInputs = () => (inputs[view.name] ??= {});
  const send = (verb, target = "") => model.send({ verb, target, filled: currentInputs() });

  // A blocked button gets aria-disabled, because with `disabled` it would lose the keyboard focus.
  function button(className, label, verb, target = "", attributes = {}) {
    const isBlocked = view.is_busy && verb !== "hint" && verb !== "stop";
    const onclick = () => isBlocked || send(verb, target);
    return h(`button.${className}`, { "data-key": `${verb} ${target}`, "aria-disabled": `${isBlocked}`, onclick, ...attributes }, label);
  }
  const buttonIfOffered = (className, verb) => view.offers[verb] && button(className, view.offers[verb], verb);

  function textField(entry, verb) {
    const values = currentInputs();
    values[entry.name] ??= entry.first;
    const isText = entry.kind === "text";
    const input = h(isText ? "textarea" : "input", {
      "data-key": `field ${entry.name}`,
      name: entry.name,
      spellcheck: "false",
      autocomplete: "off",
      oninput() {
        values[entry.name] = input.value;
        fitHeight();
      },
      onkeydown: (event) => event.key === "Enter" && !isText && !view.is_busy && send(verb),
    });
    const fitHeight = () => isText && (input.rows = Math.min(12, Math.max(2, input.value.split("\n").length)));
    input.value = values[entry.name];
    fitHeight();
    return h(`label.entry.${entry.kind}`, {}, h("span", {}, entry.label), input);
  }

  function choiceField(entry) {
    const values = currentInputs();
    const chosen = (values[entry.name] ?? "").split(",").filter((word) => entry.choices.includes(word));
    values[entry.name] = chosen.join(",");
    const options = entry.choices.map((word) => {
      const isOn = chosen.includes(word);
      const others = entry.kind === "one" ? [] : chosen.filter((other) => other !== word);
      const onclick = () => {
        values[entry.name] = (isOn ? others : [...others, word]).join(",");
        draw();
      };
      return h("button.option", { "data-key": `${entry.name} ${word}`, "aria-pressed": `${isOn}`, onclick }, word);
    });
    const group = { role: "group", "aria-label": entry.label };
    return h(`div.entry.${entry.kind}`, group, h("span", {}, entry.label), h("div.row", {}, options));
  }

  const inputFields = (entries, verb) => entries.map((entry) => (entry.choices.length ? choiceField(entry) : textField(entry, verb)));

  function tabs() {
    const tab = (each) =>
      button(
        "tab",
        [
          h("b", {}, each.is_solved && h("span.solved", { "aria-label": "solved" }, "✓ "), each.title),
          h("small", {}, h(`span.${each.difficulty}`, {}, each.difficulty), ` · ${each.minutes} min`),
        ],
        "open",
        each.name,
        { "aria-current": `${each.name === view.name}` },
      );
    return h("div.tabs", {}, h("span.heading", {}, "Exercises"), view.tabs.map(tab), h("span.tally", {}, view.tally));
  }

  function sqlConsole() {
    const server = (each) =>
      h(
        "div.server",
        {},
        each.is_running ? button("plain", `Run on ${each.name}`, "sql", each.name) : h("span.down", {}, `${each.name} is down`),
        h("small", {}, `port ${each.port} · `, button("link", "log", "log", each.name, { "aria-label": `log of ${each.name}` })),
      );
    const printout = (each) => h("div", {}, h("small", {}, each.source), h("pre", { tabindex: 0 }, each.text || "(nothing)"));
    return h(
      "div.console",
      {},
      textField({ name: "sql", label: "SQL, as in psql", kind: "text", first: view.first_sql }),
      h("div.row.top", {}, button("plain", "Run on all", "sql"), view.servers.map(server)),
      view.printed.length > 0 && h("div.printed", {}, view.printed.map(printout)),
    );
  }

  function worksheet({ caption, heads, rows }) {
    const columnClasses = heads.map((_, n) => (rows.every((row) => isNumeric(row[n])) ? "figure" : "words"));
    const line = (kind, cells) => h("tr", {}, cells.map((cell, n) => h(`${kind}.${columnClasses[n]}`, {}, cell)));
    const table = h("table", {}, h("thead", {}, line("th", heads)), h("tbody", {}, rows.map((row) => line("td", row))));
    return [h("p.faint", {}, caption), h("div.sheet", { tabindex: 0 }, table)];
  }

  function solvedPanel(solved) {
    let next = h("b", {}, solved.next_words);
    if (solved.next_lesson) next = lessonLink(solved);
    else if (solved.next_name) next = button("main", solved.next_words, "open", solved.next_name, { "data-key": "next" });
    const explanation = [
      h("p", {}, withInlineCode(solved.explanation)),
      solved.caution && h("p", {}, h("b", {}, "Note: "), withInlineCode(solved.caution)),
      h("p.faint", {}, "A model solution"),
      solved.solution_is_code ? h("pre.solution", {}, solved.solution) : h("p", {}, withInlineCode(solved.solution)),
    ];
    if (view.remarks.length) return h("div.reward", {}, h("p.won", {}, "✓ Solved"), explanation, h("div.row", {}, next));
    const values = currentInputs();
    const remember = { open: values.unfolded === "yes", ontoggle: (event) => (values.unfolded = event.target.open ? "yes" : "") };
    const earlier = h("details", remember, h("summary", {}, "You have solved this one. Show the explanation"), explanation);
    return h("div.reward", {}, earlier, h("div.row", {}, next));
  }

  // With the data-commandlinker attributes, JupyterLab opens the lesson in a new tab without reloading the page.
  function lessonLink({ next_lesson, next_words }) {
    const here = location.pathname.match(/^(.*\/tree\/)(.*\/)?[^/]+\.ipynb$/);
    if (!here) return h("a.next", { href: next_lesson, target: "_blank" }, next_words);
    const path = decodeURIComponent(here[2] ?? "") + next_lesson;
    const command = { "data-commandlinker-command": "docmanager:open", "data-commandlinker-args": JSON.stringify({ path }) };
    return h("a.next", { href: next_lesson, target: "_blank", ...command }, next_words);
  }

  function draw() {
    view = model.get("view");
    const active = document.activeElement;
    focused = root.contains(active) ? [active.dataset.key, active.selectionStart, active.selectionEnd] : [];
    const startsWithRun = !view.answers.length && view.offers.make;
    const isJustSolved = view.reward && view.remarks.length > 0;
    const first = startsWithRun ? "make" : view.offers.check ? "check" : "start";
    const rest = ["stop", "check", "make", "sample"].filter((verb) => verb !== first);
    const parts = [
      h("p.task", {}, withInlineCode(view.task)),
      view.servers.length > 0 && sqlConsole(),
      view.worksheet && worksheet(view.worksheet),
      view.about && h("p.faint.about", {}, view.about),
      view.blanks.length > 0 && h("div.row.entries", {}, inputFields(view.blanks, "make")),
      view.answers.length > 0 && h("div.row.entries", {}, inputFields(view.answers, "check")),
      h(
        "div.row",
        {},
        buttonIfOffered(isJustSolved ? "plain" : "main", first),
        rest.map((verb) => buttonIfOffered("plain", verb)),
        !isJustSolved && button("plain", "Hint", "hint"),
        view.offers.end && h("span.aside", {}, buttonIfOffered("link", "start"), buttonIfOffered("link", "end")),
      ),
      view.waiting && h("p.waiting", {}, `${view.waiting} …`),
      view.problem && h("p.problem", {}, view.problem),
      view.remarks.map((each) => h(each.is_right ? "p.remark.right" : "p.remark.not-yet", {}, withInlineCode(each.words))),
      view.hints.map((hint) => h("p.hint", {}, h("b", {}, "Hint: "), withInlineCode(hint))),
      view.reward && solvedPanel(view.reward),
    ];
    body.replaceChildren(tabs(), h("div.body", {}, parts));
    const announcement = [view.waiting, view.problem, ...view.remarks.map((each) => each.words), ...view.hints].join(" ");
    if (liveRegion.textContent !== announcement) liveRegion.textContent = announcement;
    const toFocus = [...root.querySelectorAll("[data-key]")].find((each) => each.dataset.key === focused[0]);
    toFocus?.focus({ preventScroll: true });
    toFocus?.setSelectionRange?.(focused[1], focused[2]);
  }

  // Postpone redraws while the mouse button is down: replacing the pressed element would swallow the click.
  let isPressed = false;
  let isStale = false;
  const redraw = () => (isPressed ? (isStale = true) : draw());
  const release = () =>
    setTimeout(() => {
      isPressed = false;
      if (isStale) draw();
      isStale = false;
    });
  root.addEventListener("pointerdown", () => (isPressed = true));
  for (const kind of ["pointerup", "pointercancel", "pointerleave"]) root.addEventListener(kind, release);
  model.on("change:view", redraw);
  draw();
  send("open");
  return () => model.off("change:view", redraw);
}

export default { render };
