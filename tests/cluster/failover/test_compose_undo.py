"""check, failover and undo_failover on stacks with the traits of tutorials. psql in the containers checks them."""

import dataclasses
import datetime as dt
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from fixtures import manual_pages
from fixtures.compose_stacks import READY_S, SERVER_SCRIPT, UNPUBLISHED, running
from fixtures.optional_programs import needs
from fixtures.stack_snapshot import snapshot_stack

import labkit
from labkit.clusters.providers.compose import base_backup, entrypoints, saved_settings
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined

pytestmark = [needs("docker"), pytest.mark.long, pytest.mark.usefixtures("lab_data"), pytest.mark.timeout(900)]

_BLOCKS = [code for _, code in manual_pages.read_code_blocks(manual_pages.ROOT / "docs" / "own_stack.md")]
REBUILD = next(code for code in _BLOCKS if "pg_basebackup" in code)
# The replicas copy a pg_hba.conf without the replication line. Logs are in GMT, PostgreSQL's default.
PRIMARY_SCRIPT = SERVER_SCRIPT.replace(
    "exec postgres",
    """[ -e /tmp/hba ] || cp "$PGDATA/pg_hba.conf" /tmp/hba
sed -i '/^host replication all all/d' "$PGDATA/pg_hba.conf"
sed -i /^log_timezone/d "$PGDATA/postgresql.conf"
exec postgres -c hba_file=/tmp/hba""",
)
CLONE = """until pg_basebackup -d "$COPY_FROM" -D "$PGDATA" -R -N -c fast ${SLOT:+-C -S $SLOT}; do sleep 0.5; done
exec postgres"""
KILLED_UNDO = """
import os, signal, sys, labkit
from labkit.clusters.providers.compose import base_backup
from labkit.failover.compose_undo import FailoverUndo

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

stack = labkit.compose(sys.argv[1])
exec(sys.argv[2])
stack.undo_failover(discard_writes=True)
"""


def docker(*words):
    return subprocess.check_output(["docker", *words], text=True, timeout=READY_S).strip()


def list_problems(stack):
    return [f"{row.node}: {row.problem}; {row.remedy}" for row in stack.check().itertuples()]


def assert_problems(stack, *patterns):
    problems = list_problems(stack)
    assert len(problems) == len(patterns), problems
    for pattern in patterns:
        assert any(re.match(pattern, problem) for problem in problems), (pattern, problems)


def write_record_of_0_6_0(stack, record):
    fields = dataclasses.asdict(record)
    del fields["promoted_at"]
    stack._records._get_path("failover").write_text(json.dumps(fields))


def fail_over_and_undo(stack, after_failover, *, is_async):
    """Kill the primary while its replicas are disconnected, fail over and undo. Return the run and its audit."""
    if is_async:
        stack.synchronous("off")
    else:
        stack.synchronous("ANY", 1)
    with labkit.background_load(stack, "insert", rate=50, connections=2) as writes:
        for replica in stack.replicas():
            writes.wait_for_acknowledged(30)
            replica.disconnect()
        if is_async:  # with ANY 1, commits now wait
            writes.wait_for_acknowledged(30)  # writes that no replica has
        stack.primary().kill()

    new = stack.failover(accept_data_loss=is_async)
    audit = labkit.audit(writes.run, on=new)
    assert list(stack.primary().sql("SELECT state FROM pg_stat_replication").state) == ["streaming"]
    stack.primary().sql("CREATE TABLE discarded ()")
    after_failover()
    stack.undo_failover(discard_writes=True)
    return writes.run, audit


def run_cycle(stack, after_failover=lambda: None):
    """Fail over and undo in both replication modes, and check that the stack is as before."""
    old, slots = stack.primary(), "SELECT slot_name FROM pg_replication_slots ORDER BY 1"
    slots_before = old.sql(slots)
    run, asynchronous = fail_over_and_undo(stack, after_failover, is_async=True)
    _, quorum = fail_over_and_undo(stack, after_failover, is_async=False)
    assert 30 <= asynchronous.lost < asynchronous.acknowledged
    assert quorum.passed, quorum
    assert stack.lost_commits == 0
    assert stack.primary() is old
    assert [lag.state for lag in stack.lag()] == ["streaming", "streaming"]
    assert old.sql(slots).equals(slots_before)
    assert all(node.sql("SELECT to_regclass('discarded') IS NULL").iloc[0, 0] for node in stack.nodes)
    later = labkit.audit(run, on=stack.replicas()[0])
    assert (later.lost, later.passed) == (0, False)
    assert "undone" in str(later)
    stored = run.audits()
    assert list(stored.leading) == list(stored.valid) == [True, False]
    assert "undone" in stored.text[1]
    assert run.answer.says.startswith(f"{asynchronous.lost:,} of")


@pytest.mark.before_release
def test_cycle_with_replicas_that_clone_at_every_start_and_refuse_each_other(tmp_path, caplog):
    (tmp_path / "replica.sh").write_text(f'rm -rf "$PGDATA"/*\n{CLONE}\n')

    def edit(services):
        services["pgmaster"]["command"][-1] = PRIMARY_SCRIPT
        services["pgslave"] |= {"command": ["sh", "/replica.sh"], "volumes": ["./replica.sh:/replica.sh:ro"]}
        services["pgasyncslave"]["command"][-1] = CLONE

    def refuse_restart():
        with pytest.raises(Declined, match="does not restart this primary"):
            stack.primary().configure({"shared_buffers": "8MB"}, restart=True)
        assert re.search("PG_VERSION.*only then", stack.primary().control.describe_recreation())
        assert project.psql(stack.primary().name, 'SELECT count(*) FROM "user"') == "200"

    with running(UNPUBLISHED, tmp_path, edit=edit) as project:
        stack = labkit.compose(project.name)
        assert_problems(
            stack,
            "pgslave: its script /replica.sh empties the data directory",
            "pgasyncslave: its command runs pg_basebackup",
            "pgslave: .*refuse pgasyncslave.*`host replication all all scram-sha-256`",
            "pgasyncslave: .*refuse pgslave.*copies",
        )
        run_cycle(stack, refuse_restart)
        assert "added these lines of pgmaster: host replication all all scram-sha-256\n" in caplog.text

        guard = re.search(r"`(if .*? fi)`", "".join(list_problems(stack)))[1]
        preparation = f'rm -rf "$PGDATA"/*\n{CLONE.removesuffix("exec postgres")}'
        (tmp_path / "replica.sh").write_text(guard.replace("…", preparation) + "\nexec postgres\n")
        assert "replica.sh" not in "".join(list_problems(stack))
        stack.node("pgslave").configure({"shared_buffers": "8MB"}, restart=True)
        assert project.psql("pgslave", "SHOW shared_buffers") == "8MB"


def check_refused_password(stack, project):
    """Store an MD5 password, which only the primary accepts, and follow the remedy of `check()`."""
    old = stack.primary()
    set_password = f"ALTER ROLE {project.layout.user} PASSWORD '{project.layout.password}'"
    project.psql(old.name, f"SET password_encryption = md5; {set_password}")
    wait_until(lambda: not stack.replicas(), READY_S, "the replicas to refuse the password")
    problems = list_problems(stack)
    assert sum("password authentication failed" in problem for problem in problems) == 2, problems
    assert "publish port" not in str(problems)
    assert "valid SCRAM secret" in stack.node("pgslave").control.log_tail()
    project.psql(old.name, f"{re.search('`(SET .*?)`', ' '.join(problems))[1]}; {set_password}")
    wait_until(lambda: len(stack.replicas()) == 2, READY_S, "the replicas to accept the password")


def test_the_steps_of_lab_4_leave_no_trace(tmp_path):
    def edit(services):
        script = PRIMARY_SCRIPT.replace("exec postgres", "sed -i s/scram-sha-256/md5/ /tmp/hba; exec postgres")
        services["pgmaster"]["command"][-1] = script
        services["pgasyncslave"]["cpus"] = 0.9

    def run_load(workload, on):
        return labkit.load_test(stack, workload, on, vus=1, think_s=0.05, duration_s=0.5)

    with running(UNPUBLISHED, tmp_path, edit=edit) as project:
        stack = labkit.compose(project.name)
        check_refused_password(stack, project)
        # A comment in Windows-1251, with a backslash and without a final newline.
        stack.node("pgslave").control.run_program("sh", "-c", r"printf '# \3371 \\n 5%%' >>pg_hba.conf")
        containers = [project.container(node.name) for node in stack.nodes]
        before = snapshot_stack(containers, UNPUBLISHED.user)

        with stack.cpu_quota(0.5):
            saved_settings.save_replication_settings(stack)
        stack.synchronous("ANY", 1)
        stack.node("pgasyncslave").disconnect()
        stack.primary().kill()
        assert run_load("SELECT 1", "replicas").passed
        new = stack.failover("pgslave")
        assert b"host replication all all md5" in new.control.read_file("pg_hba.conf", 0, 100_000)
        assert run_load("insert", "primary").passed
        assert not saved_settings.restore_replication_settings(stack)
        labkit.compose(project.name).undo_failover(discard_writes=True)

        assert snapshot_stack(containers, UNPUBLISHED.user) == before
        assert any(re.match("pgslave: .*refuse pgasyncslave", each) for each in list_problems(stack)), "no reload"


@pytest.fixture
def run_container(tmp_path, docker_engine):
    """Yield a function that recreates a container with `docker run`. Its only tools are busybox's."""
    network, names = f"labkit-test-run-{os.getpid()}", set()
    (tools := tmp_path / "bin").mkdir()
    shutil.copy(shutil.which("busybox"), tools)
    for applet in set(subprocess.check_output(["busybox", "--list"], text=True).split()) - {"busybox"}:
        (tools / applet).symlink_to("busybox")
    (tmp_path / "passwd").write_text("root:x:0:0::/:\nalpine:x:70:70::/tmp:\nbitnami:x:1001:1001::/tmp:\n")

    def run(suffix, uid, script, *options):
        name, folder = f"{network}-{suffix}", tmp_path / suffix
        if name in names:
            docker("rm", "--force", "--volumes", name)
        names.add(name)
        folder.mkdir(exist_ok=True)
        os.chown(folder, uid, uid)
        mounts = [f"-v{folder}:/pg", f"-v{tools}:/usr/bin:ro", f"-v{tmp_path}/passwd:/etc/passwd:ro"]
        variables = ["-ePGDATA=/pg/data", "-ePOSTGRES_PASSWORD=run-s3cret"]
        common = [f"--name={name}", f"--network={network}", f"--user={uid}:{uid}", "--dns-option=ndots:1"]
        docker("run", "-dit", *common, *mounts, *variables, *options, docker_engine, "sh", "-euc", script)
        is_ready = ["docker", "exec", name, "pg_isready", "-qh", "127.0.0.1"]
        wait_until(lambda: subprocess.call(is_ready) == 0, READY_S, name, interval_s=0.3)
        return name

    docker("network", "create", network)
    yield run
    docker("rm", "--force", "--volumes", *names)
    docker("network", "rm", network)


@pytest.mark.before_release
@needs("busybox")
def test_cycle_on_containers_of_docker_run_after_the_edits_that_check_names(run_container, tmp_path, capsys):
    master = run_container("master", 70, PRIMARY_SCRIPT.replace("shared_buffers", "max_wal_senders=2 shared_buffers"))
    conninfo = f"host={master} user=postgres password=run-s3cret"
    script, source = SERVER_SCRIPT.replace(" -R ", " -R -X fetch "), f"-eCOPY_FROM={conninfo}"
    first = run_container("first", 70, script, source)
    (tmp_path / "signal").touch()
    run_container("first", 70, script, f"-v{tmp_path}/signal:/pg/data/standby.signal")
    options = f" -c primary_conninfo='{conninfo}' -c synchronous_standby_names='*'"
    second = run_container("second", 1001, script.rstrip() + options, source)
    with pytest.raises(BadInput, match="list all containers"):
        labkit.compose(master)
    with pytest.raises(BadInput, match="no container 'absent' or 'missing'"):
        labkit.compose([master, "absent", "missing"])
    assert [node.name for node in labkit.compose([first, master]).nodes] == [first, master]
    stack = labkit.compose([master, first, second])
    assert "standby.signal is a mounted file" in "".join(capsys.readouterr())
    stack.wait_for_catchup()
    assert_problems(
        stack,
        f"{first}: standby.signal is a mounted file.*volumes.*docker run",
        f"{second}: its command line sets primary_conninfo",
        f"{second}: its command line sets synchronous_standby_names",
        f"{first}: .*refuse {second}",
        f"{second}: .*refuse {first}",
    )
    run_container("first", 70, script)
    run_container("second", 1001, script)
    edits = re.findall(r"add `(.*?)` to (\S+),.*?`(\.node.*?)`", "\n".join(list_problems(stack)))
    assert len(edits) == 2
    before = [Path(path).read_text() for _, path, _ in edits]

    # Without these edits, the failover names the cause, and leaves the user's files alone.
    stack.primary().kill()
    steps = labkit.FailoverSteps(stack, master)
    steps.run()
    steps.close()
    (error,) = steps.left_behind.values()
    assert "no pg_hba.conf entry" in error.reason
    assert not re.search("rebuild|empty", str(error))
    stack.undo_failover(discard_writes=True)
    assert [Path(path).read_text() for _, path, _ in edits] == before

    for (line, path, call), text in zip(edits, before, strict=True):
        Path(path).write_text(f"{text}{line}\n")
        exec(f"stack{call}", {"stack": stack})
    assert_problems(stack)
    run_cycle(stack)
    assert {path.stat().st_uid for path in (tmp_path / "second/data/base").rglob("*")} == {1001}


@pytest.mark.before_release
def test_failed_undo_rolls_back_killed_undo_resumes_and_the_manual_rebuilds(tmp_path, monkeypatch, capsys):
    names = {"primary": "db-primary", "replicas": ("db-replica-1", "db-replica-2"), "application_names": {}}
    with running(dataclasses.replace(UNPUBLISHED, user="postgres", slots=False, **names), tmp_path) as project:
        stack = labkit.compose(project.name)
        old = stack.primary()
        assert_problems(stack)
        with pytest.raises(Declined, match="no record"):
            stack.undo_failover(discard_writes=True)
        for call in (stack.failover, lambda: old.sql("\\dt")):
            with pytest.raises(ClusterError) as refused:
                call()
            assert not re.search("switchover|partition|labkit psql", str(refused.value))
        stack.node("db-replica-2").configure({"application_name": "it's Я \\ %s"})
        settings = project.psql("db-replica-2", "SELECT pg_read_file('postgresql.auto.conf')")
        old.configure({"synchronous_commit": "local"})
        setup = stack.replication_setup(defaults=False)
        assert not re.search("sslsni|gss|wal_keep_size +0", repr(setup))
        saved_settings.save_replication_settings(stack)
        stack.synchronous("off")
        saved_settings.save_replication_settings(stack)  # keeps the pending record
        stack.node("db-replica-2").disconnect()
        labkit.compose(project.name)
        assert ".reconnect()" in "".join(capsys.readouterr())
        old.kill()
        new = stack.failover("db-replica-1")
        evidence = stack.describe_failover()
        assert "-- db-replica-1\nSELECT pg_promote(false);" in evidence
        assert re.search(r'-- db-replica-2\nALTER SYSTEM SET "primary_conninfo" = .*host=db-replica-1', evidence)
        assert "selected new timeline ID: 2" in evidence
        assert not re.search(r"password=[^*]|sslsni|STATEMENT", evidence)
        assert not saved_settings.restore_replication_settings(stack)
        new.sql("CREATE TABLE promoted ()")
        failed_over = stack.roles()
        write_record_of_0_6_0(stack, stack._records.read_failover())

        def write_and_fail(*_):
            old.sql("CREATE TABLE IF NOT EXISTS meanwhile ()")
            raise ClusterError("the backup failed")

        with pytest.raises(Declined, match=r"makes db-primary the primary.*discards.*:\d\d UTC"):
            stack.undo_failover()
        for owner, name, value, message in (
            (base_backup, "_MARGIN_KIB", 2**50, "MiB free"),
            (base_backup.BaseBackup, "take", write_and_fail, r"rolled back.*only on db-primary \(\d+ write"),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(owner, name, value)
                with pytest.raises(ClusterError, match=message):
                    stack.undo_failover(discard_writes=True)
            assert stack.roles() == failed_over
            assert old.control.has_standby_signal()
        assert project.psql(new.name, "SELECT count(*) FROM promoted") == "0"

        for kill_point in (
            "stack.node('db-primary').control.start = die",  # no server responds
            "base_backup._REFILL = base_backup._REFILL.removesuffix('copy global'); FailoverUndo._start_replica = die",
            "stack.node('db-replica-2').control.start = die",
            "FailoverUndo._finish = die",
        ):
            assert subprocess.call([sys.executable, "-c", KILLED_UNDO, project.name, kill_point]) == -signal.SIGKILL
        assert list(stack.check(blocking_only=True).problem) == ["an undo is unfinished (blocks a failover)"]
        with pytest.raises(Declined, match="unfinished"):
            stack.failover()
        assert stack.undo_failover(discard_writes=True) is old
        assert stack.undo_failover(discard_writes=True) is old
        assert_problems(stack)
        tables = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_stat_user_tables"
        assert {project.psql(node.name, tables) for node in stack.nodes} == {"meanwhile user"}
        assert project.psql(old.name, "SELECT count(*) FROM pg_replication_slots") == "0"
        assert project.psql("db-replica-2", "SELECT pg_read_file('postgresql.auto.conf')") == settings
        assert stack.replication_setup(defaults=False).equals(setup)
        assert not stack._records.read_settings()[1]
        assert base_backup.BaseBackup(old.control)._volume not in docker("volume", "ls", "--quiet")

        def rebuild(password):
            return subprocess.call(["sh", "-c", REBUILD], cwd=tmp_path, env=os.environ | {"PGPASSWORD": password})

        old.kill()
        stack.failover("db-replica-1")
        assert rebuild("wrong") != 0
        old.start()
        assert project.psql(old.name, 'SELECT pg_is_in_recovery(), count(*) FROM "user"') == "t|200"
        assert rebuild(UNPUBLISHED.password) == 0
        project.wait_for_replicas(new.name, 2)
        with pytest.raises(Declined, match="has followed the new primary"):
            stack.undo_failover(discard_writes=True)

        # Without its marker file, this entrypoint empties the data directory, and waits for the stopped db-primary.
        old.stop()
        stack.node("db-replica-2").control.remove_file("ready")
        stack.node("db-replica-2").stop()
        assert "db-primary: it is down; call `.node('db-primary').start()`" in list_problems(stack)
        with pytest.raises(Declined, match="the primary that it copies is gone"):
            stack.node("db-replica-2").start()
        monkeypatch.setattr(entrypoints, "find_hazard", lambda *_: None)  # as if labkit had missed the wipe
        with pytest.raises(ClusterError, match="its entrypoint has emptied"):
            stack.node("db-replica-2").start(deadline_s=5)
        labkit.compose(project.name)
        assert "db-replica-2: it is not in the cluster" in "".join(capsys.readouterr())


def assert_undo_is_refused(stack, reason):
    roles = stack.roles()
    with pytest.raises(Declined, match=reason):
        stack.undo_failover(discard_writes=True)
    assert stack.roles() == roles


@pytest.mark.before_release
def test_undo_goes_back_one_of_two_failovers_and_reports_two_primaries(tmp_path, caplog):
    with running(UNPUBLISHED, tmp_path) as project:
        stack = labkit.compose(project.name)
        first = stack.primary()
        stack.wait_for_catchup()
        first.kill()
        second = stack.failover()
        first_record = stack._records.read_failover()
        second.sql("CREATE TABLE notes AS SELECT generate_series(1, 1000)")
        (third,) = stack.replicas()
        wait_until(lambda: third.sql("SELECT to_regclass('notes') IS NOT NULL").iloc[0, 0], READY_S, "the rows")
        killed_at = dt.datetime.now(dt.UTC).replace(microsecond=0)
        second.kill()
        stack.failover().sql("DELETE FROM notes")
        written_at = dt.datetime.now(dt.UTC)
        with pytest.raises(Declined, match=f"makes {second.name} the primary.*leaves {first.name}") as consent:
            stack.undo_failover()
        assert (
            killed_at
            <= dt.datetime.fromisoformat(re.search(r"(\S+ \S+) UTC", consent.value.reason)[1] + "Z")
            <= written_at
        )

        second_record = stack._records.read_failover()
        write_record_of_0_6_0(stack, first_record)  # that release kept the record of the first failover
        assert_undo_is_refused(stack, "more than one promotion")
        stack._records.write_failover(second_record)

        kill_point = "FailoverUndo._take_backup = die"
        assert subprocess.call([sys.executable, "-c", KILLED_UNDO, project.name, kill_point]) == -signal.SIGKILL
        docker("unpause", project.container(third.name))
        caplog.clear()
        problems = labkit.compose(project.name).check()
        assert "more than one primary" in caplog.messages[0]
        assert set(problems.node[:2]) == {second.name, third.name}
        with pytest.raises(ClusterError, match="more than one primary"):
            stack.failover()

        for _ in range(2):
            assert stack.undo_failover(discard_writes=True) is second
        assert stack.roles() == {first.name: None, second.name: "primary", third.name: "replica"}
        assert {project.psql(node.name, "SELECT count(*) FROM notes") for node in (second, third)} == {"1000"}
        assert not first.control.has_timeline(2)

        second.stop()
        stack.failover()
        second.start()
        second.repoint(third)  # only the record of the failover still has the replication login
        project.wait_for_replicas(third.name, 1)


@pytest.mark.before_release
def test_undo_after_a_failback_and_after_promotions_by_hand(tmp_path):
    names = {"primary": "db-primary", "replicas": ("db-replica-1", "db-replica-2"), "application_names": {}}
    with running(dataclasses.replace(UNPUBLISHED, user="postgres", slots=False, **names), tmp_path) as project:
        stack = labkit.compose(project.name)
        first, second, third = stack.nodes
        first.stop()
        stack.failover(second).sql("CREATE TABLE kept ()")
        second.stop()
        stack.failover(third)
        # The first primary is rebuilt only after the second failover, so it has no saved primary_conninfo.
        environment = os.environ | {"PGPASSWORD": UNPUBLISHED.password}
        subprocess.check_call(["sh", "-c", REBUILD.replace(second.name, third.name)], cwd=tmp_path, env=environment)
        project.wait_for_replicas(third.name, 1)
        assert stack.undo_failover(discard_writes=True) is second
        project.wait_for_replicas(second.name, 2)

        second.stop()
        stack.failover(first).sql("DROP TABLE kept")
        assert stack.undo_failover(discard_writes=True) is second
        assert {project.psql(node.name, "SELECT count(*) FROM kept") for node in stack.nodes} == {"0"}

        second.stop()
        first.promote()
        third.repoint(first)
        first.stop()
        third.promote()
        assert stack.undo_failover(discard_writes=True) is first

        first.stop()
        project.psql(third.name, "SELECT pg_promote()")
        assert_undo_is_refused(stack, "no record")


@pytest.mark.before_release
def test_undo_is_refused_if_the_data_directories_contradict_the_record(tmp_path):
    with running(UNPUBLISHED, tmp_path) as project:
        stack = labkit.compose(project.name)
        old, (new, other) = stack.primary(), stack.replicas()
        other.disconnect()
        old.sql("CREATE TABLE notes ()")
        old.stop()
        new.promote()
        record = stack._records.read_failover()
        stack._records.write_failover(dataclasses.replace(record, old=other.name))  # as if restored from a backup
        assert_undo_is_refused(stack, "ends before the promotion")
        stack._records.write_failover(record)

        new.kill()
        project.psql(other.name, "SELECT pg_promote()")  # a second timeline with the ID 2
        assert_undo_is_refused(stack, "more than one promotion")
        other.kill()
        other.control.remove_file("global/pg_control")
        new.control.write_file("standby.signal", "")
        assert_undo_is_refused(stack, "more than one promotion")
