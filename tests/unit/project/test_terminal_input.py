"""No program that labkit starts reads the user's terminal, unless that is its purpose."""

import ast
import os
import pty
import re
import subprocess
import sys

from labkit._internal import paths

STARTS_PROGRAM = re.compile(
    r"subprocess\.(run|call|check_call|check_output|get\w*output)\b|\bPopen\b|create_subprocess_\w+"
    r"|\bos\.(system|popen|exec\w+|\w*spawn\w*)"
)
INTERACTIVE = [
    ("cli/jupyter_lab.py", "os.execv"),
    ("cli/lab_container.py", "os.execvp"),  # docker compose exec
    ("cli/lab_container.py", "subprocess.Popen"),  # docker compose run
    ("cli/nodes.py", "subprocess.call"),  # labkit psql
    ("cli/python_api.py", "subprocess.Popen"),  # any command of labkit's
]
OPEN_TERMINAL = """
import os, pathlib, subprocess
from labkit.clusters.system import processes, server_account
controller, terminal = os.openpty()
output = os.dup(1)
os.login_tty(terminal)
command = ["/bin/sh", "-c", "test -t 0 || true </dev/tty"]
account = server_account.choose_server_account()
results = subprocess.run(command), processes.run_as_server_account(command, account, pathlib.Path("/"), deadline_s=60)
os.write(output, str([result.returncode == 0 for result in results]).encode())
"""


def test_only_interactive_programs_inherit_standard_input():
    inheriting = []
    for file in paths.PACKAGE.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        assert not re.search(r"from subprocess import|import subprocess as", source), f"{file} hides calls"
        for node in ast.walk(ast.parse(source)) if STARTS_PROGRAM.search(source) else ():
            if isinstance(node, ast.Call) and re.fullmatch(r"[\w.]+", name := ast.unparse(node.func)):
                has_input = any(keyword.arg in ("stdin", "input") for keyword in node.keywords)
                if STARTS_PROGRAM.search(name) and not has_input:
                    inheriting.append((file.relative_to(paths.PACKAGE).as_posix(), name))
    assert sorted(inheriting) == INTERACTIVE


def test_program_of_a_manager_cannot_open_the_controlling_terminal():
    done = subprocess.run([sys.executable, "-c", OPEN_TERMINAL], capture_output=True, text=True, timeout=120)
    assert done.stdout == "[True, False]", done.stderr


def test_passwords_script_asks_nothing_in_a_terminal(tmp_path):
    script = (paths.configs_folder() / "postgresql" / "passwords.sh").read_text()
    tmp_path.chmod(0o777)
    user = {"user": 65534} if os.geteuid() == 0 else {}  # mv never asks root
    controller, terminal = pty.openpty()
    with os.fdopen(controller), os.fdopen(terminal):
        for _ in range(2):
            command = ["/bin/sh", "-c", script, "sh", "passwords"]
            subprocess.run(command, cwd=tmp_path, stdin=terminal, check=True, timeout=60, **user)
