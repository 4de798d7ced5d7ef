"""The public interface of the last release (offered.json): how it is listed, and how removals are detected."""

import functools
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from releases import answers, arguments, columns, commands, fields, project, python, service
from releases.shown import HOME

FOLDER = Path(__file__).parent
REFERENCE_RUNS = FOLDER / "0.3.0" / "runs"
LIST = "offered.json"
REMOVED = "removed"
"""The key of allowed removals: kind -> description of the removal -> a quotation from its line in the changelog."""
ON_A_CLUSTER = "answers on a cluster"
"""The kind that needs servers: it is checked by the test that starts the stored cluster."""


def _words_lost(before: str, now: str) -> Iterator[str]:
    known = set(now.split(", "))
    return (f"{word} is gone" for word in before.split(", ") if word not in known)


class Kind(NamedTuple):
    """One category of the interface: its names, and for each name a comma-separated description."""

    names: Callable[[], Iterable[str]]
    look: Callable[[str], str | None]
    """Returns the current description of a name, or None if the name is gone."""
    lost: Callable[[str, str], Iterable[str]] = _words_lost
    """Yields the parts of an old description that the current one lacks."""


def _all_at_once(
    offered: Callable[[], Mapping[str, str]], lost: Callable[[str, str], Iterable[str]] = _words_lost
) -> Kind:
    known = functools.cache(offered)
    return Kind(lambda: sorted(known()), lambda name: known().get(name), lost)


KINDS = {
    "python": Kind(python.names, python.look, arguments.lost),
    "commands": Kind(commands.names, commands.look),
    "answers": Kind(lambda: answers.LINES, functools.cache(answers.look)),
    ON_A_CLUSTER: Kind(lambda: answers.ON_A_CLUSTER, answers.look),
    "parameters": _all_at_once(fields.parameters, fields.lost),
    "columns": Kind(columns.names, functools.cache(columns.look)),
    "files": _all_at_once(project.files),
    "make": _all_at_once(project.make),
    "environment": _all_at_once(project.environment),
    "containers": _all_at_once(project.containers),
    "service": _all_at_once(service.routes),
    "installation": _all_at_once(project.installation),
}


STORED_FIELDS = _all_at_once(fields.stored)
"""The fields of stored data. Every release keeps its list of them, in fields.json."""


def offered() -> dict[str, dict[str, str]]:
    """Return the public interface of the installed labkit."""
    return {name: {each: kind.look(each) or "" for each in kind.names()} for name, kind in KINDS.items()}


def gone(kind: Kind, before: Mapping[str, str]) -> Iterator[str]:
    """Yield one line for each part of a release's interface that no longer exists."""
    for name, was in before.items():
        now = kind.look(name)
        if now is None:
            yield f"{name} is gone"
        elif was:
            yield from (f"{name}: {lost}" for lost in kind.lost(was, now))


def find_last_release() -> Path:
    """Return the folder of the last release, the only one that has an interface and labs."""
    (file,) = FOLDER.glob(f"*/{LIST}")
    return file.parent


def read_last_interface() -> dict[str, dict[str, Any]]:
    return json.loads((find_last_release() / LIST).read_text(encoding="utf-8"))


def list_unannounced_removals(kind: str) -> list[str]:
    """List the parts of the last release's interface that are gone without a line in the changelog."""
    interface = read_last_interface()
    removals = list(gone(KINDS[kind], interface[kind]))
    quotations = interface.get(REMOVED, {}).get(kind, {})
    changelog = (HOME / "CHANGELOG.md").read_text(encoding="utf-8")
    newer_entries = changelog.partition(f"## [{find_last_release().name}]")[0]
    announced = {removal for removal, quotation in quotations.items() if quotation and quotation in newer_entries}
    outdated = [f"delete from {REMOVED!r}, because it is not so: {line}" for line in quotations if line not in removals]
    return [removal for removal in removals if removal not in announced] + outdated


if __name__ == "__main__":
    print(json.dumps(offered(), indent=1, ensure_ascii=False))
