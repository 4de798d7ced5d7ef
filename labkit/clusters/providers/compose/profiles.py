"""The profiles that `docker compose` needs in order to load a running project. No label records them."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import yaml

from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL


class _ComposeLoader(yaml.SafeLoader):
    """A loader that accepts Compose's tags `!reset` and `!override`."""


def _construct_untagged(loader: yaml.SafeLoader, node: yaml.Node) -> Any:
    if isinstance(node, yaml.MappingNode):
        return loader.construct_mapping(node, deep=True)
    return loader.construct_sequence(node, deep=True) if isinstance(node, yaml.SequenceNode) else node.value


_ComposeLoader.add_constructor("!reset", lambda _loader, _node: None)
_ComposeLoader.add_constructor("!override", _construct_untagged)


def find_dependency_profiles(labels: Mapping[str, str], started: Collection[str]) -> list[str] | None:
    """Return a profile of each `started` service that has any, and on which another one depends.

    Compose rejects a dependency in an inactive profile, even with --no-deps. `labels` are those of any container of the
    project. Returns None if its files do not tell: they may be on another machine, or use `include`.
    """
    try:
        services = _read_services(labels[f"{PROJECT_LABEL}.config_files"].split(","))
        dependencies = {name for service in started for name in services[service].get("depends_on") or ()}
        profiles = [services[name].get("profiles") for name in dependencies.intersection(started)]
    except OSError, ValueError, LookupError, TypeError, AttributeError, yaml.YAMLError:
        return None
    return sorted({str(names[0]) for names in profiles if names})


def _read_services(files: Collection[str]) -> dict[str, dict[str, Any]]:
    """Return the services of Compose files, of which later ones add dependencies and replace other keys."""
    services: dict[str, dict[str, Any]] = {}
    for file in files:
        content = yaml.load(Path(file).read_text(encoding="utf-8"), _ComposeLoader) or {}
        for name, changes in (content.get("services") or {}).items():
            earlier, later = services.get(name, {}), changes or {}
            dependencies = [*earlier.get("depends_on", ()), *(later.get("depends_on") or ())]
            services[name] = earlier | later | {"depends_on": dependencies}
    return services
