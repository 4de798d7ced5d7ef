"""Results that were pickled by earlier releases still load, whole, and can be displayed."""

import dataclasses

import pytest
from releases import lists, pickling

ARCHIVES = sorted(lists.FOLDER.glob(f"*/{pickling.ARCHIVE}"))

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.parent.name)
def test_results_pickled_by_a_release_load_and_display(archive):
    results = {}
    for name, result, csv in pickling.read_pickles(archive):
        results[name] = result
        assert repr(result), name
        if hasattr(result, "_repr_html_"):
            assert result._repr_html_(), name
        if dataclasses.is_dataclass(result):
            assert [field.name for field in dataclasses.fields(result) if not hasattr(result, field.name)] == [], name
        if csv is not None:
            assert result.to_csv() == csv, name
    assert results["audit"].acknowledged > 0
    assert len(results["expect"].table()) > 0


def test_side_by_side_table_of_0_8_0_keeps_its_notes():
    results = {name: result for name, result, _ in pickling.read_pickles(lists.FOLDER / "0.8.0" / pickling.ARCHIVE)}
    table = results["tables.side_by_side"]
    assert table.attrs["notes"][0] in repr(table)
    assert table.to_markdown().startswith("| search-users |")
