"""Scripts as the `workload` parameter: problems are reported before anything starts."""

import os
import re
from pathlib import Path

import pytest

from labkit.errors import BadInput
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.loadgen.workloads.script.script_files import read_script_mix, read_setup_file


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "mine.sql").write_text("\\set x :low + 1\n\\sleep 40\nSELECT :x::int;\n", encoding="utf-8")
    return str(tmp_path / "mine.sql")


def problems(**values: object) -> list[str]:
    with pytest.raises(BadInput) as refused:
        ReadScaling.build(values)
    return refused.value.problems


def test_script_replaces_the_default_workloads(script: str) -> None:
    asked = {"define": "low=5", "timeout_s": 60}
    p = ReadScaling.build(asked | {"workload": f"{script}@3,select-only"})
    assert p.workload_names == ("mine.sql@3,select-only@1",)
    assert p.script_mix is not None
    assert p.script_mix.weights == (3, 1)
    assert ConcurrencySweep.build(asked | {"workload": script}).workload_names == ("mine.sql",)
    assert ReadScaling().workload_names == ("get-user", "search-users")
    assert ReadScaling.build({"workload": "search-users"}).workload_names == ("search-users",)
    assert ConcurrencySweep().workload_names == ("get-user",)


def test_script_weight_is_the_number_after_the_last_at_sign(tmp_path: Path) -> None:
    (folder := tmp_path / "me@home").mkdir()
    (folder / "mine.sql").write_text("SELECT 1;", encoding="utf-8")
    for named, weight in {"mine.sql": 1, "mine.sql@3": 3}.items():
        p = ReadScaling.build({"workload": f"{folder}/{named}"})
        assert p.script_mix is not None
        assert p.script_mix.weights == (weight,)
        assert p.script_mix.scripts[0].statements[0].sql == "SELECT 1"


def test_default_arms_adapt_to_a_single_replica() -> None:
    p = ReadScaling.build({"replicas": 1})
    assert [str(arm) for arm in p.measured_arms] == ["primary-only", "replicas-round-robin"]
    assert len(ReadScaling().measured_arms) == 3
    assert len(ReadScaling.build({"provider": "attach"}).measured_arms) == 2
    assert "needs 2 replicas" in problems(replicas=1, arms="primary-only,primary-only-more-connections")[0]


def test_all_script_problems_are_reported_together(script: str) -> None:
    def check(found: list[str], *patterns: str) -> None:
        for problem, pattern in zip(found, patterns, strict=True):
            assert re.match(pattern, problem)

    misspelt = "workload: 'selct-only' .*'select-only'"
    check(problems(workload=script), "workload: mine.sql:1:8: .*:low")
    check(problems(workload=script, define="low=5"), "workload: mine.sql .*40 s.*timeout_s, 30 s")
    check(
        problems(workload="selct-only,nowhere.sql,a@0"),
        misspelt,
        "workload: .*nowhere.sql .*No such file",
        "workload: 'a@0': .*weight",
    )
    check(problems(setup="10"), "setup: .*`workload`")
    check(
        problems(workload="select-only", define="low", setup="0"), "define: 'low' .*name=value", "setup: .*scale of 0"
    )
    check(
        problems(workload="selct-only", setup=script),
        misspelt,
        r"setup: mine.sql:1:1: \\set .*psql",
        r"setup: mine.sql:2:1: \\sleep .*psql",
        "setup: mine.sql:3:8: :x .*variable",
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_scripts_with_windows_encodings_and_line_endings_are_read(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "mine.sql").write_text("SELECT 'Z\u00fcrich\n';\n-- writes\n", encoding, newline="\r\n")
    (script,) = read_script_mix(str(file)).scripts
    assert script.is_marked_as_writing
    assert script.statements[0].sql == read_setup_file(str(file)).statements[0].sql == "SELECT 'Z\u00fcrich\n'"


def test_non_text_files_are_rejected_with_a_printable_message(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "old.sql").write_text("SELECT 'Z\u00fcrich';", "latin-1")
    (tmp_path / "red\x1b[31m.sql").write_text("SELECT 1;")
    reasons = {
        "/dev/zero": "larger than",
        "pipe": "it is a pipe",
        "old.sql": "line 1 is not text in UTF-8",
        "red\x1b[31m.sql": "red\\x1b[31m.sql' holds a control character",
    }
    for name, reason in reasons.items():
        found = problems(workload=str(tmp_path / name), setup=str(tmp_path / name))
        assert [reason in problem and problem.isprintable() for problem in found] == [True, True], found


def test_mix_may_be_longer_than_a_file_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    names = [f"query{number}.sql" for number in range(40)]
    for name in names:
        Path(name).write_text("SELECT 1;\n", encoding="utf-8")
    ReadScaling.build({"workload": ",".join(names)})


@pytest.mark.parametrize("parameter", ["workload", "setup"])
def test_text_too_long_for_a_file_name_is_bad_input(script: str, parameter: str) -> None:
    assert problems(**{"workload": script, "define": "low=5", parameter: "x" * 300})
