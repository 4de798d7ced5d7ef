"""Run ids stay text under papermill's -p and in YAML."""

import secrets
from pathlib import Path

import pytest
import yaml

from labkit.errors import RunNotFound
from labkit.results.store import RunStore, open_run


@pytest.mark.parametrize("drawn", ["123456", "230e76", "0b0101"])
def test_new_run_id_never_parses_as_a_number(drawn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secrets, "token_hex", lambda _: drawn)
    short = RunStore(tmp_path).create("read-scaling", {}).id.rpartition("-")[2]
    assert yaml.safe_load(short) == short
    with pytest.raises(ValueError, match="float"):
        float(short)


def test_run_id_mangled_into_a_number_gets_a_hint_about_papermill() -> None:
    with pytest.raises(RunNotFound, match="-r run_id"):
        open_run("2.3e+78")
