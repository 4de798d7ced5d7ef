"""Hosted notebooks: every lesson with the wheel alone, without a checkout.

Lessons run as root (Colab) and as an ordinary user (Binder); without root, as the current user. A lesson whose
experiment is tested on real servers elsewhere is rendered from a recorded run.
"""

import json
import os
import shutil
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from importlib.util import cache_from_source
from pathlib import Path

import nbformat
import pytest
from fixtures import cheap_logins
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.command_line import invoke
from fixtures.kernel_sockets import list_papermill_arguments
from fixtures.notebook_cells import figures, smallest_px
from fixtures.synthetic_runs import Recipe, build

from labkit._internal import paths
from labkit.analysis.report.sections import INTERACTIVE_TAGS
from labkit.course import outline
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.schema import Scalar
from labkit.results.store import RunStore

ORDINARY = 65534
DATA = Path(".local/share/labkit")
BLOCKS: dict[str, Scalar] = {"connections": 4, "warmup_s": 0.1, "repeat_disturbed": 0, "interventions_s": 0}
SLEEPS = "sleeps.sql"
"""A query of one's own, as docs/own_queries.md has them. A closed loop of it leaves the CPU idle."""
FIRST = "00_start_here"
LIVE_LESSONS: dict[str, dict[str, Scalar]] = {
    "03_measuring_honestly": {"workload": SLEEPS, "vus": 4, "connections": 4, "warmup_s": 0.1}
    | {"block_s": 2, "rate": 100, "little_levels": "1,4", "comparisons": 2, "pairs": 3, "pair_block_s": 0.1},
    "04_max_throughput": {"workload": "select-only", "setup": "1", "connections": 4, "warmup_s": 0.1, "trial_s": 0.6}
    | {"rate_low": 100, "rate_high": 400, "confirm": 1, "precision": 0.5, "p99_limit_ms": 500},
    "05_concurrency_sweep": BLOCKS | {"workload": SLEEPS, "levels": "1,2,4,8", "rounds": 1, "step_s": 0.5},
    "08_through_a_service": {"users": 2000, "vus": 20, "connections": 4, "workloads": "get-user", "duration_s": 1}
    | {"rounds": 2, "checked_share": 1, "warmup_s": 0.1, "sample_interval_s": 0.2, "repeat_disturbed": 0}
    | {"pool_sizes": "1,2", "policies": "round-robin,round-robin-locked", "step_s": 0.5, "step_rounds": 1},
    "10_quorum_commit": {"modes": "async,ANY 1", "levels": "on", "rounds": 2, "block_s": 0.2, "writers": 2},
    "15_your_own_queries": BLOCKS | {"vus": 8, "think_s": 0.02, "duration_s": 1, "rounds": 2},
}
"""Lesson -> parameters for a run of a few seconds. All share one cluster, so 15 finds the tables of 04."""

FIGURES = {"01_read_scaling": 3, "02_where_replicas_help": 4, "03_measuring_honestly": 3, "04_max_throughput": 1}
FIGURES |= {"05_concurrency_sweep": 2, "06_streaming_replication": 3, "07_what_users_see": 7, "08_through_a_service": 6}
FIGURES |= {"09_who_chooses_the_replica": 3, "10_quorum_commit": 1, "11_failover": 1, "12_durability_matrix": 1}
FIGURES |= {"13_the_promotion_that_crashed": 0, "14_who_should_promote": 4, "15_your_own_queries": 1}
FIGURES |= {"16_compare_runs": 2}
"""Lesson -> the number of its figures and charts."""

EXECUTE = """
import json, pathlib, sys
from labkit.course.runtime import headless
for name, parameters in json.loads(sys.argv[1]).items():
    headless.execute_lesson(pathlib.Path(f"{name}.ipynb"), parameters, pathlib.Path(f"done-{name}.ipynb"))
"""


def is_world_executable(interpreter: Path) -> bool:
    """Return whether every user may execute the interpreter."""
    return interpreter.exists() and all(folder.stat().st_mode & 1 for folder in (interpreter, *interpreter.parents))


VERSION = f"python{sys.version_info.major}.{sys.version_info.minor}"
PYTHON = next(filter(is_world_executable, (Path(sys.base_prefix, "bin", VERSION), Path("/usr/bin", VERSION))), None)
OWN_USER = os.geteuid()
USERS = (OWN_USER,) if OWN_USER else (0, ORDINARY)

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(PYTHON is None, reason=f"needs a {VERSION} that every user may run"),
]


def reuse_bytecode(packages: Path) -> None:
    """Copy the bytecode that this environment has for identical source files, so that no import compiles them again."""
    own = Path(sysconfig.get_path("purelib"))
    for source in packages.rglob("*.py"):
        name = source.relative_to(packages)
        original = (paths.project_folder() if name.parts[0] == "labkit" else own) / name
        compiled = Path(cache_from_source(str(original)))
        if not compiled.exists() or original.read_bytes() != source.read_bytes():
            continue
        bytecode = compiled.read_bytes()
        if bytecode[4:16] == source_stamp(original):
            copy = Path(cache_from_source(str(source)))
            copy.parent.mkdir(exist_ok=True)
            copy.write_bytes(bytecode[:4] + source_stamp(source) + bytecode[16:])


def source_stamp(source: Path) -> bytes:
    """Return the flags, modification time and size by which a .pyc file identifies its source (PEP 552)."""
    status = source.stat()
    return struct.pack("<III", 0, int(status.st_mtime), status.st_size)


@pytest.fixture(scope="module")
def hosted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield the interpreter of a virtual environment with only the wheel and its dependencies."""
    built, uv = tmp_path_factory.mktemp("wheel"), [sys.executable, "-m", "uv"]
    build = [*uv, "build", "--wheel", "-o", str(built), str(paths.project_folder())]
    subprocess.run(build, capture_output=True, check=True, timeout=100)
    with folder_for_servers(None) as folder:
        subprocess.run([str(PYTHON), "-m", "venv", "--without-pip", str(folder)], check=True, timeout=60)
        python = folder / "bin" / "python"
        (wheel,) = built.glob("*.whl")
        asked = [
            *uv,
            "pip",
            "install",
            "--python",
            str(python),
            "--quiet",
            "-c",
            str(paths.project_folder() / "constraints.txt"),
            str(wheel),
        ]
        done = subprocess.run(asked, capture_output=True, text=True, timeout=300, check=False)
        if done.returncode and "CI" not in os.environ:
            pytest.skip(f"its packages cannot be installed, as without a network: {done.stderr.strip()[-300:]}")
        assert done.returncode == 0, done.stderr
        reuse_bytecode(folder / "lib" / VERSION / "site-packages")
        yield python


@pytest.fixture(scope="module")
def homes() -> Iterator[dict[int, Path]]:
    """A folder for each user, in which no server is left behind."""
    with folder_for_servers(in_memory()) as folder:
        made = {user: folder / f"home-{user}" for user in USERS}
        for user, place in made.items():
            place.mkdir()
            os.chown(place, user, -1)
        yield made
        for place in made.values():
            with data_in(place / DATA):
                assert invoke("down", "--all", "--purge").exit_code == 0


def python(hosted: Path, home: Path, *words: str) -> None:
    """Run the interpreter in `home`, next to copies of the lessons, as the owner of `home`."""
    for lesson in outline.LESSONS:
        shutil.copy(paths.notebooks_folder() / lesson, home)
    user = home.stat().st_uid
    kept = {name: value for name, value in os.environ.items() if name == "LABKIT_PORTS" or "LABKIT" not in name}
    done = subprocess.run(
        [str(hosted), *words],
        cwd=home,
        env=kept | {"HOME": str(home), "XDG_DATA_HOME": ""},
        **({} if OWN_USER else {"user": user, "group": user, "extra_groups": []}),
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def count_figures(home: Path, name: str) -> int:
    """Count the figures and charts of an executed lesson, and check that their text is 9 px or more on a phone."""
    document = nbformat.read(home / f"done-{name}.ipynb", as_version=4)
    assert all(smallest_px(output.data["image/svg+xml"], 400) >= 9 for output in figures(document)), name
    document.cells = [
        cell for cell in document.cells if not {"lesson", *INTERACTIVE_TAGS} & {*cell.metadata.get("tags", [])}
    ]
    shown = [output.get("data", {}) for cell in document.cells for output in cell.get("outputs", [])]
    return len(figures(document)) + sum('<div class="lk">' in data.get("text/html", "") for data in shown)


def statuses(home: Path) -> list[str]:
    store = RunStore(home / DATA / "runs")
    return [store.open(path).status for path in store.paths()]


def test_every_lesson_renders_its_figures_with_only_the_wheel_installed(
    hosted: Path, homes: dict[int, Path], tmp_path: Path
) -> None:
    """Each live lesson stores one complete run. Root comes first: only root may write missing bytecode."""
    home, samples = homes[OWN_USER], RunStore(paths.sample_runs_folder())
    two = [build(tmp_path / "runs", Recipe(rounds=2, workloads=("get-user",), seed=seed)) for seed in (1, 2)]
    asked = {kind.notebook_path.stem: {"run_id": samples.ids(name)[0]} for name, kind in EXPERIMENTS.items()}
    asked = {name: recorded for name, recorded in asked.items() if name not in LIVE_LESSONS}
    asked |= {name: parameters | {"keep_cluster": True} for name, parameters in LIVE_LESSONS.items()}
    (home / SLEEPS).write_text("SELECT pg_sleep(0.01);\n", encoding="utf-8")
    asked["16_compare_runs"] = {"runs_a": str(two[0].path), "runs_b": str(two[1].path)}
    before = statuses(home)
    python(hosted, home, "-c", cheap_logins.build_prelude() + EXECUTE, json.dumps(asked))
    assert {f"{name}.ipynb" for name in (FIRST, *asked)} == set(outline.LESSONS)
    assert {name: count_figures(home, name) for name in FIGURES} == FIGURES
    assert statuses(home) == before + ["complete"] * len(LIVE_LESSONS)


def test_papermill_runs_the_first_lesson_as_an_ordinary_user(hosted: Path, homes: dict[int, Path]) -> None:
    asked = json.dumps({"before_s": 0.3, "after_s": 0.2, "writers": 2})
    home = homes[USERS[-1]]
    before = statuses(home)
    python(
        hosted, home, *list_papermill_arguments(), f"{FIRST}.ipynb", f"done-{FIRST}.ipynb", "-k", "python3", "-y", asked
    )
    assert count_figures(home, FIRST) == 0
    assert statuses(home) == [*before, "complete"]
