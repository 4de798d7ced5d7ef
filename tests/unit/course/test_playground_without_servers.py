"""The playground's behaviour that needs no server: argument checks, the idle timer and the frame history."""

import socket
import time

import pytest

import labkit
from labkit._internal import notebook_context, paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.animation import EventMark, Frame
from labkit.course.playground.ui import session
from labkit.course.playground.ui.session import downsample_frames
from labkit.errors import BadInput


def test_all_invalid_arguments_are_reported_at_once():
    with pytest.raises(BadInput) as raised:
        labkit.playground(confirm="all", distanse="room", quests=["win"], manager="repmgr", port="80")
    named = [problem.partition(":")[0] for problem in raised.value.problems]
    assert named == ["confirm", "distanse", "quests", "manager", "port"]


def test_port_in_use_is_refused_before_any_server_starts(tmp_path):
    refused = pytest.raises(BadInput, match="cannot be used")
    with socket.create_server(("127.0.0.1", 0)) as taken, paths.override_data_folder(tmp_path), refused:
        labkit.playground(port=taken.getsockname()[1], browser=False)
    assert not list(tmp_path.iterdir())


def test_playground_starts_nothing_in_report_mode(tmp_path):
    with notebook_context.mark_report_executing(), paths.override_data_folder(tmp_path):
        shown = labkit.playground(manager="patroni")
        shown.close()
    assert "labkit playground" in repr(shown)
    assert not list(tmp_path.iterdir())


def test_idle_timer_does_not_expire_during_system_sleep(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    timer = session.IdleTimer()

    def expires_within(seconds: int, step_s: int = 1) -> bool:
        for _ in range(seconds // step_s):
            now[0] += step_s
            if timer.has_expired():
                return True
        return False

    assert not expires_within(300), "the first page may take its time"
    timer.reset()
    assert not expires_within(8 * 3600, step_s=8 * 3600)
    assert not expires_within(50)
    assert expires_within(10)


def test_downsampled_history_keeps_events_and_caption_changes():
    marked = Frame(100.1, ("before",), marks=(EventMark(100.1, "plug", "pulled"),))
    frames = [marked if n == 1001 else Frame(n / 10, ("before" if n < 2003 else "after",)) for n in range(3000)]
    kept = downsample_frames(frames)
    assert len(kept) < 600
    assert {100.1, 200.3, 299.9} <= {frame.time_s for frame in kept}


def test_replication_setting_is_not_equal_to_none_or_a_number():
    assert SyncReplicationSetting("ANY", 1, "on") not in (None, 0)
