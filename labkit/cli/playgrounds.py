"""labkit playground: three real servers to see and to break, in the browser."""

from __future__ import annotations

from collections.abc import Callable

import click

from labkit.course.playground.settings import QUESTS, SWITCHES, USUAL_QUESTS
from labkit.course.playground.ui.plan import MANAGERS, PlaygroundPlan


def _switches(command: Callable[..., None]) -> Callable[..., None]:
    """An option for each switch. They are not click's choices, which would report one mistake at a time."""
    before = ""
    options = []
    for switch in SWITCHES:
        label = switch.label if switch.label[0].isupper() else f"{before} … {switch.label}"
        said = f"{label}: {' / '.join(switch.values.values())}.  [default: {switch.default}]"
        options.append(click.option(f"--{switch.name}", metavar=f"[{'|'.join(switch.values)}]", help=said))
        before = label
    for option in reversed(options):
        command = option(command)
    return command


@click.command()
@click.option("--port", type=int, help="Of the page, on 127.0.0.1.  [default: a free one]")
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@click.option(
    "--manager", metavar=f"[{'|'.join(MANAGERS)}]", help="It promotes in your place, when its lease has run out."
)
@click.option(
    "--quest",
    "quests",
    multiple=True,
    metavar="NAME",
    help=f"Show this quest; may be repeated. Of {', '.join(QUESTS)}.  [default: {', '.join(USUAL_QUESTS)}]",
)
@_switches
def playground(
    port: int | None, no_browser: bool, manager: str | None, quests: tuple[str, ...], **switches: str | None
) -> None:
    """Start three servers that take orders, and open a page on which you break them.

    Pull the plug of the primary, let a copy take over, and see which orders are gone. The servers are the playground's
    own, and are deleted at its end: on Ctrl-C, or a minute after its page was closed. The page answers on this machine
    only, and only at the printed address.

    The last four options say how the page's switches stand at the start.
    """
    given = {name: value for name, value in switches.items() if value is not None}
    plan = PlaygroundPlan(given, ",".join(quests) or None, manager, port)
    from labkit.course.playground.ui.in_browser import serve  # with psycopg and uvicorn

    serve(plan, browser=not no_browser, say=click.echo)
