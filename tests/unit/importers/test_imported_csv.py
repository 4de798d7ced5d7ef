"""The CSV reader: rows, line numbers and refusals do not depend on where a chunk ends."""

import pytest

from labkit._internal import text_decoding
from labkit.errors import BadInput
from labkit.importers.request_logs import csv_log, parsed_log
from labkit.importers.request_logs.log_parsing import TRUNCATED_ROW

START = "time,success,label,other\n" + "0,true,a,\n" * 20
"""21 lines. The reader takes the first 20 at once, to find the header."""


@pytest.fixture(params=[1, 30, 1 << 20])
def read(request, monkeypatch, tmp_path):
    monkeypatch.setattr(csv_log, "_CHUNK_BYTES", request.param)

    def read_text(text):
        file = tmp_path / "log"
        file.write_bytes(text.encode())
        with text_decoding.open_text(file) as opened:
            return csv_log.read_csv_columns(file, opened.stream, ["time", "success"], ["label"], file_kind="a log")

    return read_text


@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r"])
def test_rows_keep_their_line_numbers(read, line_break):
    lines = [
        '1,true,"two\nlines",',
        "",
        " , ,,",
        '2,true,b,"not\n\nread"',
        '3, true, "c, ""d"", ",',
        "4,true",
        "\ufeffTime,success,label,other",
        "5,true,e,,more,fields",
    ]
    columns = read((START + "\n".join(lines)).replace("\n", line_break))
    assert columns.rows["label"].iloc[20:].to_dict() == {23: "two\nlines", 28: "b", 29: 'c, "d",', 30: "", 32: "e"}
    assert columns.test_start_lines == [31]
    assert not columns.left_out


def test_blank_lines_before_the_header_are_counted(read):
    assert read("\n" * 30 + START).rows.index[0] == 32


def test_quoted_last_row_that_is_cut_anywhere_is_not_refused(read):
    last = '"1","true","a\nb",""'
    for size in range(len(last)):
        assert len(read(START + last[:size]).rows) in (20, 21), last[:size]
    assert read(START + last[:7]).left_out == {TRUNCATED_ROW: 1}
    assert read(START + "1\n\n\n").left_out == {TRUNCATED_ROW: 1}


@pytest.mark.parametrize(
    ("rest", "message"),
    [
        ("1\n\n\n2,true\n", "line 22: the row has fewer columns"),
        ("time,label,success\n1\n2,true\n", "line 22: a test with different columns"),
        ('1,true\n2,true,"' + ("x" * 50_000 + "\n") * 3, "line 23: .* closing quote"),
        ("1,true" + "," * 2**20 + "\n", "line 22: .* the limit for a line"),
        ("1,true" + "," * 998 + "\n", "begins with '1' has 1,000 columns"),
    ],
    ids=["short row", "other header", "unclosed quote", "long line", "wide row"],
)
def test_malformed_row_is_refused(read, rest, message):
    with pytest.raises(BadInput, match=message):
        read(START + rest)


def test_log_beyond_the_limit_is_refused(read, monkeypatch):
    monkeypatch.setattr(parsed_log, "MAX_REQUESTS", 20)
    assert len(read(START).rows) == 20
    with pytest.raises(BadInput, match="more than 20 requests"):
        read(START + "1,true\n")


def test_byte_order_mark_of_an_appended_empty_file_is_no_row(read):
    assert len(read(START + "1,true,b,\n\ufeff").rows) == 21
