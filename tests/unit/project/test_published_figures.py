"""Every published result has a command that reproduces it."""

import re
from pathlib import Path

import pytest

from labkit._internal import paths
from labkit.course.site import doc_pages

RESULTS = (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8")
SECTIONS = dict(part.split("\n", 1) for part in RESULTS.split("\n## ")[1:])


@pytest.mark.parametrize("title", SECTIONS)
def test_every_results_section_has_a_command_that_reproduces_it(title: str) -> None:
    assert re.search(r"```sh\n.*(labkit run|python -m) ", SECTIONS[title])


def test_site_links_run_ids_to_their_reports_except_in_code_blocks(tmp_path: Path) -> None:
    first, page = tmp_path / "index.md", tmp_path / "docs" / "results.md"
    page.parent.mkdir()
    first.write_text("`failover/1`, `<other>`\n")
    page.write_text("See `labkit report failover/1 > a`.\n\n```\nlabkit report failover/1\n```\n")
    doc_pages.link_run_ids_to_reports(tmp_path, {"failover/1": "runs/samples/failover-1.html"})
    assert first.read_text() == '<a href="runs/samples/failover-1.html"><code>failover/1</code></a>, `<other>`\n'
    linked, fence = page.read_text().split("\n", 1)
    assert linked == 'See <a href="../runs/samples/failover-1.html"><code>labkit report failover/1 &gt; a</code></a>.'
    assert fence == "\n```\nlabkit report failover/1\n```\n"
