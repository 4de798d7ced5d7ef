"""`labkit playground`: watch and break three real servers in the browser."""

from collections.abc import Callable

import click

from labkit.course.playground.settings import DEFAULT_QUESTS, MANAGERS, QUESTS, SWITCHES, PlaygroundStartupOptions


def _add_playground_switch_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add a command-line option for each setting that the playground's web page shows as a switch.

    `click.Choice` is not used, because it would report only one invalid value at a time.
    """
    previous_label = ""
    options = []
    for switch in SWITCHES:
        label = switch.label if switch.label[0].isupper() else f"{previous_label} … {switch.label}"
        description = f"{label}: {' / '.join(switch.values.values())}.  [default: {switch.default}]"
        options.append(click.option(f"--{switch.name}", metavar=f"[{'|'.join(switch.values)}]", help=description))
        previous_label = label
    for option in reversed(options):
        command = option(command)
    return command


@click.command("playground")
@click.option("--port", type=int, help="Port of the web UI, on 127.0.0.1.  [default: a free one]")
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@click.option(
    "--manager", metavar=f"[{'|'.join(MANAGERS)}]", help="An HA manager that fails over when its lease expires."
)
@click.option(
    "--quest",
    "quests",
    multiple=True,
    metavar="NAME",
    help=f"Show this quest; may be repeated. One of {', '.join(QUESTS)}.  [default: {', '.join(DEFAULT_QUESTS)}]",
)
@_add_playground_switch_options
def playground_command(
    port: int | None, no_browser: bool, manager: str | None, quests: tuple[str, ...], **switches: str | None
) -> None:
    """Start three servers that process shop orders, and open a web page on which you inject faults.

    Crash the primary, promote a replica, and see which orders were lost. The servers are temporary:
    they are deleted on Ctrl-C, or a minute after the page is closed. The page is served on this machine only, and only
    at the printed address.

    The last four options set the initial positions of the page's switches.
    """
    initial_switches = {name: value for name, value in switches.items() if value is not None}
    options = PlaygroundStartupOptions(initial_switches, ",".join(quests) or None, manager, port)
    # Imported late, because it loads psycopg and uvicorn.
    from labkit.course.playground.ui.web_server import serve_playground

    serve_playground(options, browser=not no_browser, say=click.echo)
