"""The last release's interface and every release's stored fields, as listed in tests/releases, still exist."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.clusters import data_in
from fixtures.synthetic_runs import shares_samples
from releases import answers, columns, commands, fields, lists, saving
from releases.lists import KINDS, Kind

pytestmark = pytest.mark.slow

RELEASES = sorted(file.parent for file in lists.FOLDER.glob(f"*/{fields.LIST}"))
WITHOUT_SERVERS = [kind for kind in KINDS if kind != lists.ON_A_CLUSTER]


@pytest.fixture(scope="module", autouse=True)
def own_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Use a data folder with the runs for which a release's lists are written."""
    folder = tmp_path_factory.mktemp("data")
    shutil.copytree(lists.REFERENCE_RUNS, folder / "runs")
    with data_in(folder):
        yield


@shares_samples
@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=() if kind in ("answers", "columns") else pytest.mark.quick) for kind in WITHOUT_SERVERS],
)
def test_interface_of_the_last_release_exists_or_the_changelog_gives_its_upgrade_step(kind: str) -> None:
    lines = lists.list_unannounced_removals(kind)
    assert not lines, "\n".join(lines)


def test_removal_needs_its_quotation_among_the_newer_entries_of_the_changelog(monkeypatch):
    quotations = {"make a is gone": "# Changelog", "make b is gone": f"## [{lists.find_last_release().name}]"}
    interface = {"make": {"make a": "", "make b": "", "make c": ""}, lists.REMOVED: {"make": quotations}}
    monkeypatch.setattr(lists, "read_last_interface", lambda: interface)
    assert lists.list_unannounced_removals("make") == ["make b is gone", "make c is gone"]


@pytest.mark.quick
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_stored_fields_of_each_release_still_exist(release: Path) -> None:
    assert list(lists.gone(lists.STORED_FIELDS, fields.read(release))) == []


@shares_samples
def test_frames_of_the_samples_can_be_saved() -> None:
    names = {
        *columns.names(),
        *(f"{function} read-scaling" for function in saving.list_frame_functions() if ".experiments." not in function),
        *(f"labkit.Run.events {experiment}" for experiment in columns.open_samples()),
    }
    frames = {name: table for name in names if (table := columns.build_table(name)) is not None}
    assert {name.split()[0] for name in frames} >= set(saving.list_frame_functions())
    # Parquet cannot hold these events: `left_behind` holds only empty dicts.
    assert saving.find_parquet_errors(frames).keys() <= {"labkit.Run.events failover"}


@pytest.mark.parametrize("kind", KINDS)
def test_compatibility_check_reports_every_removed_item(kind: str) -> None:
    offered = lists.read_last_interface()[kind]
    assert offered
    for name, words in offered.items():
        nothing = Kind(tuple, lambda _: None)
        assert list(lists.gone(nothing, {name: words})) == [f"{name} is gone"]
        for word in filter(lambda word: word.strip("*"), words.split(", ")):
            rest = ", ".join(each for each in words.split(", ") if each != word)
            less = Kind(tuple, {name: rest}.get, KINDS[kind].lost)
            assert any(word.strip("*=") in line for line in lists.gone(less, {name: words}))


def test_compatibility_check_reports_a_missing_python_name() -> None:
    assert list(lists.gone(KINDS["python"], {"labkit.nothing": "run"})) == ["labkit.nothing is gone"]


def test_every_command_with_json_output_has_its_keys_listed() -> None:
    lines = [line for line in (*answers.LINES, *answers.ON_A_CLUSTER) if "--json" in line]
    printing = [name for name in commands.names() if "--json" in (commands.look(name) or "")]
    assert {name for name in printing if not any(line.startswith(f"{name} ") for line in lines)} == {*answers.ELSEWHERE}
