"""`labkit lab`: the user's editable copies of the notebooks, and the read-only originals."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

import nbformat
import pytest
from bs4 import BeautifulSoup
from fixtures.command_line import invoke
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit._internal import paths
from labkit.cli import jupyter_lab, section_anchors
from labkit.clusters.waiting import wait_until
from labkit.course import outline
from labkit.labs import lab_notebooks

pytestmark = pytest.mark.slow

START_S = 120


@pytest.fixture
def work_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use a temporary working folder."""
    monkeypatch.setattr(paths, "jupyter_root_folder", lambda: tmp_path)
    return tmp_path


@pytest.fixture
def started(work_folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Capture JupyterLab's command line instead of starting it."""
    words: list[str] = []
    monkeypatch.setenv("LABKIT_DATA", str(work_folder / "data"))
    monkeypatch.setenv("PATH", os.environ["PATH"])
    monkeypatch.setattr(os, "execv", lambda _, line: words.extend(line))
    return words


def test_notebooks_are_copied_once_and_never_overwritten(work_folder: Path) -> None:
    assert jupyter_lab.populate_work_folder(work_folder) == len(outline.LESSONS) + len(lab_notebooks.LABS)
    own = work_folder / "my_notebooks"
    assert {path.name for path in own.iterdir()} == {*outline.LESSONS, "labs"}
    assert {path.name for path in (own / "labs").iterdir()} == set(lab_notebooks.LABS)
    (own / "11_failover.ipynb").write_text("a typo")
    (own / "01_read_scaling.ipynb").unlink()
    assert jupyter_lab.populate_work_folder(work_folder) == 1
    assert (own / "11_failover.ipynb").read_text() == "a typo"
    assert (own / "01_read_scaling.ipynb").read_bytes() == (
        paths.notebooks_folder() / "01_read_scaling.ipynb"
    ).read_bytes()


def test_links_of_the_copies_lead_to_files_and_explicit_anchors(work_folder):
    jupyter_lab.populate_work_folder(work_folder)
    for file in [*work_folder.glob("my_notebooks/**/*.ipynb"), *work_folder.glob("d*/**/*.md")]:
        for path, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", file.read_text(encoding="utf-8")):
            target = file.parent / path if path else file
            assert target.exists(), (file, path)
            assert not anchor or f'id="{anchor}"' in target.read_text(encoding="utf-8"), (file, path, anchor)


def test_anchors_skip_code_number_repeated_headings_and_can_be_removed():
    page = "# The `kit`?\r\n```sh\n# comment\n```\n## The kit\n"
    anchored = section_anchors.add_anchors(section_anchors.add_anchors(page))
    assert re.findall('id="(.*?)"', anchored) == ["the-kit", "the-kit-1"]
    assert section_anchors.remove_anchors(anchored) == page


def test_outdated_manual_is_reported_until_its_folder_is_renamed(work_folder):
    def copy():
        return invoke("lab", str(work_folder), "--copy-only").output

    assert ".md" not in copy()
    (work_folder / "docs" / "load.md").write_text("an earlier version")
    assert "load.md" in copy()
    (work_folder / "docs").rename(work_folder / "old_docs")
    assert "load.md" not in copy()
    assert (work_folder / "docs" / "load.md").read_text(encoding="utf-8").startswith("# ")


def test_example_stack_is_copied_readable_by_containers_and_never_overwritten(work_folder: Path) -> None:
    umask = os.umask(0o077)
    try:
        jupyter_lab.populate_work_folder(work_folder)
    finally:
        os.umask(umask)
    copy = work_folder / "examples" / "own_stack"
    assert (copy / "backend" / "app.py").is_file()
    assert [(copy / name).stat().st_mode & 0o777 for name in ("db", "db/start.sh")] == [0o755, 0o644]
    (copy / "compose.yaml").write_text("edited")
    jupyter_lab.populate_work_folder(work_folder)
    assert (copy / "compose.yaml").read_text() == "edited"


@pytest.mark.parametrize("user", [0, 1000])
def test_jupyter_gets_allow_root_only_when_run_as_root(
    user: int, started: list[str], work_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert invoke("lab", "--port=8890").exit_code == 0
    assert ("--allow-root" in started) == (user == 0)
    assert f"--ServerApp.root_dir={work_folder}" in started
    assert "--ip=127.0.0.1" in started
    assert "--LabApp.default_url=/lab/tree/my_notebooks/labs/1_read_replicas.ipynb" in started
    assert started[-1] == "--port=8890"


def test_named_work_folder_gets_notebooks_docs_and_data(
    started: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder gets the docs too, so that the notebooks' links resolve, and its own data folder."""
    monkeypatch.delenv("LABKIT_DATA")
    mine = tmp_path / "a class" / "mine"
    done = invoke("lab", str(mine), "--port=8890")
    assert done.exit_code == 0, done.output
    assert "00_start_here.ipynb" in done.output
    assert {path.name for path in mine.iterdir()} == {"my_notebooks", "docs", "data", "examples"}
    assert (mine / "docs" / "glossary.md").exists()
    assert (mine / "data").stat().st_mode & 0o777 == (0o700 if os.geteuid() else 0o711), "servers need to traverse it"
    assert f"--ServerApp.root_dir={mine}" in started
    assert started[-1] == "--port=8890"
    assert str(mine) not in started
    assert os.environ.pop("LABKIT_DATA") == str(mine / "data")
    refused = invoke("lab", str(mine / "docs" / "glossary.md"))
    assert refused.exit_code == 2
    assert "is a file" in refused.output


def test_copy_only_option_copies_notebooks_without_starting_jupyter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a hosted notebook, labkit is installed from the wheel. All notebooks must share one data folder."""
    monkeypatch.setattr(os, "execv", lambda *words: pytest.fail(f"started {words}"))
    monkeypatch.delenv("LABKIT_DATA", raising=False)
    monkeypatch.chdir(tmp_path)
    assert invoke("lab", ".", "--copy-only").exit_code == 0
    assert (tmp_path / "my_notebooks" / "00_start_here.ipynb").exists()
    assert (tmp_path / "docs" / "glossary.md").exists()
    monkeypatch.setattr(paths, "project_folder", lambda: tmp_path / "site-packages" / "labkit" / "_project")
    assert paths.data_folder() == tmp_path / "data"
    for folder in ("my_notebooks", "my_notebooks/labs"):
        monkeypatch.chdir(tmp_path / folder)
        assert paths.data_folder() == tmp_path / "data"


def test_copy_only_option_prints_the_previous_data_folder_when_it_changes(tmp_path: Path, monkeypatch) -> None:
    earlier = tmp_path / "shared" / "labkit"
    (earlier / "runs" / "failover" / "one").mkdir(parents=True)
    (earlier / "runs" / "failover" / "one" / "run.json").touch()
    monkeypatch.delenv("LABKIT_DATA", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(earlier.parent))
    monkeypatch.chdir(tmp_path)
    (installed := tmp_path / "_project").symlink_to(paths.project_folder())
    monkeypatch.setattr(paths, "project_folder", lambda: installed)
    assert f"set LABKIT_DATA={earlier}" in invoke("lab", "--copy-only").output


class Jupyter:
    """A client for the REST API of a running JupyterLab."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/api/"

    def request(self, method: str, path: str, content: object = None) -> Any:
        data = None if content is None else json.dumps(content).encode()
        request = Request(self._url + path, data, {"Authorization": "token t"}, method=method)
        with urlopen(request, timeout=START_S) as answer:
            return json.load(answer)

    def export(self, path: str) -> str:
        """Export a notebook as File > Save and Export does, with its default of sanitizing."""
        url = f"{self._url.removesuffix('api/')}nbconvert/html/{path}?sanitize_html=true"
        with urlopen(Request(url, headers={"Authorization": "token t"}), timeout=120) as page:
            return page.read().decode()

    def is_ready(self) -> bool:
        try:
            return bool(self.request("GET", "status"))
        except URLError:
            return False


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("checkout")


@pytest.fixture(scope="module")
def jupyter(checkout: Path) -> Iterator[Jupyter]:
    """Run the real `labkit lab` command in a separate checkout, as whichever user runs the tests."""
    for name in ("labkit", "notebooks", "README.md", "docs", "pyproject.toml"):
        (checkout / name).symlink_to(paths.project_folder() / name)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    code = (
        f"import sys; from pathlib import Path; from labkit._internal import paths; "
        f"paths.jupyter_root_folder = lambda: Path({str(checkout)!r}); from labkit.cli import main; main()"
    )
    words = ["lab", f"--port={port}", "--ServerApp.port_retries=0", "--IdentityProvider.token=t"]
    with (checkout / "log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-c", code, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
        )
        try:
            server = Jupyter(port)
            wait_until(
                lambda: server.is_ready() or process.poll() is not None, START_S, "JupyterLab to answer", interval_s=0.2
            )
            assert process.poll() is None, (checkout / "log").read_text()
            yield server
        finally:
            process.terminate()
            process.wait(30)


def test_jupyterlab_serves_bundled_notebooks_read_only_and_their_copies_writable(
    jupyter: Jupyter, checkout: Path
) -> None:
    shown = {entry["name"] for entry in jupyter.request("GET", "contents/")["content"]}
    assert {"README.md", "docs", "my_notebooks"} <= shown
    originals = {entry["name"] for entry in jupyter.request("GET", "contents/notebooks")["content"]}
    assert originals == {*outline.LESSONS, "labs", "README.md"}
    original = jupyter.request("GET", "contents/notebooks/01_read_scaling.ipynb")
    copy = jupyter.request("GET", "contents/my_notebooks/01_read_scaling.ipynb")
    assert not original["writable"]
    assert copy["writable"]
    assert original["content"] == copy["content"]
    before = (paths.notebooks_folder() / "01_read_scaling.ipynb").read_bytes()
    copy["content"]["cells"][3]["source"] = "vus = 7  # a session's own"
    changed = {"type": "notebook", "content": copy["content"]}
    assert jupyter.request("PUT", "contents/my_notebooks/01_read_scaling.ipynb", changed)["writable"]
    assert "a session's own" in (checkout / "my_notebooks" / "01_read_scaling.ipynb").read_text(encoding="utf-8")
    with pytest.raises(HTTPError, match="403"):
        jupyter.request("PUT", "contents/notebooks/01_read_scaling.ipynb", changed)
    assert (paths.notebooks_folder() / "01_read_scaling.ipynb").read_bytes() == before


def test_manual_of_a_checkout_is_served_with_anchors_and_saved_without(jupyter, checkout):
    assert 'id="the-kit"' in jupyter.request("GET", "contents/docs/python.md")["content"]
    (page := checkout / "data" / "README.md").write_text("# A title\n")
    served = jupyter.request("GET", "contents/data/README.md")
    assert 'id="a-title"' in served["content"]
    jupyter.request("PUT", "contents/data/README.md", served | {"content": served["content"] + "More"})
    assert page.read_text() == "# A title\nMore"


def test_a_sanitized_export_shows_tables_and_charts_but_no_source(jupyter, recorded_run, checkout):
    attack = '<script>alert(1)</script><img src=x onerror="alert(2)"><a href="javascript:alert(3)">link</a>'
    attack += '<a href="data:text/html,alert(4)">link</a><style>p{content:"alert"}</style>'
    shown = [recorded_run._repr_mimebundle_()["text/html"], recorded_run.table()._repr_html_(), attack]
    outputs = [new_output("display_data", {"text/html": each}) for each in shown]
    cells = [new_markdown_cell("# A title\n\nSome *text*."), new_code_cell("run", outputs=outputs)]
    nbformat.write(new_notebook(cells=cells), checkout / "my_notebooks" / "mine.ipynb")
    page = BeautifulSoup(jupyter.export("my_notebooks/mine.ipynb"), "html.parser").main
    assert not re.search(r"</?\w+[ >]|\{[\w\s-]+:", page.get_text())
    assert page.h1.get_text().startswith("A title")
    assert page.select("table th")
    assert page.select("style + .lk figure [style]")
    assert "alert" not in str(page)
