"""The durability matrix on real servers: a slice of it, interrupted in the middle and resumed."""

import pytest
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system import procfs
from labkit.errors import BadInput, ClusterError, LabkitError
from labkit.experiments.durability_matrix import findings as durability
from labkit.experiments.durability_matrix import runner as failover
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.results.checkers import audit
from labkit.results.store import RunStore

pytestmark = pytest.mark.usefixtures("small_clusters")
SMALL = {
    "modes": "async,ANY 1",
    "levels": "on",
    "faults": "kill-all-behind",
    "kills": 1,
    "writers": 4,
    "before_s": 0.3,
    "after_s": 0.1,
    "cluster": "matrix-test",
}


def test_interrupted_durability_matrix_resumes_after_the_last_finished_trial(
    provider: EmbeddedProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Asynchronous commits are lost when no replica receives them; under ANY 1 no commit is acknowledged then."""
    drive = failover.run_trial

    def one_only(trial, *rest):  # type: ignore[no-untyped-def]
        if trial.block > 0:
            raise KeyboardInterrupt
        return drive(trial, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(failover, "run_trial", one_only)
        with pytest.raises(KeyboardInterrupt):
            failover.durability_matrix(DurabilityMatrix.build(SMALL))
    interrupted = RunStore(paths.runs_folder()).latest("durability-matrix")
    assert (interrupted.status, len(interrupted.blocks)) == ("failed", 1)
    assert "matrix-test" not in provider.list_cluster_names()
    half_written = interrupted.path / "ops" / "block-00001.partial"
    half_written.write_bytes(b"half")

    run = failover.durability_matrix(DurabilityMatrix.build({"resume": str(interrupted.path)}))

    assert (run.status, run.id, half_written.exists()) == ("complete", interrupted.id, False)
    assert run.blocks[0] == interrupted.blocks[0], "a finished trial is not run again"
    assert len({block.seed for block in run.blocks}) == 2
    for used in [block.host_cpu for block in run.blocks] if procfs.HAS_PROCFS else []:
        assert used is not None
        assert used.servers is not None
        assert used.servers["pg1"] > 0, "the CPU time of the killed primary is recorded"
        assert used.generator > 0
    cells = durability.summarize_by_mode_level_and_fault(run).set_index("mode")
    assert cells.loc["async", "lost_max"] > 0
    assert cells.loc["ANY 1", "lost_max"] == 0
    assert 0 <= run.blocks[0].lost_late <= run.blocks[0].counts.lost
    assert [audit.audit_run(run, n).verdict for n in (0, 1)] == ["false", "true"]
    with pytest.raises(BadInput, match="is complete"):
        failover.durability_matrix(DurabilityMatrix.build({"resume": run.id}))


@pytest.mark.before_release
def test_running_durability_matrix_blocks_the_resume_run_and_down_commands(
    provider: EmbeddedProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert provider.list_cluster_names() == ["shared"] or provider.list_cluster_names() == []
    refused: list[str] = []
    before = len(RunStore(paths.runs_folder()).ids("durability-matrix"))

    def another(trial, *rest):  # type: ignore[no-untyped-def]
        del trial, rest
        in_progress = RunStore(paths.runs_folder()).latest("durability-matrix")
        assert in_progress.state == "running"
        for asked in ({"resume": str(in_progress.path)}, SMALL):
            with pytest.raises(LabkitError) as error:
                failover.durability_matrix(DurabilityMatrix.build(asked))
            refused.append(str(error.value))
        for purge in (True, False):
            with pytest.raises(ClusterError) as in_use:
                labkit.down("matrix-test", purge=purge)
            words = ["down", "--name", "matrix-test", *(["--purge"] if purge else [])]
            refused.extend([str(in_use.value), invoke(*words).stderr])
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(failover, "run_trial", another)
        with pytest.raises(KeyboardInterrupt):
            failover.durability_matrix(DurabilityMatrix.build(SMALL))
    assert all("matrix-test now (process " in words for words in refused)
    assert len(RunStore(paths.runs_folder()).ids("durability-matrix")) == before + 1, "a refusal leaves no run"
