"""Export of notebooks as one document, without overwriting the student's own files."""

import contextlib
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from labkit._internal.files import write_atomically
from labkit.analysis.report import pdf
from labkit.errors import BadInput
from labkit.labs.hand_in import stamp, validation
from labkit.labs.hand_in.chapters import Chapter, convert_notebooks, create_masker, join_chapters
from labkit.labs.hand_in.html_page import find_title, render_page
from labkit.labs.hand_in.newer_runs import describe_newer_runs
from labkit.labs.hand_in.pictures import compute_checksum


def write_hand_in(
    notebook_file: Path | Sequence[Path],
    output: Path | None,
    *,
    with_code: bool = False,
    mask: bool = True,
    allow_errors: bool = False,
    warn: Callable[[str], None] = print,
) -> list[Path]:
    """Write one or more executed notebooks as Markdown, HTML or PDF, and return the pictures written beside it.

    Raises BadInput with all problems of the arguments, of which a missing `output` is one.
    """
    files = [notebook_file] if isinstance(notebook_file, Path) else notebook_file
    notebooks = validation.read_checked_notebooks(files, output, allow_errors)
    assert output is not None
    masker, newer_runs = create_masker(notebooks, enabled=mask), describe_newer_runs(notebooks)
    chapters = convert_notebooks(notebooks, masker, output, with_code=with_code)
    content, pictures = _render_document(chapters, output)

    existing = stamp.read_existing_output(output)
    old_pictures = _check_overwrite(output, existing, pictures)
    names = {stamp.identify_notebook(chapter.file, output): chapter.name for chapter in chapters}
    _write_files(pictures | {output: stamp.add_stamp(content, output, names)})
    _delete_unused_pictures({*old_pictures} - {*pictures}, [output.parent, *(file.parent for file in files)])

    messages = [message for chapter in chapters for message in chapter.messages]
    if replaced := masker.mask_text(", ".join(_name_replaced_notebooks(existing, names, chapters))):
        messages.append(f"replaced the hand-in of {replaced}; for one document, name all its notebooks in one command")
    messages += [f"{chapter.name}: {newer_runs[chapter.file]}" for chapter in chapters if chapter.file in newer_runs]
    for message in messages:
        warn(_escape_unprintable(message))
    return list(pictures)


def _escape_unprintable(text: str) -> str:
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _render_document(chapters: Sequence[Chapter], output: Path) -> tuple[bytes, dict[Path, bytes]]:
    """Return the output's content, and the pictures to store beside it."""
    text = re.sub(r"\r+\n", "\n", join_chapters(chapters))
    text = text.encode(errors="backslashreplace").decode()  # a lone surrogate, as in a file name that is not UTF-8
    pictures = {path: content for chapter in chapters for path, content in chapter.pictures.items()}
    if output.suffix.lower() == ".md":
        return text.encode(), {output.parent / path: content for path, content in pictures.items()}
    page = render_page(text, pictures, chapters[0].file.stem).encode()
    return pdf.convert_to_pdf(page) if stamp.is_pdf(output) else page, {}


def _write_files(files: Mapping[Path, bytes]) -> None:
    for file, content in files.items():
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
        except FileExistsError, NotADirectoryError:
            raise BadInput(f"{file.parent} is not a folder; choose another output with -o") from None
        write_atomically(file, content, durable=False)


def _name_replaced_notebooks(
    existing: stamp.ExistingOutput, names: Mapping[str, str], chapters: Sequence[Chapter]
) -> Iterator[str]:
    """Name the old hand-in's notebooks that the new one lacks. Of an earlier release's, only the title is known."""
    for key, name in existing.notebooks.items():
        if key not in names:
            yield f"another {name}" if name in names.values() else name
    title = "" if existing.notebooks else find_title(existing.text)
    if title and all(title != find_title(chapter.markdown) for chapter in chapters):
        yield f'"{title}"'


def _delete_unused_pictures(pictures: set[Path], ends: list[Path]) -> None:
    """Delete the pictures that no document names in the folders `ends`, or in a folder on the path between them."""
    ends = [path for end in ends for path in (end.absolute(), end.resolve())]
    folders = {path for end in ends for path in (end, *end.parents) if path.is_relative_to(os.path.commonpath(ends))}
    with contextlib.suppress(OSError):  # an unreadable document may show any of the pictures
        for file in (file for folder in folders for file in folder.iterdir()):
            if pictures and file.suffix.lower() in (".md", ".markdown", ".mdx", ".html", ".ipynb") and file.is_file():
                content = file.read_bytes().replace(b"\0", b"")  # also finds a name in UTF-16
                pictures = {picture for picture in pictures if picture.stem.encode() not in content}
        for picture in pictures:
            picture.unlink()


def _check_overwrite(output: Path, existing: stamp.ExistingOutput, pictures: Mapping[Path, bytes]) -> list[Path]:
    """Raise BadInput if the student wrote or edited the output or a picture. Return the pictures of the old output."""
    stored = (output.parent / f"{output.stem}_files").glob("[0-9a-f]" * 12 + ".*")
    old_pictures = [file for file in stored if file in pictures or file.name in existing.text]
    edited = [file for file in old_pictures if compute_checksum(file.read_bytes()) != file.stem]
    if not existing.is_replaceable:  # saved during the export
        edited.insert(0, output)
    if edited:
        raise BadInput([validation.describe_edited_file(file) for file in edited], subject="output")
    return old_pictures
