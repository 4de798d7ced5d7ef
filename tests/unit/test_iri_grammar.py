"""nbformat brings a grammar along that takes longer to build than all else: it is built when it is needed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from labkit.analysis.report import engine, iri_grammar

NAME = "rfc3987_syntax"


def test_reports_do_without_the_grammar() -> None:
    assert engine
    assert "jsonschema" in sys.modules
    assert f"{NAME}.syntax_helpers" not in sys.modules


def test_the_first_check_imports_the_real_module_which_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / f"{NAME}.py").write_text("def is_valid_syntax(term, value): return (term, value) == ('iri', 'a:b')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, NAME)
    iri_grammar.build_on_demand()
    before = sys.modules[NAME]
    check = before.is_valid_syntax
    assert not hasattr(before, "__file__")
    assert [check("iri", "a:b"), check("iri", "b"), check("iri", "a:b")] == [True, False, True]
    assert sys.modules[NAME].__file__ == str(tmp_path / f"{NAME}.py")
