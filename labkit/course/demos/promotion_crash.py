"""Demo: delete standby.signal, promote the replica, read the crash in its log, and repair it."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.html_charts import Chart
from labkit.analysis.html_charts.markup import tag
from labkit.course.demos.base import Demo, DemoButton, DemoView
from labkit.experiments.promotion_crash.runner import (
    PromotionResult,
    attempt_promotion,
    damage_standby_signal,
    start_as_replica,
)
from labkit.kit.temporary.factory import cluster


@dataclass(frozen=True)
class TerminalTranscript(Chart):
    """A transcript of commands and their output."""

    lines: tuple[str, ...]

    def html(self) -> Markup:
        return tag("pre", "\n".join(self.lines), style="white-space:pre-wrap;margin:0")


class PromotionCrashDemo(Demo):
    """A demo in which the student makes a replica's promotion crash, and then repairs the replica."""

    title = "Crash a promotion"
    introduction = "A primary and a replica of your own."
    startup_status = "creating two servers (4 s)"

    @contextlib.contextmanager
    def run_servers_and_load(self) -> Iterator[None]:
        with cluster(replicas=1) as servers:
            self._replica = servers.replicas()[0]
            self._has_standby_signal, self._log_read = True, False
            self._promotion: PromotionResult | None = None
            self._lines: list[str] = []
            yield

    def current_view(self) -> DemoView:
        status, hint, buttons = self._choose_status_hint_and_buttons()
        return DemoView(status, hint, TerminalTranscript(tuple(self._lines)) if self._lines else None, buttons)

    def _choose_status_hint_and_buttons(self) -> tuple[str, str, list[DemoButton]]:
        name = self._replica.name
        if not self._replica.control.running():
            if not self._log_read:
                read = DemoButton("Read the server's log", self._read_log)
                return f"{name} has crashed.", "Does the client's error message say why?", [read]
            repair = DemoButton("Put the file back, and start", self._restore_standby_signal, f"starting {name}")
            return "The log shows the reason.", "The data is unharmed: only an empty file is missing.", [repair]
        if self._replica.role() == "primary":
            return f"{name} is a primary.", "The promotion itself has deleted standby.signal.", []
        promote = DemoButton("SELECT pg_promote()", self._promote_replica, f"promoting {name}")
        if not self._has_standby_signal:
            return f"The file is gone, and {name} is still a replica.", "All looks well. Now promote it.", [promote]
        if self._promotion is not None:
            return f"{name} is a replica again.", "Promote the replica again.", [promote]
        delete = DemoButton("rm standby.signal", self._delete_standby_signal)
        return f"{name} is a replica.", "Delete standby.signal. Will the server notice?", [delete]

    def _delete_standby_signal(self) -> None:
        damage_standby_signal(self._replica, "deleted")
        self._has_standby_signal = False
        self._lines.append("$ rm standby.signal")

    def _promote_replica(self) -> None:
        self._promotion = attempt_promotion(self._replica)
        self._lines += ["=# SELECT pg_promote();", self._promotion.client]

    def _read_log(self) -> None:
        self._log_read = True
        log = self._promotion.log if self._promotion is not None else self._replica.control.log_tail(5).splitlines()
        self._lines = ["The server's log:", *log]

    def _restore_standby_signal(self) -> None:
        start_as_replica(self._replica)
        self._has_standby_signal = True
        self._lines = ["$ touch standby.signal", "$ pg_ctl start"]
