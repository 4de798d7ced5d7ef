"""/docs: the OpenAPI document as one page that can ask every endpoint, with nothing from any other server.

The usual pages load Swagger UI from a CDN: offline, as labs often are, they stay empty.
"""

from __future__ import annotations

from html import escape
from typing import Any

_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color: #222 }
section { border: 1px solid #ccc; border-radius: 6px; padding: 0 1rem 1rem; margin: 1rem 0 }
h2 { font: bold 1.05rem ui-monospace, monospace } h2 b { color: #0072b2 }
label { display: inline-block; margin: 0 1rem .5rem 0 } label small { display: block; color: #555 }
input { font: inherit; width: 19rem } button { font: inherit }
td { padding: 0 1rem .2rem 0; vertical-align: top }
pre { background: #f4f4f4; padding: .7rem; overflow: auto; max-height: 24rem }
"""

_SCRIPT = """
document.addEventListener("submit", async event => {
  event.preventDefault();
  const form = event.target, query = new URLSearchParams();
  let path = form.dataset.path;
  for (const field of form.querySelectorAll("input")) {
    if (field.dataset.in === "path") path = path.replace(`{${field.name}}`, encodeURIComponent(field.value));
    else if (field.value !== "") query.set(field.name, field.value);
  }
  const url = path + (query.size ? `?${query}` : ""), output = form.nextElementSibling;
  output.hidden = false;
  try {
    const answer = await fetch(url), text = await answer.text();
    const isJson = answer.headers.get("content-type").includes("json");
    const said = ["server-timing", "x-limit", "x-truncated", "retry-after"].filter(name => answer.headers.has(name));
    output.textContent = [`GET ${url}`, `${answer.status} ${answer.statusText}`,
      ...said.map(name => `${name}: ${answer.headers.get(name)}`), "",
      isJson ? JSON.stringify(JSON.parse(text), null, 2) : text].join("\\n");
  } catch (error) { output.textContent = `GET ${url}\\n${error}`; }
});
"""


def page(document: dict[str, Any]) -> str:
    """The page of an OpenAPI document whose operations are all GET."""
    about = document["info"]
    operations = "".join(_operation(path, item["get"]) for path, item in document["paths"].items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(about["title"])}</title>'
        f"<style>{_STYLE}</style><h1>{escape(about['title'])}</h1><p>{escape(about['description'])}</p>"
        f'<p>For programs: <a href="openapi.json">openapi.json</a></p>{operations}<script>{_SCRIPT}</script></html>'
    )


def _operation(path: str, operation: dict[str, Any]) -> str:
    fields = "".join(_field(parameter) for parameter in operation.get("parameters", ()))
    answers = "".join(
        f"<tr><td>{status}</td><td>{escape(answer['description'])}</td></tr>"
        for status, answer in sorted(operation["responses"].items())
    )
    return (
        f"<section><h2><b>GET</b> {escape(path)}</h2><p>{escape(operation['description'])}</p>"
        f'<form data-path="{escape(path)}">{fields}<button>Ask</button></form><pre hidden></pre>'
        f"<table>{answers}</table></section>"
    )


def _field(parameter: dict[str, Any]) -> str:
    schema = parameter["schema"]
    name, default = escape(parameter["name"]), escape(str(schema.get("default", "")))
    kind = schema.get("format", schema["type"])
    bounds = [f"{word} {schema[key]}" for key, word in (("minimum", "from"), ("maximum", "to")) if key in schema]
    return (
        f"<label>{name} <small>{escape(' '.join([kind, *bounds]))}</small>"
        f'<input name="{name}" value="{default}" data-in="{parameter["in"]}"'
        f"{' required' if parameter.get('required') else ''}></label>"
    )
