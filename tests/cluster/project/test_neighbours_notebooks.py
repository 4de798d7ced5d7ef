"""In a real JupyterLab, other users can neither read a student's notebooks nor connect to the kernel."""

import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import Request, urlopen

import pytest
from fixtures.command_line import LABKIT
from fixtures.os_users import User
from jupyter_client.blocking import BlockingKernelClient

from labkit.clusters.waiting import wait_until

START_S = 90
CONNECT = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"


def call_api(port: int, path: str, content: bytes | None = None) -> Any:
    """Call the JupyterLab API. Return None while the server is not listening."""
    request = Request(f"http://127.0.0.1:{port}/api/{path}", content, {"Authorization": "token t"})
    try:
        with urlopen(request, timeout=START_S) as answer:
            return json.load(answer)
    except URLError as error:
        if not isinstance(error.reason, ConnectionRefusedError):
            raise
        return None


@pytest.fixture(scope="module")
def kernel(student: User) -> Iterator[Path]:
    """The connection file of a kernel of the student's `labkit lab`, whose own folders are too deep for a socket."""
    deep = student.home / ("deep" * 30)
    assert student.run("mkdir", deep).returncode == 0
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = [LABKIT, "lab", "work", f"--port={port}", "--ServerApp.port_retries=0", "--IdentityProvider.token=t"]
    options, log = student.options(TMPDIR=str(deep), JUPYTER_RUNTIME_DIR=str(deep)), student.home / "log"
    with log.open("w") as output, subprocess.Popen(words, stdout=output, stderr=output, **options) as process:
        try:
            wait_until(
                lambda: process.poll() is not None or call_api(port, "status"), START_S, "JupyterLab", interval_s=0.2
            )
            assert process.poll() is None, log.read_text()
            file = deep / f"kernel-{call_api(port, 'kernels', b'{}')['id']}.json"
            sockets = Path(json.loads(file.read_text())["ip"]).parent
            yield file
        finally:
            process.terminate()
    assert not sockets.exists()


def test_notebook_kernel_works_and_another_os_user_cannot_connect_to_it(
    kernel: Path, student: User, neighbour: User
) -> None:
    client = BlockingKernelClient(connection_file=str(kernel))
    client.load_connection_file()
    assert client.transport == "ipc"
    client.start_channels()
    try:
        too_early = client.execute("labkit.verdicts(run)", reply=True, timeout=START_S)
        assert "cells above" in too_early["content"]["traceback"][-1]
    finally:
        client.stop_channels()
    output = f"{client.ip}-{client.iopub_port}"
    assert student.python(CONNECT, output).returncode == 0
    assert "PermissionError" in neighbour.python(CONNECT, output).stderr
    assert Path(output).parent.stat().st_mode & 0o777 == 0o700
    assert list(student.home.glob(".ipython/profile_*"))
    assert not list(student.home.glob(".ipython/*/history*")), "IPython writes no history file"


@pytest.mark.usefixtures("kernel")
@pytest.mark.parametrize("name", ["my_notebooks", "my_notebooks/00_start_here.ipynb", "data"])
def test_another_os_user_cannot_read_the_notebooks_or_data_of_a_student(
    name: str, student: User, neighbour: User
) -> None:
    for user, code in ((student, 0), (neighbour, 1)):
        assert user.run("test", "-r", student.home / "work" / name).returncode == code
