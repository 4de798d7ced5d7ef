"""The Makefile in moved and copied clones. The environments are real, but stubs stand in for labkit and uv."""

import os
import platform
import re
import shlex
import shutil
import stat
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from labkit._internal import paths

pytestmark = pytest.mark.slow
FILES = ("Makefile", "pyproject.toml", "constraints.txt", "labkit/_internal/venv_relocation.py")
PACKAGES = f"lib/python3.{sys.version_info.minor}/site-packages"
STUB_MODULE = """
import pathlib, sys
with (pathlib.Path(__file__).parent / "calls").open("a") as calls:
    print(sys.prefix, *sys.argv[1:], file=calls)
"""
# Undoes the editable installation's .pth file below a folder whose name begins with a dot: in iCloud, Python skips it.
ICLOUD_HOOK = (
    "import os, sys; is_hidden = os.path.realpath(sys.prefix).endswith('/.venv') and not os.getenv('PYTHONPATH'); "
    "sys.path[:] = [path for path in sys.path if not (is_hidden and os.path.exists(f'{path}/stub.py'))]"
)
# Runs the relocation script as on macOS with hidden files, and prints each change of flags.
AS_ON_MACOS = """
import os, runpy, shutil, stat, subprocess, sys, types, venv
sys.platform, lstat = "darwin", os.lstat
hidden = types.SimpleNamespace(st_flags=stat.UF_HIDDEN | stat.UF_NODUMP)
os.lstat = lambda path, **options: hidden if str(path).endswith(".pth") else lstat(path, **options)
os.lchflags = print
runpy.run_path("labkit/_internal/venv_relocation.py", run_name="__main__")
"""


def write_program(file: Path, text: str) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)


def create_clone(clone: Path, environment: Path | None = None) -> Path:
    """Create a clone as `make install-dev` leaves it. Its labkit records each call in the file `calls`."""
    environment = environment or clone / ".venv"
    for name in FILES:
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(paths.project_folder() / name, clone / name)
    (clone / "stub.py").write_text(STUB_MODULE)
    venv.create(environment, symlinks=True)
    python = environment / "bin/python"
    shebang = f"#!/bin/sh\n'''exec' '{python}' \"$0\" \"$@\"\n' '''" if " " in str(python) else f"#!{python}"
    write_program(environment / "bin/labkit", f"{shebang}\nimport stub\n")
    write_program(environment / "bin/uv", '#!/bin/sh\necho "$@" >>"$0.calls"\n')
    (environment / PACKAGES / "_editable_impl_postgres_labkit.pth").write_text(str(clone))
    for package in ("postgres_labkit-0.8.0", "numpy-2.0", "added_by_user-1.0"):
        (environment / PACKAGES / f"{package}.dist-info").mkdir()
    for stamp in (".installed", ".installed-dev"):
        (environment / stamp).touch()
    if sys.platform == "darwin":  # where .venv becomes a link
        run(clone, f"make install VENV={os.path.relpath(environment, clone)}")
    return clone


def run(clone: Path, command: str, *, succeeds: bool = True) -> str:
    environment = {name: os.environ[name] for name in ("PATH", "HOME")} | {"PYTHON": sys.executable}
    done = subprocess.run(command, shell=True, cwd=clone, env=environment, capture_output=True, text=True)
    assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
    return done.stdout + done.stderr


def copy_clone(original: Path) -> Path:
    return shutil.copytree(original, original.with_name("the copy"), symlinks=True)


def list_files(folder: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.lstat().st_ino, path.lstat().st_mtime_ns) for path in folder.rglob("*")}


def read_calls(clone: Path) -> list[str]:
    return (clone / "calls").read_text().splitlines()


@pytest.fixture
def original(tmp_path: Path) -> Path:
    return create_clone(tmp_path.resolve() / "original")


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("target", "arguments"),
    [("report", "run read-scaling"), ("lab", "lab"), ("site", "site"), ("clean", "down --all --purge")],
)
def test_copy_runs_its_own_labkit_while_the_original_is_activated(original, target, arguments):
    copy, before = copy_clone(original), list_files(original)
    run(copy, f". ../original/.venv/bin/activate && make {target}")
    (call,) = read_calls(copy)
    assert call.startswith(f"{copy}/.venv {arguments}")
    assert list_files(original) == before


def test_copy_made_of_hard_links_leaves_the_original_unchanged(original):
    copy = shutil.copytree(original, original.with_name("copy"), symlinks=True, copy_function=os.link)
    before = list_files(original)
    run(copy, "make install && .venv/bin/labkit")
    assert list_files(original) == before


@pytest.mark.before_release
@pytest.mark.parametrize("name", ["home work", "Ann's (2) $work", "домашка", "long" * 40])
def test_renamed_clone_keeps_its_packages_and_can_be_moved_back(original, name):
    folder = original
    for destination in (original.with_name(name), original):
        folder = folder.rename(destination)
        run(folder, "make install-dev && . .venv/bin/activate && labkit status")
        assert read_calls(folder)[-1] == f"{folder}/.venv status"
    assert (folder / ".venv" / PACKAGES / "added_by_user-1.0.dist-info").exists()
    assert not (folder / ".venv/bin/uv.calls").exists()


def test_unmoved_clone_is_unchanged_even_through_a_symlink(original):
    original.with_name("link").symlink_to(original)
    before = list_files(original)
    run(original.parent, f"cd link && make install-dev && make install VENV={original.with_name('link')}/.venv")
    assert list_files(original) == before


@pytest.mark.parametrize("has_python", [True, False])
def test_help_and_dry_run_change_nothing(original, has_python):
    copy = copy_clone(original)
    if not has_python:
        (copy / ".venv/bin/python").unlink()
    before = list_files(copy.parent)
    run(copy, "make && make help && make -n report test clean")
    assert list_files(copy.parent) == before


def test_outside_environment_follows_a_renamed_clone_but_not_a_copy(tmp_path):
    environment = tmp_path.resolve() / "environment"
    original = create_clone(tmp_path.resolve() / "original", environment)
    copy, before = copy_clone(original), list_files(environment)
    (copy / ".venv").symlink_to(environment)
    for command in (f"make report VENV={environment}", f"make clean VENV={environment}", "make clean"):
        assert str(original) in run(copy, command, succeeds=False)
    assert list_files(environment) == before

    renamed = original.rename(original.with_name("renamed"))
    run(renamed, f"make lab VENV={environment}")
    assert read_calls(renamed) == [f"{environment} lab"]


def test_environment_without_a_working_python_is_rebuilt_and_added_packages_are_named(original):
    copy, before = copy_clone(original), list_files(original)
    (copy / ".venv/bin/python").unlink()
    (copy / ".venv/bin/python").symlink_to("/removed/bin/python")
    write_program(copy / "tools/uv", (original / ".venv/bin/uv").read_text())
    output = run(copy, 'PATH="$PWD/tools:$PATH" make install && .venv/bin/python -c pass')
    assert re.findall(r"pip install (.*)", output) == ["added-by-user"]
    assert ".[dev," in (copy / "tools/uv.calls").read_text()
    assert list_files(original) == before


@pytest.mark.before_release
@pytest.mark.parametrize("has_python", [True, False])
@pytest.mark.parametrize("goals", ["clean install", "-j2 clean install-dev", "install clean install"])
def test_goal_after_clean_gets_a_new_environment(original, goals, has_python):
    write_program(original / "tools/uv", (original / ".venv/bin/uv").read_text())
    if not has_python:
        (original / ".venv/bin/python").unlink()
    run(original, f'PATH="$PWD/tools:$PATH" make {goals} && .venv/bin/python -c pass')
    assert (original / ".venv/.installed").exists()
    assert not (original / ".venv" / PACKAGES / "added_by_user-1.0.dist-info").exists()


def test_without_python_3_15_make_gives_the_manuals_command_and_then_finds_its_python(original, tmp_path):
    home, programs = tmp_path / "my home", tmp_path / "programs"
    installed = home / ".local/bin"
    installed.mkdir(parents=True)
    for name in ("python3", "python3.15"):
        write_program(programs / name, "#!/bin/sh\nexit 1\n")
    # The stubs do what uv's installer and `uv python install` do: each puts one program into ~/.local/bin.
    write_program(
        programs / "uv-stub", f'#!/bin/sh\nln -s "{os.path.realpath(sys.executable)}" ~/.local/bin/python"$3"\n'
    )
    write_program(programs / "curl", f"#!/bin/sh\necho 'cp {programs}/uv-stub ~/.local/bin/uv'\n")
    account = f"unset PYTHON; export HOME='{home}' PATH={programs}:/usr/bin:/bin;"
    make = f"{account} make VENV=new new/bin/python"

    (advice,) = re.findall(r"^    (.+)$", run(original, make, succeeds=False), re.MULTILINE)
    assert advice in (paths.project_folder() / "docs/installing.md").read_text(encoding="utf-8")
    run(original, f"{account} {advice}")
    run(original, make)
    assert run(original, "new/bin/python -V") == f"Python {platform.python_version()}\n"


def test_activated_clone_with_a_space_installs_with_its_own_uv(tmp_path):
    clone = create_clone(tmp_path.resolve() / "my courses")
    run(clone, "rm .venv/.installed* && . .venv/bin/activate && make report")
    assert "pip install" in (clone / ".venv/bin/uv.calls").read_text()
    assert len(read_calls(clone)) == 1


@pytest.mark.parametrize("environment", ["'labkit environment'", "labkit", "$PWD"])
def test_clean_refuses_a_venv_that_names_sources(original, environment):
    run(original, f"make clean VENV={environment}", succeeds=False)
    assert (original / "labkit").exists()


@pytest.mark.parametrize(("cores", "setting", "workers"), [(2, "", "4"), (12, "", "6"), (12, "WORKERS=9", "9")])
def test_at_most_six_workers_start_unless_the_user_sets_more(original, cores, setting, workers):
    write_program(original / "tools/getconf", f"#!/bin/sh\necho {cores}\n")
    tools = shlex.quote(str(original / "tools"))
    output = run(original, f'{setting} PATH={tools}:"$PATH" make -n unit test test-more test-all coverage')
    assert re.findall(r"pytest -n (\d+)", output) == [workers] * 5


@pytest.fixture
def in_icloud(original: Path) -> Path:
    """A clone of an earlier release, whose .venv is a folder with hidden .pth files."""
    run(original, "if [ -L .venv ]; then rm .venv && mv venv-labkit .venv; fi")
    (original / ".venv" / PACKAGES / "000_icloud.pth").write_text(ICLOUD_HOOK)
    assert "ModuleNotFoundError" in run(original, ".venv/bin/labkit", succeeds=False)
    return original


@pytest.mark.before_release
@pytest.mark.parametrize(
    "command",
    [
        "mv original other",
        "cp -RPp original other",
        "cp -RPp original other && rm other/.venv && cp -RPp other/venv-labkit other/.venv",  # the link was followed
    ],
)
def test_clone_in_icloud_works_after_make_also_if_moved_or_copied(in_icloud, command):
    run(in_icloud, "make report && .venv/bin/labkit && .venv/bin/python -I -c 'import stub' && rm calls")
    run(in_icloud.parent, command)
    other, before = in_icloud.with_name("other"), list_files(in_icloud)
    run(other, "make install && .venv/bin/labkit status")
    assert read_calls(other) == [f"{other}/.venv status"]
    assert (other / ".venv" / PACKAGES / "added_by_user-1.0.dist-info").exists()
    run(other, "make clean")
    assert not list(other.glob("*venv*"))
    assert all((other / name).exists() for name in FILES)
    assert list_files(in_icloud) == before


def test_macos_moves_the_environment_in_advance_and_clears_only_the_hidden_flag(original):
    output = run(original, f".venv/bin/python -I -S -c {shlex.quote(AS_ON_MACOS)} .venv")
    assert (original / ".venv").readlink() == Path("venv-labkit")
    assert f"labkit.pth {stat.UF_NODUMP}\n" in output


def test_users_folder_with_the_environments_name_is_kept(in_icloud):
    write_program(in_icloud / "venv-labkit/pyvenv.cfg", "")
    assert "venv-labkit" in run(in_icloud, "make install", succeeds=False)
    run(in_icloud, "make clean")
    assert (in_icloud / "venv-labkit/pyvenv.cfg").exists()


def test_clean_purges_only_the_clones_own_data_folder(original):
    shutil.copy(paths.__file__, original / "labkit/_internal")
    (original / "stub.py").write_text("from labkit._internal import paths; print('purges', paths.clusters_folder())")
    output = run(original, "LABKIT_DATA=../shared LABKIT_CLUSTERS_FOLDER=../volume make clean")
    assert f"purges {original}/data/clusters\n" in output


def test_clean_writes_no_file_even_in_a_copy_in_icloud(in_icloud):
    copy = copy_clone(in_icloud)
    (copy / "stub.py").write_text("import sys; print('copy:', *sys.argv[1:])")
    assert "copy: down --all --purge" in run(copy, "ulimit -f 0 && make clean")
    assert not list(copy.glob("*venv*"))
