"""The targets of thresholds (a workload on an arm, or one kind of trial), and a check for unmatched thresholds."""

from collections.abc import Sequence
from dataclasses import dataclass

from labkit._internal.names import PRIMARY_ONLY, shorten_arm_name
from labkit.analysis.formatting import arm_label
from labkit.analysis.statistics.load_conditions import Conditions, describe_conditions
from labkit.analysis.thresholds.parser import TRIAL_METRICS, Threshold, format_threshold_error
from labkit.results.schema import BLOCK_CLASSES, Block, FailoverBlockBase, LoadBlock, RouteBlock

_MAX_NAMES_SHOWN = 12
_NO_BASELINE_MESSAGE = "this run has no baseline arm to compare with; for a change between runs use `labkit compare`"
NO_COUNTERPART_MESSAGE = "measured in only the baseline or the candidate, so there is no change to evaluate"


@dataclass(frozen=True)
class ThresholdTarget:
    """The measurement that a threshold is checked on: one workload on one arm, or failover trials with equal settings.

    `names` holds the workload and the arm, or the settings of trials, followed by any conditions, such as "4 users".
    """

    names: tuple[str, ...]

    @classmethod
    def for_load(cls, workload: str, arm: str, vus: float | None = None) -> ThresholdTarget:
        return cls((workload, arm)).with_conditions({"vus": vus or 0.0})

    def with_conditions(self, conditions: Conditions) -> ThresholdTarget:
        """Return a copy with a further name for each condition. A comma would separate two names in a threshold."""
        return ThresholdTarget((*self.names, *(phrase.replace(",", "") for phrase in describe_conditions(conditions))))

    def with_arm(self, arm: str) -> ThresholdTarget:
        """Return a copy of this target with the same workload and conditions, but another arm."""
        return ThresholdTarget((self.names[0], arm, *self.names[2:]))

    def is_selected_by(self, threshold: Threshold) -> bool:
        """Return whether this target has every name in the threshold's prefix, as in `replicas: p99 < 5 ms`."""
        aliases = [*self.names, *map(arm_label, self.names), *(["primary"] if PRIMARY_ONLY in self.names else [])]
        parts = {part.strip() for name in aliases for part in name.casefold().split(",")}
        return set(map(shorten_arm_name, parts)) >= set(map(shorten_arm_name, threshold.names))

    def format_short_title(self, all_targets: Sequence[ThresholdTarget]) -> str:
        """Return a short title that tells this target apart from `all_targets`.

        Names that all targets share are omitted: if all have the same workload, the title is just the arm, such as
        `replicas`. If there is only one target, no name is omitted.
        """
        distinguishing = [name for name in self.names if not all(name in other.names for other in all_targets)]
        return ", ".join(map(arm_label, distinguishing or self.names))


def has_failover_trials(experiment: str) -> bool:
    return issubclass(BLOCK_CLASSES.get(experiment, Block), FailoverBlockBase)


def repeats_one_load_per_round(experiment: str) -> bool:
    """Return whether every round of the experiment repeats the same load.

    This excludes max-throughput, which varies the rate, and routing, which injects faults.
    """
    kind = BLOCK_CLASSES.get(experiment, Block)
    return issubclass(kind, LoadBlock) and not issubclass(kind, RouteBlock) and experiment != "max-throughput"


def list_unmatched_threshold_errors(
    thresholds: Sequence[Threshold],
    experiment: str,
    targets: Sequence[ThresholdTarget] | None,
    compared: Sequence[ThresholdTarget] | None,
    no_baseline_message: str = _NO_BASELINE_MESSAGE,
) -> list[str]:
    """Return an error message for each threshold that matches no workload, arm or kind of trial.

    `compared` lists the targets that have a baseline. A threshold on a relative change can match only those. Pass None
    for `targets` or `compared` if they are not known yet.
    """
    errors = []
    for threshold in thresholds:
        problem = _explain_mismatch(threshold, experiment, targets)
        if not problem and threshold.of == "change" and compared is not None:
            problem = "" if any(target.is_selected_by(threshold) for target in compared) else no_baseline_message
        if problem:
            errors.append(format_threshold_error(threshold.text, problem))
    return errors


def _explain_mismatch(threshold: Threshold, experiment: str, targets: Sequence[ThresholdTarget] | None) -> str:
    has_trials = has_failover_trials(experiment)
    if not has_trials and not repeats_one_load_per_round(experiment):
        supported = ", ".join(
            name for name in BLOCK_CLASSES if has_failover_trials(name) or repeats_one_load_per_round(name)
        )
        return f"{experiment} takes no thresholds; these experiments do: {supported}"
    if (threshold.metric in TRIAL_METRICS) != has_trials:
        metrics = ", ".join(TRIAL_METRICS) if has_trials else "requests/s, mean, percentiles, max and errors"
        return f"{experiment} has no such metric; it has {metrics}"
    if targets is not None and not any(target.is_selected_by(threshold) for target in targets):
        names = [*dict.fromkeys(arm_label(name) for target in targets for name in target.names)]
        available = ", ".join(names[:_MAX_NAMES_SHOWN]) + (" and more" if len(names) > _MAX_NAMES_SHOWN else "")
        return f"no measurement is named {' and '.join(threshold.names)}; there are: {available}"
    return ""
