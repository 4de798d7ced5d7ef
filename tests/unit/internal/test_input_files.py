"""Input files: common encodings give the same text, and size and YAML expansion are limited."""

import os
from pathlib import Path

import pytest

from labkit._internal.input_files import parse_yaml, read_text
from labkit.errors import BadInput

TEXT = "town: Köln\nvus: 8\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_windows_encodings_and_line_endings_decode_to_the_same_text(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "p.yaml").write_text(TEXT, encoding=encoding, newline="\r\n")
    assert read_text(file) == TEXT


@pytest.mark.parametrize(
    ("content", "said"),
    [(TEXT.encode("cp1252"), "line 1 .*UTF-8"), ("vus: 8".encode("utf-16-le"), "UTF-16 without")],
)
def test_unsupported_encoding_error_names_the_file_and_cause(tmp_path: Path, content: bytes, said: str) -> None:
    (file := tmp_path / "p.yaml").write_bytes(content)
    with pytest.raises(BadInput, match=rf"p\.yaml .*{said}"):
        read_text(file)


def test_pipe_is_read_and_endless_file_is_refused() -> None:
    out, into = os.pipe()
    os.write(into, TEXT.encode())
    os.close(into)
    assert read_text(Path(f"/dev/fd/{out}")) == TEXT
    os.close(out)
    with pytest.raises(BadInput, match=r"/dev/zero.*1 MiB"):
        read_text(Path("/dev/zero"))


@pytest.mark.parametrize("written", ["1000:5", "0123", "007", "1.10", "0x1f", "off", "true", "2026-13-01", "="])
def test_yaml_scalars_are_kept_as_strings(written: str) -> None:
    assert parse_yaml(f"a: &same {written}\nb: *same\nc:") == {"a": written, "b": written, "c": None}


@pytest.mark.parametrize("of_ten", ["[{}]", "{{<<: [{}]}}"])
def test_exponential_yaml_alias_expansion_is_refused(of_ten: str) -> None:
    lines = [f"a{n + 1}: &a{n + 1} " + of_ten.format(", ".join([f"*a{n}"] * 10)) for n in range(12)]
    with pytest.raises(BadInput, match=r"aliases.*1 MiB"):
        parse_yaml("\n".join(["a0: &a0 {x: y}", *lines]))


@pytest.mark.parametrize("text", ["a: &a [*a]", "- " * 5000, "a: !!bool x"], ids=["itself", "deep", "typed"])
def test_recursive_too_deep_or_mistyped_yaml_is_bad_input(text: str) -> None:
    with pytest.raises(BadInput):
        parse_yaml(text)
