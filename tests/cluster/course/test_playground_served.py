"""`labkit playground` admits only its own page, survives bad connections, and cleans up however it exits."""

import contextlib
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest
from fixtures.playground_server import Served, served, story
from fixtures.process_state import filter_by_command, is_gone

from labkit.clusters.waiting import wait_until

pytestmark = [pytest.mark.before_release, pytest.mark.usefixtures("lab_data")]
PATHS = ("/", "/events", "/act", "/lessons/11_failover.ipynb", "/nothing")


@pytest.fixture(scope="module")
def opened(tmp_path_factory) -> Path:
    """A file for the address that the browser is given."""
    return tmp_path_factory.mktemp("opened") / "address"


@pytest.fixture(scope="module")
def playground(opened) -> Iterator[Served]:
    browser = opened.with_name("browser")
    browser.write_text(f'#!/bin/sh\necho "$1" > {opened}.new && mv {opened}.new {opened}\n')
    browser.chmod(0o700)
    with served("--distance", "room", "--quest", "wait", patience_s=3, browser=browser) as started:
        started.until(lambda frame: frame["servers"], "the servers")
        yield started


def status(url: httpx.URL | str, method: str = "GET", **more) -> int:
    with httpx.stream(method, url, trust_env=False, timeout=30, **more) as answer:
        return answer.status_code


def assert_leaves_nothing(ended: Served, family: list[psutil.Process]) -> None:
    ended.process.wait(60)
    wait_until(lambda: all(map(is_gone, family)) and not ended.files(), 60, "its processes and files to be gone")


def test_playground_starts_with_the_given_options(playground):
    frame = playground.until(lambda frame: frame["servers"], "a frame")
    assert {switch["name"]: switch["value"] for switch in frame["switches"]}["distance"] == "room"
    assert [quest["name"] for quest in frame["quests"]] == ["wait"]


def test_playground_listens_on_loopback_only(playground):
    sockets = psutil.Process(playground.process.pid).net_connections("tcp")
    assert {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN} == {"127.0.0.1"}


def test_every_request_needs_the_token_and_the_right_host(playground):
    for url in map(playground.at, PATHS):
        method = "POST" if url.path == "/act" else "GET"
        for query in ({}, {"token": ""}, {"token": "ü"}, {"ticket": ""}, {"token": url.params["token"][:-1]}):
            assert status(url.copy_with(params=query), method) == 403, (url.path, query)
        assert status(url, method, headers={"host": f"elsewhere.example:{url.port}"}) == 403
        assert status(url, method, headers={"origin": "http://127.0.0.1:1"}) == 403
    assert status(playground.url, headers={"host": f"localhost:{playground.url.port}"}) == 200


@pytest.mark.usefixtures("playground")
def test_another_os_user_who_knows_the_browser_url_is_refused(opened, neighbour):
    wait_until(opened.exists, 30, "the browser to be opened")
    ticket = httpx.URL(opened.read_text().strip())
    asks = "import http.client as h, sys; c = h.HTTPConnection(sys.argv[1]); c.request('GET', sys.argv[2])"
    response = neighbour.python(
        f"{asks}; print(c.getresponse().status)", ticket.netloc.decode(), ticket.raw_path.decode()
    )
    assert response.stdout.strip() == "403", response.stderr


def test_token_is_on_no_command_line_and_the_browser_url_works_once(playground, opened):
    wait_until(opened.exists, 30, "the browser to be opened")
    ticket, token = opened.read_text().strip(), playground.url.params["token"]
    assert token not in ticket
    assert not filter_by_command(playground.family(), token)
    assert httpx.get(ticket, trust_env=False, follow_redirects=True).url == playground.url
    assert status(ticket) == 403


def test_malformed_requests_and_unknown_actions_are_rejected(playground):
    for body in (b"", b"[]", b"\xff", b"[" * 1000, b" " * 5000 + b"{}"):
        assert status(playground.at("/act"), "POST", content=body) == 400
    assert status(playground.at("/act")) == 405
    for verb, argument in (("end", "pg1"), ("kill", "../lab"), ("confirm", "all"), (["kill"], "pg1"), ("start", "pg1")):
        assert playground.act(verb, argument), (verb, argument)
    assert status(playground.at("/lessons/README.md")) == 404
    frame = playground.until(lambda frame: frame["servers"], "a frame")
    assert [server["state"] for server in frame["servers"]] == ["up"] * 3


def test_reloaded_page_gets_the_history_and_a_reconnected_page_resumes(playground):
    last = playground.until(lambda frame: frame["time_s"] > 2, "some frames")
    with contextlib.closing(playground.frames()) as reloaded:
        assert next(reloaded)["time_s"] < last["time_s"]
    with contextlib.closing(playground.frames({"last-event-id": last["id"]})) as reconnected:
        assert next(reconnected)["time_s"] > last["time_s"]


def test_stalled_connections_are_dropped_without_blocking_others(playground):
    address = (playground.url.host, playground.url.port)
    with contextlib.ExitStack() as held:
        deaf = held.enter_context(socket.socket())
        deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        deaf.connect(address)
        deaf.sendall(
            b"GET %s HTTP/1.1\r\nHost: %s\r\n\r\n" % (playground.at("/events").raw_path, playground.url.netloc)
        )
        assert deaf.recv(12) == b"HTTP/1.1 200"
        silent = [held.enter_context(socket.create_connection(address)) for _ in range(80)]
        silent[-1].sendall(b"GET / HT")
        assert status(playground.url) == 200
        ports = {each.getsockname()[1] for each in (deaf, *silent)}

        def are_dropped(_: object) -> bool:
            connections = psutil.Process(playground.process.pid).net_connections("tcp")
            return not ports & {each.raddr.port for each in connections if each.laddr.port == address[1] and each.raddr}

        playground.until(are_dropped, "the connections to be dropped, while another page gets its frames")


@pytest.mark.long
def test_link_of_a_playground_task_serves_the_rendered_lesson(playground):
    (quest,) = playground.until(lambda frame: frame["quests"], "the quests")["quests"]

    def rendered() -> str:
        answer = httpx.get(playground.at(f"/lessons/{quest['link']}"), trust_env=False, timeout=30)
        assert quest["link"] in answer.text
        return "" if "refresh" in answer.headers else answer.text

    assert "Recorded with labkit" in wait_until(rendered, 200, "the lesson to be rendered", interval_s=0.5)


@pytest.mark.long
def test_second_playground_exits_and_cleans_up_after_its_tab_closes(playground):
    """Other ways to exit are covered elsewhere: SIGKILL in the Patroni test, SIGHUP in the browser test."""
    with served(left_s=3) as second:
        assert status(second.url.copy_with(params=playground.url.params)) == 403
        with contextlib.closing(second.frames()) as tab:
            next(tab)  # this page keeps the playground alive between the requests below
            second.until(lambda frame: frame["servers"] and not second.act("freeze", "pg1"), "the servers")
            second.until(lambda frame: "frozen" in story(frame), "pg1 to be frozen")
            family = second.family()
            assert second.files()
        assert_leaves_nothing(second, family)
        assert second.process.returncode == 0
    assert "pg1 takes" in story(playground.until(lambda frame: frame["writers"]["per_s"], "orders"))


@pytest.mark.long
def test_playground_shows_startup_progress_and_can_be_terminated_during_startup():
    with served() as starting, contextlib.closing(starting.frames()) as frames:
        waiting = next(frames)
        assert story(waiting)
        assert not waiting["servers"]
        wait_until(lambda: any(file.is_dir() for file in starting.files()), 60, "its folder")
        family = starting.family()
        starting.process.terminate()
        assert_leaves_nothing(starting, family)


def test_ctrl_c_stops_the_playground_and_notifies_the_page(playground):
    family = playground.family()
    with httpx.stream("GET", playground.at("/events"), trust_env=False, timeout=60) as events:
        playground.process.send_signal(signal.SIGINT)
        assert "event: ended" in list(events.iter_lines())
    playground.process.send_signal(signal.SIGINT)  # an impatient second one
    assert_leaves_nothing(playground, family)
    assert "Traceback" not in playground.process.stdout.read()


@pytest.mark.before_release
@pytest.mark.long
@pytest.mark.needs("patroni")
def test_patroni_promotes_after_the_lease_expires():
    with served("--manager", "patroni", "--confirm", "any") as managed:
        # Across a continent, orders that take this long have waited for a replica.
        managed.until(lambda f: f["lease"] and (f["writers"]["latency_ms"] or 0) > 150, "synchronous orders", 200)
        assert "Patroni" in managed.act("promote", "pg2")
        assert not managed.act("unplug", "pg1")
        low = managed.until(lambda frame: frame["lease"] and frame["lease"]["left_s"] < 8, "the lease to run low")
        assert low["lease"]["holder"] == "pg1"
        assert [server["role"] for server in low["servers"]] == ["primary", "replica", "replica"]
        after = managed.until(lambda frame: "acknowledged order" in story(frame), "the audit", 100)
        assert "No acknowledged order" in story(after)
        family = managed.family()
        managed.process.kill()
        assert_leaves_nothing(managed, family)
