"""postgres-labkit-slim without its extra. `.ci/installed` runs this."""

import subprocess
import sys
import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import labkit


def test_slim_package_writes_a_report() -> None:
    assert "7,448" in labkit.open_run("3c6e03").report().read_text(encoding="utf-8")


def test_slim_package_sends_a_single_request() -> None:
    with HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        response = labkit.http(f"http://127.0.0.1:{server.server_port}").get("/").send()
        server.shutdown()
    assert response.status == 200


def test_up_without_the_extra_fails_with_a_one_line_install_hint() -> None:
    done = subprocess.run([Path(sys.executable).with_name("labkit"), "up"], capture_output=True, text=True)
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "No module named" in line
    assert Path(line.rpartition(" See ")[2]).is_file()
