"""Lab 2's control, which is the same fault in the other replication mode, and the comparison of their speeds."""

from dataclasses import dataclass

from labkit._internal.notices import print_notice
from labkit.errors import LabkitError
from labkit.kit.measuring import notebook_runs
from labkit.kit.row_audit import RowAudit
from labkit.labs import quorum_cost
from labkit.labs.kill_finding import read_mode, title_mode
from labkit.results.store import Run


@dataclass
class ControlExperiment:
    """The control's plan and results. The lab sets `cost`, `run` and `audit` in a with-block, which sets `failure`."""

    mode: str
    run: Run | None = None
    audit: RowAudit | None = None
    failure: str = ""
    mode_by_hand: str = ""
    cost: quorum_cost.QuorumCost | None = None

    @property
    def label(self) -> str:
        """The label for the control's load."""
        return f"lab 2 control {self.mode}"

    @property
    def cost_label(self) -> str:
        """The label for the load that alternates both modes."""
        return f"lab 2 {quorum_cost.RUN_NAME}"

    def by_mode[T](self, by_hand: T, in_control: T | None) -> dict[str, T]:
        """Return a result of each experiment by the name of its mode. Omit a control that was skipped or has failed."""
        results = {title_mode(self.mode_by_hand): by_hand}
        if self.run is not None and not self.failure and in_control is not None:
            results[title_mode(self.mode)] = in_control
        return results

    def name_runs(self, by_hand: Run) -> dict[str, Run]:
        """Return the run `by_hand` and the control's runs, by their names in warnings."""
        kills = self.by_mode(by_hand, self.run).values()
        runs = {title_mode(read_mode(run)): run for run in kills}
        return runs | {quorum_cost.RUN_NAME: self.cost.run} if self.cost else runs

    def __enter__(self) -> None:
        notebook_runs.LABELS_WITHOUT_VERDICT.update([self.label, self.cost_label])
        notebook_runs.LABELS_WITHOUT_RECORD.update([self.label, self.cost_label])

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
