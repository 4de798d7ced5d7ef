"""Lab 2's control, which is the same fault in the other replication mode."""

from __future__ import annotations

from dataclasses import dataclass

from labkit._internal.progress import print_notice
from labkit.course.labs.kill_finding import title_mode
from labkit.errors import LabkitError
from labkit.kit.measuring import notebook_runs
from labkit.kit.row_audit import RowAudit
from labkit.results.store import Run


@dataclass
class ControlExperiment:
    """The control's plan and results. The lab sets `run` and `audit` in a with-block, which records any `failure`."""

    mode: str
    run: Run | None = None
    audit: RowAudit | None = None
    failure: str = ""
    mode_by_hand: str = ""

    @property
    def label(self) -> str:
        """The label for the control's load."""
        return f"lab 2 control {self.mode}"

    @property
    def runs(self) -> dict[str, Run]:
        """The control's run, by its name in warnings; empty if the control was skipped or has failed."""
        return {"control": self.run} if self.run is not None and not self.failure else {}

    def by_mode[T](self, by_hand: T, in_control: T | None) -> dict[str, T]:
        """Return a result of each experiment by the name of its mode. Omit a control that was skipped or has failed."""
        results = {title_mode(self.mode_by_hand): by_hand}
        if self.runs and in_control is not None:
            results[title_mode(self.mode)] = in_control
        return results

    def __enter__(self) -> None:
        notebook_runs.LABELS_WITHOUT_VERDICT.add(self.label)
        notebook_runs.LABELS_WITHOUT_RECORD.add(self.label)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if error is None:
            print_notice(f"The control has finished. {self.audit}")
            return False
        if not isinstance(error, LabkitError):  # labkit also raises a server's errors as its own
            self.failure = type(error).__name__ if isinstance(error, Exception) else "it was interrupted"
            return False
        self.failure = error.reason.partition("\n")[0].rstrip(".: ") or type(error).__name__
        print_notice(f"The control failed, and the lab goes on without it: {error}", stderr=True)
        return True
