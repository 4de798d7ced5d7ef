"""Imported logs: which rows count, how many tests a file holds, its encoding, and the causes of refusals."""

import bz2
import gzip
import json
import lzma
import os
from compression import zstd
from pathlib import Path

import numpy as np
import pytest
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths, text_decoding
from labkit._internal.number_formatting import MIB
from labkit.importers.request_logs.log_import import import_logs, read_log
from labkit.importers.request_logs.log_parsing import TRUNCATED_ROW

pytestmark = [pytest.mark.before_release, pytest.mark.slow]

MS = 1_800_000_000_000
HEADER = "timeStamp,elapsed,label,responseCode,responseMessage,threadName,success,failureMessage,IdleTime"


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with paths.override_data_folder(tmp_path / "data"):
        yield


def sample(at, elapsed, label="get", *, ok=True, message="OK", thread="t 1", failure="", idle=0, status=None):
    status = status or (200 if ok else 500)
    return f'{MS + at},{elapsed},{label},{status},"{message}",{thread},{str(ok).lower()},{failure},{idle}'


def transaction(at, elapsed, size, label="order", *, ok=True, **more):
    message = f"Number of samples in transaction : {size}, number of failing samples : {int(not ok)}"
    return sample(at, elapsed, label, ok=ok, message=message, **more)


def imported(lines, tool="jmeter", header=HEADER, **options):
    Path("log").write_text("\n".join([header, *lines] if header else lines) + "\n", encoding="utf-8")
    return import_logs(tool, ["log"], **options)


def counts(run):
    return tuple(labkit.headline(run)[["requests", "errors"]].sum())


def verdict(run, threshold):
    (row,) = labkit.expect(run, threshold).rows
    return row.verdict


A, B = sample(0, 40, "a"), sample(40, 60, "b", ok=False)
LOGIN = sample(-20, 20, "login")


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([LOGIN, A, B, transaction(0, 100, 2, ok=False)], (3, 1)),
        ([LOGIN, transaction(0, 100, 2, ok=False), A, B], (3, 1)),
        ([LOGIN, transaction(0, 100, 2, ok=False), sample(100, 1, "next"), sample(101, 9, "next")], (4, 1)),
        ([transaction(0, 100, 1, ok=False), sample(10, 50, ok=False, thread="t 2")], (2, 2)),
        ([A, sample(500, 60, "b"), transaction(0, 100, 2, idle=460)], (2, 0)),
        ([A, sample(500, 60, "b"), transaction(0, 100, 2)], (2, 0)),
        ([A, transaction(0, 40, 1, "inner"), B, transaction(0, 100, 2, ok=False)], (2, 1)),
        ([transaction(0, 40, 3, "inner"), B, transaction(0, 100, 4, ok=False)], (2, 1)),
        ([sample(0, 90, "page"), sample(0, 40, "page-0"), sample(40, 50, "page-1"), sample(90, 5, "page-2")], (2, 0)),
        ([sample(0, 90, "step"), sample(10, 40, "step-1", ok=False, thread="t 2")], (2, 1)),
        ([A, B, transaction(0, 100, 3, ok=False)], (2, 1)),
        (
            [transaction(0, 100, 2), A, sample(40, 60, "b"), sample(200, 40, "order", message=""), sample(200, 40)],
            (3, 0),
        ),
    ],
    ids=[
        "after its samples",
        "before its samples",
        "parent alone",
        "another thread's sample",
        "with timers",
        "with timers and no idle time",
        "nested",
        "around a parent",
        "sub-results",
        "numbered labels",
        "with a controller in its count",
        "interrupted",
    ],
)
def test_jmeter_row_is_dropped_only_when_the_rows_it_duplicates_are_present(lines, expected):
    run = imported(lines)
    assert counts(run) == expected
    assert not run.blocks[0].undecided
    assert run.answer.notes[0].startswith(f"{len(lines)} rows read, {expected[0]} counted")


def steady(seconds, begins=0, **more):
    return [sample(begins + at, 50 + at // 100 % 7, **more) for at in range(0, 1000 * seconds, 100)]


@pytest.mark.parametrize(
    "more",
    [
        [sample(-100, 40, "a"), transaction(-100, 100, 2, ok=False)],
        [sample(-90, 40, "a"), sample(-100, 100, "order", message="")],
        [sample(-100, 100, "order"), sample(-100, 40, "a")],
    ],
    ids=["a failure without its sample", "a transaction without its message", "no sign of what contains what"],
)
def test_thresholds_are_inconclusive_when_rows_may_be_counted_twice(more):
    limits = ("errors < 5 %", "p50 < 1 s", "requests/s > 1")
    assert [verdict(imported(steady(30)), limit) for limit in limits] == ["held"] * 3
    assert [verdict(imported(more + steady(30)), limit) for limit in limits] == ["cannot tell"] * 3


def test_jmeter_end_timestamps_are_recognised():
    each = [
        (sample(at + 60, 60, "a"), sample(at + 100, 40), transaction(at + 101, 101, 2)) for at in range(0, 9000, 900)
    ]
    run = imported([line for lines in each for line in lines])
    assert counts(run) == (20, 0)
    assert not run.blocks[0].undecided


def xml(*samples, prolog='<?xml version="1.0" encoding="UTF-8"?>'):
    return [prolog, '<testResults version="1.2">', *samples, "</testResults>"]


def test_xml_counts_a_parent_transaction_and_names_a_failed_assertion():
    lines = xml(
        f'<httpSample t="20" ts="{MS}" s="true" lb="login" tn="t"><responseData>&#x0;</responseData></httpSample>',
        f'<sample t="90" ts="{MS + 20}" s="false" rc="200" rm="Number of samples in transaction : 1" tn="t">',
        f'<httpSample t="90" ts="{MS + 20}" s="false">',
        "<assertionResult><failureMessage>no basket</failureMessage></assertionResult></httpSample></sample>",
    )
    run = imported(lines, header="")
    assert counts(run) == (2, 1)
    assert "no basket" in labkit.frames.errors(run)["message"].item()


def test_a_failed_assertion_is_the_cause_of_a_failure_with_status_200():
    run = imported([A, sample(50, 9, ok=False, status=200, failure="no name")])
    assert "no name" in labkit.frames.errors(run)["message"].item()


def as_xml(seconds, begins):
    return xml(*(f'<sample t="100" ts="{MS + begins + at}" s="true"/>' for at in range(0, 1000 * seconds, 100)))


@pytest.mark.parametrize(
    ("lines", "header"),
    [
        (steady(2) + steady(3, 3_600_000), HEADER),
        ([*steady(2), HEADER, *steady(3, 4000)], HEADER),
        (as_xml(2, 0) + as_xml(3, 4000), ""),
    ],
    ids=["appended", "concatenated", "concatenated XML"],
)
def test_gap_between_two_tests_in_one_file_is_not_measured_time(lines, header):
    assert labkit.headline(imported(lines, header=header))["requests_per_s"].item() == pytest.approx(10, rel=0.03)


def test_an_outage_counts_as_measured_time():
    run = imported([*steady(10), sample(10_000, 80_000, ok=False), *steady(10, 90_000)])
    assert labkit.headline(run)["requests_per_s"].item() == pytest.approx(2, rel=0.01)


@pytest.mark.parametrize("starts", [(0, 20_000), (0, 60_000, 120_000, 180_000)], ids=["short", "periodic"])
def test_pause_that_may_be_think_time_makes_a_throughput_threshold_inconclusive(starts):
    run = imported([line for start in starts for line in steady(5, start)])
    assert labkit.headline(run)["requests_per_s"].item() < 5
    assert verdict(run, "requests/s > 0.001") == "cannot tell"


def pgbench(client, transactions, period_ms=10, begins=0):
    ends = (divmod(1000 * (MS + begins + period_ms * (n + 1)), 10**6) for n in range(transactions))
    return [f"{client} {n + 1} {1000 * period_ms - n % 9} 0 {second} {us}" for n, (second, us) in enumerate(ends)]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([pgbench(0, 300) + pgbench(1, 150, 20)], "held"),
        ([pgbench(0, 200) + pgbench(1, 200, 20)], "held"),
        ([pgbench(0, 300) + pgbench(1, 40)], "cannot tell"),
        ([pgbench(0, 40), pgbench(1, 300)], "cannot tell"),
        ([pgbench(0, 300) + pgbench(2, 300)], "cannot tell"),
        ([pgbench(0, 300), []], "cannot tell"),
    ],
    ids=["-T", "-t", "aborted", "aborted in another thread", "aborted at once", "an empty thread"],
)
def test_error_rate_is_inconclusive_if_a_pgbench_client_ended_early(files, expected):
    for number, lines in enumerate(files):
        Path(f"log.{number}").write_text("\n".join(lines) + "\n", encoding="utf-8")
    assert verdict(import_logs("pgbench", ["log.*"]), "errors < 5 %") == expected


def test_two_runs_of_pgbench_in_one_file_are_two_rounds():
    run = imported(pgbench(0, 100) + pgbench(0, 100, begins=9000) + pgbench(1, 100, begins=8999), "pgbench", header="")
    assert labkit.headline(run)["requests_per_s"].item() == pytest.approx(150, rel=0.01)


def k6_json():
    lines = [{"type": "Metric", "data": {"name": "http_req_duration"}, "metric": "http_req_duration"}]
    for n in range(5):
        tags = {"expected_response": str(n != 4).lower(), "status": "200" if n != 4 else "503", "name": "search"}
        data = {"time": f"2026-03-01T12:00:0{n}.123456789+03:00", "value": 10 * (n + 1), "tags": tags}
        lines += [{"metric": name, "type": "Point", "data": data} for name in ("http_reqs", "http_req_duration")]
    return "".join(json.dumps(line) + "\n" for line in lines)


def test_gap_in_a_k6_log_counts_as_an_outage():
    lines = [f"http_req_duration,{MS + begins + at},5" for begins in (0, 3_600_000) for at in range(0, 5000, 100)]
    run = imported(lines, "k6", header="metric_name,timestamp,metric_value")
    assert labkit.headline(run)["requests_per_s"].item() < 0.1


def test_a_long_line_is_read_in_xml_and_refused_in_csv():
    long = "x" * 1_100_000
    assert counts(imported(xml(f'<sample t="9" ts="{MS}" s="false"><a>{long}</a></sample>'), header="")) == (1, 1)
    Path("log").write_text("\n".join([HEADER, A, sample(50, 9, message=long)]), encoding="utf-8")
    Path("log.2").write_text("\n".join([HEADER, B]), encoding="utf-8")
    with pytest.raises(labkit.BadInput, match="line 3"):
        import_logs("jmeter", ["log*"])


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress, zstd.compress])
def test_k6_json_output_is_read_plain_or_compressed(compress):
    Path("points.json").write_bytes(compress((k6_json() + '{"metric":"http_req_dur').encode()))
    done = invoke("import", "k6", "points.json", "--by", "name", "--json", "--no-report")
    (found,) = json.loads(done.stdout)["headline"]
    assert [found[name] for name in ("workload", "requests", "errors", "p50_ms")] == ["search", 5, 1, 25]
    assert "12 rows read, 5 counted" in done.stderr


@pytest.mark.parametrize(
    ("label", "encoding"),
    [
        ("Поиск анкет", "cp1251"),
        ("Přihlášení", "cp1250"),
        ("用户登录", "gb18030"),
        ("Главная страница", "cp866"),
        ("Größe", "cp1252"),
        ("Checkout – €", "cp1252"),
        ("ログイン 検索", "cp932"),
    ],
)
def test_a_legacy_encoding_is_guessed_with_a_warning(label, encoding):
    Path("log").write_bytes("\n".join([HEADER, sample(0, 9, label)]).encode(encoding))
    run = import_logs("jmeter", ["log"], by="label")
    assert run.blocks[0].workload == label
    assert any(encoding in note for note in run.answer.notes)


def test_an_encoding_that_is_given_or_declared_is_used():
    Path("log").write_bytes("\n".join([HEADER, sample(0, 9, "Łódź")]).encode("iso8859-2"))
    done = invoke("import", "jmeter", "log", "--by", "label", "--no-report", "--encoding", "iso8859-2")
    assert "Łódź" in done.stdout
    assert "guessed" not in done.stderr
    lines = xml(f'<sample t="9" ts="{MS}" s="true" lb="Łódź"/>', prolog='<?xml version="1.0" encoding="ISO-8859-2"?>')
    Path("log").write_bytes("\n".join(lines).encode("iso8859-2"))
    assert import_logs("jmeter", ["log"], by="label").blocks[0].workload == "Łódź"
    for wrong in ("utf-8", "klingon", "base64"):
        assert "--encoding" in invoke("import", "jmeter", "log", "--encoding", wrong).stderr


def test_a_name_that_is_too_short_for_a_right_guess_comes_with_the_advice_that_corrects_it():
    Path("log").write_bytes("\n".join([HEADER, sample(0, 9, "Вход")]).encode("cp1251"))
    assert any("--encoding" in note for note in import_logs("jmeter", ["log"], by="label").answer.notes)
    assert import_logs("jmeter", ["log"], by="label", encoding="cp1251").blocks[0].workload == "Вход"


def decode_log(content, encoding=""):
    """Return the text of a file with this content, and the encoding that was guessed."""
    Path("log").write_bytes(content)
    with text_decoding.open_text(Path("log"), encoding) as opened:
        return opened.stream.read(), opened.guessed_encoding


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("ascii_bytes", [60, MIB - 1, 2 * MIB - 1])
def test_unicode_with_one_non_ascii_character_is_read_without_a_guess(encoding, ascii_bytes):
    text = ("plain\n" * MIB)[:ascii_bytes] + "é\nplain\n"
    assert decode_log(text.encode(encoding)) == (text, "")


def test_ascii_that_resembles_utf7_is_read_unchanged():
    text = "GET /search?q=+BB8EPgQ4BEEEOg- +BDAEPQQ6BDUEQg-\n"
    assert decode_log(text.encode()) == (text, "")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_overrides_the_given_encoding(encoding):
    assert decode_log("Вход\n".encode(encoding), "cp1251") == ("Вход\n", "")


def test_an_invalid_line_after_a_byte_order_mark_is_refused_instead_of_changing_the_guess():
    with pytest.raises(labkit.BadInput, match="line 2"):
        decode_log("Поиск анкет\n".encode("utf-8-sig") + b"caf\xe9\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1251"])
def test_decoded_text_does_not_depend_on_the_chunk_size(monkeypatch, encoding):
    text = "plain\r\n" * 9 + "Поиск,Анкета\r\n" * 9 + "Поиск"
    for size in range(1, 20):
        monkeypatch.setattr(text_decoding, "_CHUNK_BYTES", size)
        assert decode_log(text.encode(encoding))[0] == text.replace("\r", "")


def test_the_encoding_of_a_compressed_pipe_is_guessed():
    text = "Поиск анкет\n" * 300_000
    out, into = os.pipe()
    os.write(into, lzma.compress(text.encode("cp1251"), preset=0))
    os.close(into)
    with text_decoding.open_text(Path(f"/dev/fd/{out}")) as opened:
        assert opened.stream.read() == text
    os.close(out)
    assert opened.guessed_encoding == "cp1251"


def test_an_undecodable_line_is_refused_with_its_number_and_the_option_that_reads_it():
    content = ("plain\r\n" * 200_000 + "Поиск\r\n").encode("cp1251")
    with pytest.raises(labkit.BadInput, match=r"line 200001: .*utf-8.*--encoding"):
        decode_log(content)
    assert decode_log(content, "cp1251")[0].endswith("\nПоиск\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_last_line_that_is_cut_within_a_character_is_skipped(encoding):
    Path("log").write_bytes(f"{HEADER}\n{sample(0, 9, 'Вход')}\n{MS + 50},9,Вх".encode(encoding)[:-1])
    log = read_log("jmeter", Path("log"))
    assert (len(log.tests[0].rows), log.left_out[TRUNCATED_ROW]) == (1, 1)


def test_a_binary_file_among_the_logs_is_skipped():
    Path("log").write_text(f"{HEADER}\n{A}\n", encoding="utf-8")
    Path("log.png").write_bytes(b"\x89PNG\r\n\x1a\n" + bytes(range(256)))
    assert any("log.png" in note for note in import_logs("jmeter", ["log*"]).answer.notes)


def test_compression_is_recognized_by_content_and_not_by_extension():
    Path("log.gz").write_text(f"{HEADER}\n{A}\n", encoding="utf-8")
    assert len(read_log("jmeter", Path("log.gz")).tests[0].rows) == 1


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, zstd.compress])
def test_damaged_compressed_log_is_refused(compress):
    Path("log").write_bytes(compress(HEADER.encode())[:10] + b"\xff" * 99)
    with pytest.raises(labkit.BadInput, match="log cannot be read"):
        read_log("jmeter", Path("log"))


@pytest.mark.parametrize(
    ("tool", "text", "named"),
    [
        ("jmeter", "Label,# Samples,Average,Median,90% Line\nTOTAL,5,2,2,3\n", "Aggregate Report"),
        ("jmeter", "Label;# Samples;Average;Min;Max;Std. Dev.\nTOTAL;5;2;1;3;0\n", "Summary Report"),
        ("jmeter", '{\n  "Total" : {\n    "sampleCount" : 5\n  }\n}\n', "dashboard"),
        ("jmeter", "summary =     50 in 00:00:05 =   10.0/s Avg:    21\n", "jmeter -l"),
        ("jmeter", '<?xml version="1.0"?>\n<jmeterTestPlan/>\n', "test plan"),
        ("jmeter", f"timeStamp,elapsed,success,SampleCount\n{MS},500,true,10\n", "SampleCount"),
        ("jmeter", "\n".join(xml(f'<sample t="500" ts="{MS}" s="true" sc="10"/>')), "SampleCount"),
        ("jmeter", "06/15/25 15:06:40,40,get,200,OK,t 1,text,true\n", "year first"),
        ("jmeter", f"{MS},40,get,200,t 1,true,0,4\n", "print_field_names"),
        ("jmeter", k6_json(), "labkit import k6"),
        ("pgbench", "pgbench (18.1)\ntransaction type: a.sql\n", "pgbench -l"),
        ("k6", '{"root_group": {}, "metrics": {}}', "--out json"),
        ("k6", k6_json().replace('"value"', '"other"', 2), "line 3"),
    ],
)
def test_unsupported_log_format_is_refused_with_its_cause(tool, text, named):
    with pytest.raises(labkit.BadInput, match=named):
        imported([text], tool, header="")


def test_jmeter_dates_are_parsed_without_a_header():
    assert counts(
        imported([f"2026/03/01 12:00:0{n}.250,40,get,200,OK,t 1,text,true" for n in range(4)], header="")
    ) == (4, 0)


def test_confidence_bound_far_beyond_the_slowest_request_is_not_shown():
    latencies = (10 * np.exp(np.arange(3000) / 400)).astype(int)
    run = imported([sample(30 * n, ms, thread=f"t {n}") for n, ms in enumerate(latencies)])
    assert all(row.high is None or row.high <= latencies.max() for row in run.answer.rows if "ms" in row.measure)
    assert labkit.expect(run, "p99 < 20 s").rows[0].high == np.inf


K6_HEADER = "metric_name,timestamp,metric_value,check,expected_response,name,status,extra_tags\n"


def k6_csv_line(at, metric="http_req_duration", value=15, check=""):
    return f"{metric},{MS + at},{value},{check},true,get,200,"


def k6_json_line(at, metric="http_req_duration", value=15, check=""):
    tags = {"check": check, "expected_response": "true", "name": "get"}
    return json.dumps({"metric": metric, "type": "Point", "data": {"time": MS + at, "value": value, "tags": tags}})


@pytest.mark.parametrize(
    ("tool", "by", "head", "make_line"),
    [
        ("jmeter", "label", HEADER + "\n", lambda at: sample(at, 15, "вход", ok=False, status=200, failure="no id")),
        ("jmeter", "label", "timeStamp,elapsed,label,success\n", lambda at: f"{MS + at},15,get,true"),
        ("jmeter", "label", "", lambda at: f"{MS + at},15,get,200,OK,t 1,text,true,,9"),
        ("jmeter", "label", "<testResults>\n", lambda at: f'<sample ts="{MS + at}" t="15" lb="вход" s="true"/>'),
        ("k6", "name", K6_HEADER, k6_csv_line),
        ("k6", "name", "", k6_json_line),
        ("pgbench", "script", "", lambda at: f"0 {at // 100} 15000 0 1800000000 {at}123"),
    ],
)
def test_a_last_line_that_is_cut_anywhere_is_skipped_or_read_correctly(tool, by, head, make_line):
    def read_rows(tail):
        Path("log").write_bytes(f"{head}{make_line(100)}\n{make_line(200)}\n".encode() + tail)
        return read_log(tool, Path("log"), by).tests[0].rows.to_numpy().tolist()

    last = make_line(300).encode()
    rows = read_rows(last)
    assert len(rows) == 3
    for size in range(len(last)):
        assert read_rows(last[:size]) in (rows[:2], rows), last[:size]


@pytest.mark.parametrize(("header", "make_line"), [(K6_HEADER, k6_csv_line), ("", k6_json_line)])
def test_failed_k6_checks_are_shown(header, make_line):
    lines = [make_line(at) for at in range(0, 1000, 10)] + [make_line(5, "checks", 1, "is fast")]
    run = imported(lines + [make_line(5, "checks", 0, "has a user")] * 7, "k6", header)
    assert counts(run) == (100, 0)
    assert "7 k6 checks failed in log ('has a user')" in " ".join(str(run.answer).split())
