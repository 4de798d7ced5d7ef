"""Promotion crashes on real servers: for each cause, the error, the preflight warning and the repair."""

import os

import pytest
from fixtures.optional_programs import needs

from labkit.clusters.providers import get_provider
from labkit.clusters.providers.interface import Provider
from labkit.experiments.promotion_crash import findings as crash
from labkit.experiments.promotion_crash.parameters import CAUSES, PromotionCrash
from labkit.experiments.promotion_crash.runner import promotion_crash

CRASHES = {
    "deleted": "No such file or directory",
    "mounted": "Device or resource busy",
    "immutable": "Operation not permitted",
    "sticky": "Operation not permitted",
}
OTHER_CAUSES = tuple(cause for cause in CAUSES if cause != "deleted")
ORIGINAL = [
    "WARNING:  terminating connection because of crash of another server process",
    "server closed the connection unexpectedly",
    "before or while processing the request.",
]


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("each_provider", "causes"),
    [
        pytest.param("embedded", ("deleted",), id="embedded-deleted"),
        pytest.param("embedded", OTHER_CAUSES, id="embedded-others", marks=pytest.mark.before_release),
        pytest.param("docker", ("mounted",), id="docker", marks=[needs("docker"), pytest.mark.before_release]),
    ],
    indirect=["each_provider"],
)
def test_each_promotion_crash_cause_is_predicted_reproduced_and_repaired(
    each_provider: Provider, causes: tuple[str, ...]
) -> None:
    """Embedded servers try every cause. Containers try only the bind mount, made live and repaired afterwards."""
    asked = {"provider": each_provider.name, "cluster": "crash-test", "causes": ",".join(causes)}
    run = promotion_crash(PromotionCrash.build(asked))
    blocks = {block.cause: block for block in run.blocks}
    assert tuple(blocks) == causes
    untried = {cause: block.reason for cause, block in blocks.items() if not block.tried}
    if os.environ.get("CI"):
        assert untried == {}
    for cause in set(CRASHES) & set(causes) - set(untried):
        block = blocks[cause]
        assert (block.promoted, block.survived) == (False, False), cause
        assert all(line in block.client for line in ORIGINAL), block.client
        assert any(line.endswith(f'could not remove file "standby.signal": {CRASHES[cause]}') for line in block.log)
        assert "a crash" in block.preflight[0]
        assert block.repaired == "primary"
    if refused := blocks.get("unwritable"):
        assert (refused.promoted, refused.survived, refused.repaired) == (False, True, "primary")
        assert "refused" in refused.preflight[0]
    if "foreign" in set(causes) - set(untried):
        assert blocks["foreign"].promoted
        assert blocks["foreign"].preflight == []
    assert crash.find_validity_problems(run) == []
    assert "crash-test" not in get_provider(each_provider.name).list_cluster_names()
