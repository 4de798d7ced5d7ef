"""The interface of the checkout: notebooks, parameter files, make targets, variables, containers and extras."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml
from releases import shown
from releases.shown import HOME

from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson


def files() -> Mapping[str, str]:
    """List the notebooks with their papermill parameters, and the files in configs/."""
    found = (file for pattern in ("*.ipynb", "labs/*.ipynb") for file in (HOME / "notebooks").glob(pattern))
    notebooks = {file.relative_to(HOME).as_posix(): _parameters(file) for file in found}
    configs = (file for kind in ("*.yaml", "*.js") for file in (HOME / "configs").rglob(kind))
    return notebooks | {file.relative_to(HOME).as_posix(): "" for file in configs if "sample" not in file.parts}


def _parameters(notebook: Path) -> str:
    """List the names in the parameter cell and, for a lesson, the other parameters that it accepts from papermill."""
    cells = json.loads(notebook.read_text(encoding="utf-8"))["cells"]
    listed = "".join("".join(cell["source"]) for cell in cells if "parameters" in cell["metadata"].get("tags", []))
    names = re.findall(r"(?m)^(\w+) = ", listed)
    if notebook.name in outline.LESSONS and (lesson := load_lesson(notebook.name)).experiment:
        names += lesson.full_run_parameters()
    return ", ".join(dict.fromkeys(names))


def make() -> Mapping[str, str]:
    """List the make targets and the settable variables: those with a `?=` default, and those never assigned."""
    text = (HOME / "Makefile").read_text(encoding="utf-8")
    with_default = [name for name in re.findall(r"(?m)^(\w+)\s*\?=", text) if f"$({name})" in text]
    made = re.findall(r"(?m)^(\w+)\s*:?=", text)
    unknown = {name for name in re.findall(r"\$\((?!MAKE)([A-Z]+)\)", text) if name not in made}
    targets = [f"make {name}" for name in re.findall(r"(?m)^([a-z][a-z-]*):", text)]
    return dict.fromkeys([*targets, *(f"{name}=" for name in {*with_default, *unknown})], "")


def environment() -> Mapping[str, str]:
    """List the environment variables that labkit reads and that the manual or a help text mentions."""
    code = {file: file.read_text(encoding="utf-8") for file in (HOME / "labkit").rglob("*.py")}
    reads = re.findall(r"(?m)^(?:.*\benviron\b|[A-Z_, ]+ = ).*$", "\n".join(code.values()))
    told = "\n".join([*shown.pages().values(), *(text for file, text in code.items() if file.parent.name == "cli")])
    return dict.fromkeys((name for name in re.findall(r'"(LABKIT_\w+)"', "\n".join(reads)) if name in told), "")


def containers() -> Mapping[str, str]:
    """Return the variables of docker-compose.yaml, and each service's container name, profiles, ports and volumes."""
    text = (HOME / "docker-compose.yaml").read_text(encoding="utf-8")
    services = yaml.safe_load(text)["services"]
    found = {f"service {name}": ", ".join(_of_service(service)) for name, service in services.items()}
    return found | dict.fromkeys(re.findall(r"\$\{(\w+)", text), "")


def _of_service(service: Mapping[str, Any]) -> Iterator[str]:
    if "container_name" in service:
        yield service["container_name"]
    yield from (f"--profile {name}" for name in service.get("profiles", ()))
    yield from service.get("ports", ())
    yield from service.get("volumes", ())


def installation() -> Mapping[str, str]:
    """List the extras of a checkout or wheel, its console scripts, and the interface of its pytest plugin."""
    project = tomllib.loads((HOME / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [f"labkit[{extra}]" for extra in project["optional-dependencies"]]
    plugin = "".join(file.read_text(encoding="utf-8") for file in HOME.glob("pytest_labkit/*.py"))
    given = re.findall(r'(?:@pytest.fixture.*\ndef |addini\(\s*")([a-z]\w+)', plugin)
    return dict.fromkeys([*extras, *project["scripts"], *(f"pytest {name}" for name in given)], "")
