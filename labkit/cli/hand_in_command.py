"""`labkit hand-in`: write executed notebooks as one document to hand in."""

from pathlib import Path

import click


@click.command("hand-in")
@click.argument("notebook", nargs=-1, required=True, type=click.Path(readable=False, path_type=Path))
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="FILE.md, with its pictures in a folder beside it, or a single FILE.html or FILE.pdf. "
    "Required with several notebooks.  [default: NOTEBOOK.md]",
)
@click.option("--code", is_flag=True, help="Include the code cells.")
@click.option("--no-mask", is_flag=True, help="Do not mask passwords and tokens.")
@click.option("--allow-errors", is_flag=True, help="Name the cells that failed or were not run, and export the rest.")
def hand_in_command(
    notebook: tuple[Path, ...], output: Path | None, code: bool, no_mask: bool, allow_errors: bool
) -> None:
    """Write the headings, your own Markdown cells and the results of executed notebooks as Markdown, HTML or PDF.

    Several notebooks become one document, in their order, which begins with links to them. A PDF needs Chrome,
    Chromium or Edge.

    Cells tagged `instructions` are left out, so write your text in new cells. Passwords and tokens are masked, except
    in pictures. Anything else that is left out or masked is listed on stderr, with its cell.
    A cell tagged `raises-exception` shows its error. A file that you wrote or edited is never overwritten.
    """
    from labkit.labs.hand_in.document import write_hand_in  # imported late, because nbformat is slow to load

    if output is None and len(notebook) == 1:
        output = notebook[0].parent / f"{notebook[0].stem}.md"
    pictures = write_hand_in(
        notebook,
        output,
        with_code=code,
        mask=not no_mask,
        allow_errors=allow_errors,
        warn=lambda text: click.echo(text, err=True),
    )
    lines = [f"hand-in   {output}", *(f"pictures  {picture.parent}" for picture in pictures[:1])]
    click.echo("\n".join(lines))
