"""The examples of docs/pandas.md run as they are written."""

from __future__ import annotations

import re
from typing import Any

import pytest

from labkit._internal import paths


def test_pandas_doc_examples_give_the_documented_results() -> None:
    names: dict[str, Any] = {}
    for code in re.findall(r"(?s)```python\n(.*?)```", (paths.docs_folder() / "pandas.md").read_text(encoding="utf-8")):
        exec(code, names)
    assert len(names["objective"]) == len(names["run"].table())
    assert 0 <= names["objective"]["min"].min() < names["objective"]["max"].max() <= 1
    assert names["marked"]["slow"].mean() == pytest.approx(1, abs=0.1)
    assert len(names["trend"]) == 2
