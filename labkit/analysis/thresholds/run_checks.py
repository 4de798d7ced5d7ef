"""`labkit.expect`: checks thresholds on recorded runs."""

import itertools
from collections.abc import Sequence

from labkit.analysis.statistics.run_pairing import explain_duplicate_run
from labkit.analysis.thresholds import evaluation, parser
from labkit.analysis.thresholds.parser import Threshold
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.errors import BadInput
from labkit.results.run_selection import RunReference, open_exact_run, resolve_runs
from labkit.results.store import Run


def expect(
    run: RunReference | Sequence[RunReference],
    *thresholds: str,
    against: RunReference | Sequence[RunReference] = (),
    strict: bool = True,
) -> ThresholdReport:
    """Check thresholds against a run's 95 % confidence intervals. Each verdict is "held", "broken" or "cannot tell".

        assert labkit.expect(run, "p99 < 500 ms", "errors < 0.1 %")
        assert labkit.expect("with index", "requests/s > -30 %", against="before")  # five runs each

    `run` and `against` are each a run, its name, several runs, or their label. Without `against`, a label means its
    newest run. A signed limit, such as +10 %, is a change relative to the runs in `against`, or else to the run's own
    baseline arm. docs/papermill.md#thresholds lists all thresholds.

    The result is true if the runs are valid and every threshold held. With `strict=False`, "cannot tell" passes too.
    It has the methods `table()` and `junit(path)`. Raises BadInput listing every invalid threshold.
    """
    parsed, problems = parser.parse_thresholds(thresholds)
    baseline_runs = resolve_runs(against, open_exact_run)
    # Without `against`, a label selects only its newest run, as in `labkit report`. Averaging it with older runs of the
    # same label could hide a regression.
    runs = [open_exact_run(run)] if isinstance(run, str) and not baseline_runs else resolve_runs(run, open_exact_run)
    if not thresholds:
        problems.append("specify a threshold, such as 'p99 < 50 ms'")
    if not runs:
        problems.append("specify a run")
    if runs:
        problems += find_threshold_problems_in_runs(parsed, runs, baseline_runs)
    if problems:
        raise BadInput(problems, subject="thresholds")
    return evaluation.evaluate_thresholds(parsed, runs, baseline_runs, strict=strict)


def find_threshold_problems_in_runs(
    thresholds: Sequence[Threshold], runs: Sequence[Run], against: Sequence[Run] = ()
) -> list[str]:
    """Return the reasons why the thresholds cannot be evaluated on these recorded runs. Raises RunUnreadable."""
    all_runs = [*against, *runs]
    if len(experiments := dict.fromkeys(run.experiment for run in all_runs)) > 1:
        return [f"these are runs of {' and '.join(experiments)}; only runs of the same experiment can be compared"]
    # A run that is compared with itself would always pass.
    duplicates = [why for pair in itertools.combinations(all_runs, 2) if (why := explain_duplicate_run(*pair))]
    return duplicates + evaluation.list_unmatched_threshold_errors(thresholds, runs, against)
