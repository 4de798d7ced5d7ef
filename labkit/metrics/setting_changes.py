"""The log of the server settings that change while a run is sampled."""

from collections.abc import Mapping

from labkit._internal.error_text import escape_control_characters
from labkit.results.checkers.server_settings import select_effective_settings
from labkit.results.schema import SettingChange
from labkit.results.store import Run


class SettingChangeLog:
    """Collects in `changes` each reading of a setting that differs from the node's previous one."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._latest = {
            (node.name, name): value
            for node in run.record.nodes
            for name, value in select_effective_settings(node.settings, node.role).items()
        }
        self.changes: list[SettingChange] = []

    def add_readings(self, node: str, role: str | None, settings: Mapping[str, str]) -> None:
        """Compare a node's current settings with its previous ones. Ignore those that have no effect in its role."""
        for name, value in select_effective_settings(settings, role).items():
            if self._latest.get((node, name)) != value:
                self._latest[node, name] = value
                # labkit refuses to open a run.json that contains control characters.
                text = escape_control_characters(value, "")
                self.changes.append(SettingChange(at_ns=self._run.now_ns(), node=node, name=name, value=text))
