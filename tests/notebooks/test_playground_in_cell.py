"""`labkit.playground()` in a real kernel, with this test in the place of the widget's view."""

import json
import os
import signal
from collections.abc import Callable
from typing import Any

import psutil
import pytest
from fixtures.playground_server import story
from fixtures.process_state import is_gone
from jupyter_client.manager import run_kernel

from labkit._internal import paths
from labkit.clusters.waiting import wait_until

pytestmark = pytest.mark.before_release


def until(kernel, kind: str, holds: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Return the content of the next message of type `kind` that satisfies `holds`."""

    def found() -> dict[str, Any] | None:
        message = kernel.get_iopub_msg(timeout=90)
        assert message["msg_type"] != "error", message["content"]
        return message["content"] if message["msg_type"] == kind and holds(message["content"]) else None

    return wait_until(found, 90, f"a {kind}", interval_s=0)


def play(kernel) -> str:
    """Run the cell, and wait for the servers. Return the widget's id."""
    kernel.execute("import labkit\nlabkit.playground(quests='lose')", allow_stdin=True)
    widget = until(kernel, "display_data", bool)["data"]["application/vnd.jupyter.widget-view+json"]["model_id"]
    until(kernel, "comm_msg", lambda message: message["comm_id"] == widget and "takes the orders" in story_of(message))
    return widget


def story_of(message: dict[str, Any]) -> str:
    frames = json.loads(message["data"].get("content", {}).get("frames", "[]"))
    return story(frames[0]) if frames else ""


def folders() -> set[str]:
    return {each.name for each in paths.clusters_folder().glob("*") if each.is_dir()}


@pytest.mark.long
@pytest.mark.usefixtures("lab_data")
def test_playground_stops_on_a_new_playground_a_measurement_or_kernel_death():
    others = folders()
    with run_kernel() as kernel:
        kernel.execute("import labkit, os\nprint(os.getpid())\nlabkit.playground()", allow_stdin=False)
        own = psutil.Process(int(until(kernel, "stream", bool)["text"]))
        assert "run by hand" in until(kernel, "execute_result", bool)["data"]["text/plain"]
        assert not own.children(), "nothing starts in a batch"

        play(kernel)
        first = folders() - others
        widget = play(kernel)
        assert len(first) == len(folders() - others) == 1
        assert not first & folders()

        click = {"method": "custom", "content": {"kind": "act", "click": "1", "verb": "unplug", "argument": "pg1"}}
        kernel.shell_channel.send(kernel.session.msg("comm_msg", {"comm_id": widget, "data": click}))
        until(kernel, "comm_msg", lambda message: "pg1 is dead" in story_of(message))

        kernel.execute("from labkit.kit.measuring import running_demos\nrunning_demos.stop_all_tasks()\nprint('quiet')")
        ended = until(kernel, "comm_msg", lambda message: message["data"].get("state", {}).get("ended"))
        assert "measurement" in ended["data"]["state"]["ended"]
        until(kernel, "stream", bool)
        assert folders() == others

        play(kernel)
        family = own.children(recursive=True)
        os.kill(own.pid, signal.SIGKILL)
        wait_until(lambda: folders() == others and all(map(is_gone, family)), 60, "the playground to be gone")
