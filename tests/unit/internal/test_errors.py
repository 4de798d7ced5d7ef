"""Errors carry structured fields, which are formatted differently for Python, notebooks and the shell."""

import ast
import inspect
import pickle
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

import labkit
from labkit import errors
from labkit._internal import error_text
from labkit._internal.remedies import REMEDY_TEMPLATES, Remedy, make_env_variable_remedy, make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.cli import error_text as cli_error_text
from labkit.cli import main
from labkit.errors import BadInput, ClusterError, LabkitError, WaitTimeout
from labkit.failover import Refused

REJOIN = Remedy("rejoin", "makes it a replica", node="pg1", name="own", provider="embedded")
VALUES = {"provider": "docker", "manager": "patroni", "experiment": "read-scaling", "name": "it's own"}
"""Stand-ins for arguments that are known only when an error is raised. Unlisted arguments get 2."""


def offered() -> Iterator[Remedy]:
    """Yield every remedy that labkit's source constructs."""
    for file in Path(labkit.__file__).parent.rglob("*.py"):
        for call in ast.walk(ast.parse(text)) if "emedy(" in (text := file.read_text(encoding="utf-8")) else ():
            match call:
                case ast.Call(
                    ast.Name("Remedy") | ast.Attribute(attr="_make_remedy"), [ast.Constant(str(verb)), *_], named
                ):
                    given = {
                        each.arg: each.value.value if isinstance(each.value, ast.Constant) else VALUES.get(each.arg, 2)
                        for each in named
                        if each.arg
                    }
                    if given or not named:
                        yield Remedy(verb, **given)


def test_every_remedy_is_a_valid_command_and_python_call_and_serializes() -> None:
    def bound(function: Callable[..., object]) -> Callable[..., object]:
        return inspect.signature(function).bind

    checked = SimpleNamespace(**{name: bound(getattr(labkit, name)) for name in ("up", "down", "report", "open_run")})
    checked.command = lambda line: assert_parses(main, shlex.split(line))
    # The options of every caller whose errors have the remedy "again".
    asked = {*inspect.signature(labkit.FailoverSteps).parameters, *inspect.signature(labkit.Policy).parameters}
    asked |= {option.name for option in main.get_command(click.Context(main), "service").params}
    every = list(offered())
    assert {remedy.verb for remedy in every} == REMEDY_TEMPLATES.keys()
    for remedy in every:
        assert Remedy.from_dict(remedy.as_dict()) == pickle.loads(pickle.dumps(remedy)) == remedy
        calls, lines = (
            say(remedy).split("`")[1::2]
            for say in (error_text.format_remedy_for_python, error_text.format_remedy_for_shell)
        )
        if remedy.verb == "again":
            assert remedy.arguments.keys() <= asked
        elif REMEDY_TEMPLATES[remedy.verb].command:
            assert calls
            for call, line in zip(calls, lines, strict=True):
                eval(call, {"labkit": checked})
                checked.command(line.removeprefix("labkit "))


@pytest.mark.slow
def test_labkit_command_runs_the_cli_and_raises_on_failure(capfd: pytest.CaptureFixture[str]) -> None:
    labkit.command("rejoin --help")
    assert "Usage: labkit rejoin" in capfd.readouterr().out
    with pytest.raises(LabkitError, match=r"`labkit nothing`.*code 2"):
        labkit.command("nothing")


def assert_parses(command: click.Command, arguments: list[str]) -> None:
    """Fail if the command line would reject these arguments."""
    context = command.make_context(command.name, list(arguments))
    if isinstance(command, click.Group):
        name, chosen, rest = command.resolve_command(context, [*context._protected_args, *context.args])
        assert name, arguments
        assert chosen is not None
        assert_parses(chosen, rest)


def test_remedies_are_formatted_as_shell_commands() -> None:
    for remedy, line in (
        (REJOIN, "`labkit rejoin pg1 --name own`"),
        (
            Remedy("up", provider="docker", replicas=2, base_port=0, name="own"),
            "`labkit up --replicas 2 --base-port 0 --name own --provider docker`",
        ),
        (Remedy("up", name="two words"), "`labkit up --name 'two words'`"),
        (Remedy("recreate", name="own"), "`labkit down --purge --name own`, then `labkit up --name own`"),
        (Remedy("again", accept_data_loss=True), "`--accept-data-loss`"),
        (Remedy("install", packages="psycopg[binary] b<2"), "`pip install 'psycopg[binary]' 'b<2'`"),
        (Remedy("install", system="etcd-server etcd-client"), "`apt install etcd-server etcd-client`"),
        (Remedy("stop_replicas", name="own"), "`labkit replicas stop --name own`"),
        (Remedy("add_account", user="postgres"), "`useradd --system postgres`"),
        (Remedy("list_contexts"), "`docker context ls`"),
        (Remedy("use_context", context="CONTEXT"), "`docker context use CONTEXT`"),
    ):
        assert error_text.format_remedy_for_shell(remedy) == line


def test_install_remedy_uses_the_local_package_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd, repmgr = Remedy("install", system="etcd-server"), Remedy("install", system="postgresql-15-repmgr")
    for there, line in (("apt", "apt install etcd-server"), ("brew", "brew install etcd")):
        monkeypatch.setattr(
            error_text.shutil, "which", lambda program, there=there: there if program == there else None
        )
        assert error_text.format_remedy_for_shell(etcd) == f"`{line}`"
    assert error_text.format_remedy_for_shell(repmgr) == "`apt install postgresql-15-repmgr`"  # Homebrew has none


def test_remedies_are_formatted_as_python_calls() -> None:
    for remedy, said in (
        (REJOIN, '`labkit.command("rejoin pg1 --name own")`'),
        (Remedy("up", name="own", provider="docker"), '`labkit.up("own", provider="docker")`'),
        (Remedy("recreate", name="own"), '`labkit.down("own", purge=True)`, then `labkit.up("own")`'),
        (Remedy("again", accept_data_loss=True), "`accept_data_loss=True`"),
        (make_env_variable_remedy("LABKIT_DATA", "a larger disk"), "set LABKIT_DATA to a larger disk"),
        (Remedy("add_account", user="postgres"), "`useradd --system postgres` in a shell"),
        (Remedy("report", run="latest"), '`labkit.report(labkit.open_run("latest"))`'),
    ):
        assert error_text.format_remedy_for_python(remedy) == said


def test_several_remedies_are_joined_as_alternatives() -> None:
    one, two, three = (make_text_remedy(words) for words in ("wait", "try again", "give up"))
    assert error_text.format_remedies([one]) == "wait"
    assert error_text.format_remedies([one, two]) == "wait, or try again"
    assert error_text.format_remedies([one, two, three]) == "wait, try again, or give up"
    assert error_text.format_remedies([]) == ""


def test_error_text_has_reason_remedies_and_log_tail() -> None:
    error = ClusterError("it hangs", node="pg1", remedy=[REJOIN, make_text_remedy("wait")], log_tail="one\ntwo\n")
    error.add_note("What was measured is kept.")
    for text, command, notes in (
        (str(error), 'labkit.command("rejoin pg1 --name own")', []),
        (cli_error_text.format_error(error), "labkit rejoin pg1 --name own", error.__notes__),
    ):
        sentence, log_heading, *rest = text.splitlines()
        assert sentence.startswith(f"pg1: it hangs; `{command}`")
        assert sentence.endswith("or wait")
        assert "log of pg1" in log_heading
        assert rest == ["    one", "    two", *notes]
    assert (error.remedy, str(ClusterError("plain")), ClusterError("plain").remedy) == (REJOIN, "plain", None)


@pytest.mark.parametrize(
    "error",
    [
        WaitTimeout("timed out", node="pg2", remedy=REJOIN, log_tail="line"),
        BadInput(["one", "two"], subject="limits", remedy=make_text_remedy("think")),
        BadInput("alone"),
        Refused(["the quorum cannot be proven"], None, overridable=True),
        *(getattr(errors, name)("x", remedy=REJOIN) for name in ("LoadError", "RunNotFound", "ProviderUnavailable")),
    ],
)
def test_errors_survive_pickle_and_dict_round_trips(error: LabkitError) -> None:
    error.add_note("on its way")
    there = pickle.loads(pickle.dumps(error))
    assert type(there) is type(error)
    assert vars(there) == vars(error)
    assert str(there) == str(error)
    again = LabkitError.from_dict(error.as_dict())
    assert (str(again), again.notes) == (str(error), error.notes)


def test_notebook_traceback_shows_the_call_site_and_hides_labkit_frames() -> None:
    with pytest.raises(BadInput) as caught:
        SyncReplicationSetting.parse("SOME 1")
    shown = caught.value._render_traceback_()
    assert shown[0].endswith(': SyncReplicationSetting.parse("SOME 1")')
    (line,) = shown[1:]
    assert re.search("^BadInput: 'SOME 1' .*async, FIRST k, ANY k$", line)
