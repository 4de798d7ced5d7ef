"""`node.insert`, and the display of the frames of `node.sql` and `node.log`."""

import datetime as dt
import enum
import io
import re
import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from bs4 import BeautifulSoup
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.types.json import Jsonb

import labkit
from labkit._internal.full_text_frame import FullTextFrame, LogFrame
from labkit.clusters.queries.bulk_insert import insert_frame
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, LabkitError

pytestmark = pytest.mark.xdist_group("insert_and_display")

TEXTS = ["", "\\N", "\\.", "NULL", " a\tb\r\nc\\", "\"Шарик\", 'x' 🐕"]


@pytest.fixture(scope="module")
def node(lab_data):
    del lab_data
    with labkit.cluster(replicas=0) as cluster:
        cluster.primary().sql(
            "CREATE DOMAIN blob AS bytea; CREATE DOMAIN document AS jsonb; CREATE TYPE pair AS (a text, b blob)"
        )
        yield cluster.primary()


@pytest.mark.parametrize(
    ("sql_type", "values", "dtype"),
    [
        *(("text", TEXTS, dtype) for dtype in (object, "string", "category")),
        *(("bigint", [2**63 - 1, -(2**63) + 1], dtype) for dtype in (object, "Int64", "category")),
        ("text", [], "string"),
        ("bigint", [1, 79_001_234_567_000], float),
        ("numeric", [10**30 + 1, Decimal("0.10000000000000000001")], object),
        ("float8", [0.1 + 0.2, 1e300, float("-inf")], float),
        ("boolean", [True, False], object),
        ("date", [dt.date(1, 1, 1), dt.date(9999, 12, 31)], object),
        ("date", [dt.date(1960, 2, 29)], "datetime64[ns]"),
        ("timestamptz", [pd.Timestamp("2020-01-01 01:02:03.000004", tz="Europe/Moscow")], None),
        ("interval", [dt.timedelta(days=-1, microseconds=5)], None),
        ("uuid", [uuid.UUID(int=7)], object),
        ("bytea", [b"", b"\0\xff\\"], object),
        ("jsonb", [{"я": 'a"\n'}, [1, None]], object),
        ("text[]", [TEXTS, [], [None]], object),
    ],
)
def test_insert_keeps_values_and_nulls(node, sql_type, values, dtype):
    node.sql(f'DROP TABLE IF EXISTS "My rows"; CREATE TABLE "My rows" (id serial, "Имя %" {sql_type})')
    node.insert("My rows", pd.DataFrame({"Имя %": pd.Series([*values, None], dtype=dtype)}))
    with node.connect() as connection:
        assert [row[1] for row in connection.execute('TABLE "My rows" ORDER BY id')] == [*values, None]


def round_trip(node, columns, cast=""):
    """Insert (SQL type, Series) pairs as the columns of one table, and return the stored values of each."""
    with node.connect() as connection:
        definitions = ", ".join(f"c{number} {sql_type}" for number, (sql_type, _) in enumerate(columns))
        connection.execute(f"DROP TABLE IF EXISTS trip; CREATE TABLE trip (id int, {definitions})")
        rows = pd.DataFrame({f"c{number}": series for number, (_, series) in enumerate(columns)})
        node.insert("trip", rows.rename_axis("id"))
        stored = connection.execute(f"SELECT {', '.join(name + cast for name in rows)} FROM trip ORDER BY id")
        return [list(column) for column in zip(*stored, strict=True)]


def same(value):
    return value


BERLIN = ZoneInfo("Europe/Berlin")
BERLIN_DTYPES = [pd.DatetimeTZDtype("us", BERLIN), pd.ArrowDtype(pa.timestamp("us", "Europe/Berlin"))]
ANY_TEXT = st.sampled_from(TEXTS) | st.text("".join(TEXTS) + "{}()\x0b")
TIMES = st.datetimes(dt.datetime(1900, 1, 1), dt.datetime(2200, 1, 1))
# For each kind: the values, their dtypes besides object and category, and the stored value by column type.
KINDS = {
    "text": (ANY_TEXT, ["string[python]", "string[pyarrow]"], {"text": same, "varchar": same}),
    "encoded text": (ANY_TEXT.map(str.encode), ["binary[pyarrow]"], {"text": bytes.decode, "bytea": same}),
    "bytes": (st.binary(), ["binary[pyarrow]"], {"bytea": same}),
    "uuid": (st.uuids(), [], {"uuid": same, "text": str, "char(36)": str}),
    "integer": (st.integers(1 - 2**63, 2**63 - 1), ["Int64", "int64[pyarrow]"], {"int8": same, "text": str}),
    "whole float": (st.integers(-(2**52), 2**52).map(float), [float, "Sparse[float]"], {"int8": int, "jsonb": int}),
    "float": (st.floats(allow_nan=False), [float, "Float64", "double[pyarrow]"], {"float8": same}),
    "decimal": (st.decimals(allow_nan=False), [], {"numeric": same}),
    "boolean": (st.booleans(), ["boolean"], {"bool": same, "jsonb": same, "text": lambda value: str(value).lower()}),
    "date": (st.dates(), ["date32[pyarrow]"], {"date": same, "text": str}),
    "time": (TIMES, ["datetime64[ns]", "timestamp[us][pyarrow]"], {"timestamp": same}),
    "zoned time": (
        TIMES.map(lambda time: time.replace(hour=12, tzinfo=BERLIN)),
        BERLIN_DTYPES,
        {"timestamptz": same, "timestamp": lambda time: time.replace(tzinfo=None), "date": dt.datetime.date},
    ),
    "duration": (st.timedeltas(dt.timedelta(-9999), dt.timedelta(9999)), ["timedelta64[ns]"], {"interval": same}),
}


@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=6)
@given(data=st.data())
def test_every_dtype_round_trips_through_every_fitting_column_type(node, kind, data):
    strategy, dtypes, conversions = KINDS[kind]
    values = data.draw(st.lists(strategy, min_size=8, max_size=8))
    objects = pd.Series([*values, None], dtype=object)
    for_scalars = [objects, *(objects.astype(dtype) for dtype in ("category", *dtypes))]
    columns, expected = [], []
    for sql_type, convert in conversions.items():
        stored = [*map(convert, values), None]
        columns += [(sql_type, series) for series in for_scalars]
        expected += [stored] * len(for_scalars)
        columns.append((f"{sql_type}[]", pd.Series([[value] for value in objects])))
        expected.append([[value] for value in stored])
    assert round_trip(node, columns) == expected


def test_short_text_columns_get_the_short_form_of_uuids_and_booleans(node):
    node.sql("CREATE DOMAIN flag AS char(1); CREATE TYPE member AS (id char(32), active flag)")
    key = uuid.UUID(int=2**100 + 7)
    cases = [
        *((sql_type, [key, None], [key.hex, None]) for sql_type in ("char(32)", "varchar(35)")),
        *((sql_type, [key, None], [str(key), None]) for sql_type in ("varchar(36)", "varchar")),
        *(("char(1)", pd.Series([True, None], dtype=dtype), ["t", None]) for dtype in (object, "boolean", "category")),
        *((sql_type, [True, False], ["t", "f"]) for sql_type in ("flag", "varchar(4)")),
        ("varchar(5)", [True, False], ["true", "false"]),
        *((sql_type, [[True, False], None], ["{t,f}", None]) for sql_type in ("char(1)[]", "flag[]")),
        ("member", [(key, False), None], [f"({key.hex},f)", None]),
    ]
    columns = [(sql_type, pd.Series(values)) for sql_type, values, _ in cases]
    assert round_trip(node, columns, "::text") == [texts for *_, texts in cases]
    with pytest.raises(ClusterError, match="row 0, column c0"):
        round_trip(node, [("char(31)", pd.Series([key]))])


def test_values_whose_default_text_is_another_value(node):
    summer = dt.datetime(2045, 7, 1, tzinfo=BERLIN)
    cases = [
        *(("date", pd.Series([summer], dtype=dtype), "2045-07-01") for dtype in BERLIN_DTYPES),
        *(("timetz", pd.Series([summer], dtype=dtype), "00:00:00+02") for dtype in BERLIN_DTYPES),
        ("text", pd.Series([None], dtype=BERLIN_DTYPES[0]), None),
        ("text[]", [[enum.Enum("Colour", {"RED": "red"}, type=str).RED, bytearray(b"a")]], "{red,a}"),
        ("text[]", [[pd.NaT, pd.NA, np.nan]], "{NULL,NULL,NULL}"),
        ("text[]", [np.array(["2020-01-01"], "datetime64[ns]")], "{2020-01-01T00:00:00.000000000}"),
        ("interval[]", [np.array([10**9], "timedelta64[ns]")], "{00:00:01}"),
        ("float8[]", [np.array([[np.nan], [-0.0]])], "{{NaN},{-0}}"),
        ("float8", [-0.0], "-0"),
        ("float8", pd.arrays.ArrowExtensionArray(pa.array([np.nan])), None),
        ("document", [[]], "[]"),
        ("jsonb[]", [[Jsonb([1]), Jsonb(None)]], '{[1],"null"}'),
        ("text", pd.Series(["2020-01-01"], dtype="datetime64[s, UTC]"), "2020-01-01 00:00:00Z"),
        ("point", [(1, 2.5)], "(1,2.5)"),
        ("pair", [(b"a", b"\xff")], r'(a,"\\xff")'),
    ]
    columns = [(sql_type, pd.Series(values)) for sql_type, values, _ in cases]
    assert round_trip(node, columns, "::text") == [[text] for *_, text in cases]


@pytest.mark.parametrize(
    ("sql_type", "value"),
    [
        ("text", b"\xff"),
        ("text[]", [b"a\0"]),
        ("text", np.datetime64(10**13, "s")),
        ("bytea", uuid.UUID(int=7)),
        ("jsonb", {1: "a", "1": "b"}),
        ("jsonb", np.array([1], "datetime64[ns]")),
    ],
)
def test_value_that_would_change_is_refused(node, sql_type, value):
    with pytest.raises(BadInput, match="row 0, column c0"):
        round_trip(node, [(sql_type, pd.Series([value]))])


@pytest.mark.parametrize("value", ["many", 1.5, 2**40, None, "a\0", "\ud800", {1}], ids=ascii)
def test_bad_value_is_located_and_nothing_is_inserted(node, value):
    node.sql("DROP TABLE IF EXISTS people; CREATE TABLE people (name text, age int NOT NULL)")
    ages = pd.Series([*range(10_005), value, 1], dtype=object)
    with pytest.raises(LabkitError, match=r"row 10005 \(iloc\[10003\]\), column age"):
        node.insert("public.people", pd.DataFrame({"name": "two\nlines", "age": ages})[2:])
    assert node.sql("TABLE people").empty


def test_every_missing_value_of_pandas_becomes_null(node):
    node.sql("CREATE TABLE gaps (name text, born date)")
    for missing in (float("nan"), pd.NA, pd.NaT):
        node.insert("gaps", pd.DataFrame({"name": ["a", missing], "born": [missing, dt.date.min]}, dtype=object))
    assert node.sql("SELECT count(*), count(name), count(born) FROM gaps").iloc[0].tolist() == [6, 3, 3]


def test_insert_matches_columns_and_index_by_name(node):
    node.sql("CREATE TABLE pets (id serial PRIMARY KEY, name text)")
    pets = pd.DataFrame({"name": ["Rex", "Tom"], "id": [7, 9]})
    node.insert("pets", pets[:0])
    node.insert("pets", pets.set_index("id"))
    for rows in (pets.assign(age=1), pd.DataFrame(), [1]):
        with pytest.raises(BadInput):
            node.insert("pets", rows)
    for table, problem in [("pets", r"(?s)row 0.*\(id\)=\(7\)"), ("cats", "cats")]:
        with pytest.raises(ClusterError, match=problem):
            node.insert(table, pets)
    pd.testing.assert_frame_equal(pets, node.sql("SELECT name, id FROM pets"))


def test_plans_and_log_entries_are_shown_in_full(node):
    plan = node.sql("EXPLAIN " + " UNION ALL ".join(["SELECT * FROM pg_tables WHERE tablename < 'x'"] * 10))
    with pytest.raises(ClusterError):
        node.sql(f"SELECT 1 / 0,\n    '{'long ' * 30}'")
    assert len(plan) > pd.get_option("display.max_rows")
    log = node.log("division by zero")
    filtered_plan = plan[plan["QUERY PLAN"].str.contains("Filter")]
    for frame in (plan, filtered_plan, log[log.level == "ERROR"][["level", "message"]]):
        lines = "\n".join(frame.iloc[:, -1]).expandtabs().splitlines()
        header, *printed = repr(frame).splitlines()
        assert [line[header.index(frame.columns[-1]) :] for line in printed] == lines
        cells = BeautifulSoup(frame._repr_html_(), "html.parser").select("td:last-child")
        assert "\n".join(cell.get_text("\n") for cell in cells).replace("\xa0", " ").splitlines() == lines


def test_other_query_results_stay_truncated(node):
    other = node.sql("SELECT repeat('x', 200) AS message")
    assert "x" * 200 not in repr(other) + other._repr_html_()


@pytest.mark.parametrize("columns", ["i::text AS message", "i, i, '0/1'::pg_lsn, ARRAY[i], nullif(i, 1)::text"])
def test_long_log_shows_only_its_first_and_last_rows(node, columns):
    frame = LogFrame(node.sql(f"SELECT {columns} FROM generate_series(1, 1000) i"))[1:-1]
    for shown in (repr(frame), frame._repr_html_()):
        assert "997" in shown
        assert "998 rows" in shown
        assert "500" not in shown


def test_frames_derived_from_a_long_log_show_only_their_first_and_last_rows():
    log = LogFrame({"time": pd.date_range("2026-01-01", periods=1000, freq="s"), "node": "pg1", "message": "a"})
    roles = pd.DataFrame({"node": ["pg1"], "role": ["primary"]})
    counts = log.resample("1s", on="time")[["node"]].count()
    for frame in (log[["time", "node"]].merge(roles), pd.concat([log[["node"]], roles]), counts):
        assert len(repr(frame).splitlines()) < 20


def test_long_table_of_results_shows_every_row():
    table = FullTextFrame({"requests": range(1000)})
    assert "500" in repr(table)
    assert "500" in table._repr_html_()


@pytest.fixture(params=["MDY", "DMY", "YMD"])
def date_order(node, request):
    node.sql(f"ALTER ROLE CURRENT_USER SET DateStyle = 'ISO, {request.param}'")
    yield request.param
    node.sql("ALTER ROLE CURRENT_USER RESET DateStyle")


def list_advice(error):
    """Return the code that an error's message suggests."""
    return re.findall(r"`(.+?)`", str(error.value))


@pytest.mark.usefixtures("date_order")
def test_date_may_end_with_a_dot(node, caplog):
    texts = ["17.11.1985.", "17.11.85.", "17. 11. 1985.", "11.17.1985."]
    columns = [("timestamp", pd.Series([text, f"{text} 10:30"])) for text in texts]
    assert round_trip(node, columns, "::text") == [["1985-11-17 00:00:00", "1985-11-17 10:30:00"]] * len(texts)
    assert not caplog.records


@pytest.mark.usefixtures("date_order")
def test_every_dotted_date_of_a_year_is_read_in_the_order_of_its_column(node, caplog):
    days = list(pd.date_range("1992-01-01", "1992-12-31").date)
    forms = [
        "{0:%d.%m.%Y}",
        "{0:%m.%d.%Y}",
        "\t{0.day}.{0.month}.{0.year} ",
        "{0.month}.{0.day}.{0.year}",
        "{0:%Y.%m.%d}",
    ]
    columns = [("date", pd.Series(map(form.format, days))) for form in forms]
    assert round_trip(node, columns) == [days] * len(forms)
    assert not caplog.records


@pytest.mark.parametrize(
    "dtype", [object, "string", "category", pd.ArrowDtype(pa.string()), "binary[pyarrow]"], ids=str
)
def test_ambiguous_dotted_dates_are_read_day_first(node, dtype):
    node.sql("DROP DOMAIN IF EXISTS birthday CASCADE; CREATE DOMAIN birthday AS date")
    cases = [
        ("birthday", "05.03.1990", dt.date(1990, 3, 5)),
        ("date", "5.3.09", dt.date(2009, 3, 5)),
        ("date", None, None),
        ("timestamp(0)", "05.03.70 9:07", dt.datetime(1970, 3, 5, 9, 7)),
        ("timestamp", "5.3.1990, 09:07:01.5", dt.datetime(1990, 3, 5, 9, 7, 1, 500_000)),
        ("timestamptz", "05.03.1990T09:07+03", dt.datetime(1990, 3, 5, 6, 7, tzinfo=dt.UTC)),
        ("date[]", "{05.03.1990,1990-05-03}", [dt.date(1990, 3, 5), dt.date(1990, 5, 3)]),
        ("text", "05.03.1990", "05.03.1990"),
    ]
    columns = [(sql_type, pd.Series([None, text], dtype=dtype)) for sql_type, text, _ in cases]
    assert round_trip(node, columns) == [[None, stored] for _, _, stored in cases]


@pytest.mark.parametrize("text", ["17.03.1990-09:15", "17/03/1990-0915"])
def test_time_after_a_hyphen_is_not_made_an_offset(node, text):
    with pytest.raises(BadInput, match="a space before a time"):
        round_trip(node, [("timestamp", pd.Series([text]))])
    assert round_trip(node, [("timestamp", pd.Series([text.replace("-", " ")]))], "::text") == [["1990-03-17 09:15:00"]]


def test_dotted_dates_may_be_mixed_with_other_dates(node):
    day = dt.date(1990, 3, 5)
    values = pd.Series([day, pd.Timestamp(day), "1990-03-05", "05.03.1990", "5.3.90", np.nan])
    assert round_trip(node, [("date", values)]) == [[day] * 5 + [None]]


def test_last_row_can_decide_or_contradict_the_order_of_dates(node):
    texts = ["05.03.1990"] * 20_000 + ["05.13.1990"]
    assert round_trip(node, [("date", pd.Series(texts))], "::text") == [["1990-05-03"] * 20_000 + ["1990-05-13"]]
    with pytest.raises(BadInput, match=r"row 0, column c0.*13\.05\.90.*row 20001.*05\.13\.1990"):
        round_trip(node, [("date", pd.Series(["13.05.90", *texts]))])
    assert node.sql("TABLE trip").empty


@pytest.mark.parametrize("text", ["31.02.1990", "02.31.1990", "13.13.1990", "00.03.1990", "05.03.1990.1", ""])
def test_impossible_date_is_located(node, text):
    with pytest.raises(ClusterError, match="row 2, column c0"):
        round_trip(node, [("date", pd.Series(["05.03.1990", "17/03/1990", text]))])


def test_impossible_date_is_located_among_many_distinct_dates(node):
    texts = [*pd.date_range("1950-01-01", periods=12_000).strftime("%d/%m/%Y"), "31/02/1990"]
    with pytest.raises(ClusterError, match="row 12000, column c0"):
        round_trip(node, [("date", pd.Series(texts))])


UNDOTTED_DATES = [
    ("date", "05/03/07"),
    ("timestamp", "5-3-07 10:00"),
    ("date[]", "{05/03/07}"),
    ("daterange", "[05/03/07,)"),
]


@pytest.mark.parametrize(("sql_type", "text"), UNDOTTED_DATES)
def test_date_style_of_the_user_decides_undotted_dates(node, date_order, caplog, sql_type, text):
    ((stored,),) = round_trip(node, [(sql_type, pd.Series([text]))], "::text")
    assert {"MDY": "2007-05-03", "DMY": "2007-03-05", "YMD": "2005-03-07"}[date_order] in stored
    assert not caplog.records


def test_only_a_date_style_that_the_user_configured_decides(lab_data):
    del lab_data
    with labkit.cluster(replicas=0, settings={"DateStyle": "ISO, MDY"}) as cluster:
        assert round_trip(cluster.primary(), [("date", pd.Series(["05/03/1990"]))]) == [[dt.date(1990, 5, 3)]]


def test_undotted_dates_that_fit_both_orders_are_refused_in_one_message(node):
    with pytest.raises(BadInput) as error:
        round_trip(node, [(sql_type, pd.Series([None, text])) for sql_type, text in UNDOTTED_DATES])
    assert len(error.value.problems) == len(UNDOTTED_DATES)
    assert all(f"row 1, column c{number}" in problem for number, problem in enumerate(error.value.problems))
    assert node.sql("TABLE trip").empty


@pytest.mark.parametrize(
    ("text", "year", "time"),
    [("05/03/1990", 1990, "00:00"), ("5-3-72 9:07", 1972, "09:07"), ("5/3/1990 9:07:00 PM", 1990, "21:07")],
)
def test_advice_for_ambiguous_dates_stores_either_order(node, text, year, time):
    column = pd.Series([text, None])
    with pytest.raises(BadInput) as error:
        round_trip(node, [("timestamp", column)])
    converted = [("timestamp", eval(call, {"pd": pd, "column": column})) for call in list_advice(error)]
    assert round_trip(node, converted, "::text") == [[f"{year}-{day} {time}:00", None] for day in ("03-05", "05-03")]


@pytest.mark.parametrize(
    ("texts", "first_dates"),
    [
        (["24-03-05", "24-11-20"], ["2005-03-24", "2024-03-05"]),
        (["24-03-05", "24-11-28"], ["2005-03-24", "2024-03-05"]),
        (["24-Mar-05"], ["2005-03-24", "2024-03-05"]),
        (["11/03/05 10:30"], ["2005-03-11", "2005-11-03", "2011-03-05"]),
    ],
)
def test_dates_that_may_be_year_first_are_refused_with_each_format_that_fits(node, texts, first_dates):
    column = pd.Series(texts)
    with pytest.raises(BadInput, match="year first") as error:
        round_trip(node, [("date", column)])
    calls = [call for call in list_advice(error) if "format=" in call]
    converted = [("date", eval(call, {"pd": pd, "column": column})) for call in calls]
    assert [dates[0] for dates in round_trip(node, converted, "::text")] == first_dates


def test_column_that_fits_only_year_first_is_read_year_first(node):
    assert round_trip(node, [("date", pd.Series(["24-03-05", "85-11-17"]))], "::text") == [["2024-03-05", "1985-11-17"]]
    with pytest.raises(ClusterError, match="row 1, column c0"):
        round_trip(node, [("date", pd.Series(["85-11-17", "85-02-30"]))])


def test_dotted_date_with_a_short_year_is_year_first_only_under_ymd(node, date_order):
    stored = round_trip(node, [("date", pd.Series(["05.03.07"]))], "::text")
    assert stored == [["2005-03-07" if date_order == "YMD" else "2007-03-05"]]


@pytest.mark.usefixtures("date_order")
def test_column_that_fits_only_day_first_is_read_day_first(node, caplog):
    days = list(pd.date_range("1992-01-01", "1992-12-31").date)
    forms = ["{0:%d/%m/%Y}", "{0.day}-{0.month}-{0.year}", "{0:%d %m %Y}", "{0:%d. %m. %Y}", "{0:%d/%m/%y} 10:30"]
    columns = [("date", pd.Series(map(form.format, days))) for form in [*forms, "{0:%d.%m.%y}"]]
    assert round_trip(node, columns) == [days] * len(columns)
    assert not caplog.records


def test_slashed_dates_in_both_orders_are_refused(node):
    with pytest.raises(BadInput, match=r"row 1, column c0.*month first.*row 0, column c0.*day first"):
        round_trip(node, [("date", pd.Series(["05/13/1990", "17/11/1985"]))])


@pytest.mark.parametrize(
    "form",
    [
        *("{0:%d.%m.%y}", "{0:%d/%m/%y} 10:30", "{0:%m/%d/%y}", "{0:%d-%b-%y}", "{0:%d%b%y}"),
        *("{0:%b %d, %y}", "{0:%A, %B %d %y} -03", "{0:%a %b %d 10:30:00 %y}"),
        *("{0:%y%m%d}", "{0:%y%m%d}T103000", "10:30 {0:%b %d %y} +0300", "{0:%m/%d/%y} 10:30:00.{0:%Y}"),
    ],
)
def test_two_digit_year_is_refused_only_if_it_is_in_the_future(node, form):
    past = [dt.date(1970, 11, 17), dt.date(2005, 11, 17), dt.date.today() - dt.timedelta(days=1)]
    assert round_trip(node, [("date", pd.Series(map(form.format, past)))]) == [past]
    with pytest.raises(BadInput, match=r"row 4, column c0.* 1965 or 2065"):
        round_trip(node, [("date", pd.Series([None, *map(form.format, [*past, dt.date(2065, 3, 5)])]))])


@pytest.mark.parametrize("form", ["{0:%d.%m.%y}", "{0:%m/%d/%y} 10:30", "{0:%d-%b-%y}"])
def test_advice_for_two_digit_years_stores_past_dates(node, form):
    days = [dt.date(year, 11, 17) for year in (1965, 1969, 1972, 2005)]
    column = pd.Series(map(form.format, days))
    with pytest.raises(BadInput) as error:
        round_trip(node, [("date", column)])
    for call in list_advice(error):
        column = eval(call, {"pd": pd, "column": column})
    assert round_trip(node, [("date", column)]) == [days]


def test_future_date_is_refused_only_if_its_year_lacks_four_digits(node):
    texts = ["20650320", "2065-03-20", "03/20/2065", "Mar 20, 2065", "3.20.2065"]
    assert round_trip(node, [("date", pd.Series(texts))], "::text") == [["2065-03-20"] * 5]
    round_trip(node, [("timestamp", pd.Series(["infinity", "tomorrow"]))], "::text")
    # The digits of 620620 contain 2062.
    for sql_type, value in [("date", 620620), ("date[]", ["Mar\t5 90", "20.06.62"]), ("daterange", "[1.1.90,20.6.62)")]:
        with pytest.raises(BadInput, match="1962 or 2062"):
            round_trip(node, [(sql_type, pd.Series([value]))])


def test_dates_with_only_one_reading_cause_no_warning(node, caplog):
    columns = [
        ("date", pd.Series(["05/03/1990", "05/13/1990"])),
        ("date", pd.Series(["03/3/1990", "Mar 5 07 10:30"])),
        ("date", pd.Series(["Nov 17, 65 BC", "17.11.65 BC"])),
        ("date", pd.to_datetime(pd.Series(["05/03/1990"] * 2), format="%d/%m/%Y")),
        ("text", pd.Series(["05/03/1990"] * 2)),
    ]
    stored = [column[0] for column in round_trip(node, columns, "::text")]
    assert stored == ["1990-05-03", "1990-03-03", "0065-11-17 BC", "1990-03-05", "05/03/1990"]
    assert not caplog.records


def test_header_may_differ_in_case_and_spaces_if_it_is_unambiguous(node):
    node.sql('CREATE TABLE headers (born date, имя text, ab int, "AB" int)')
    rows = pd.DataFrame({"Born": ["05.03.1990"], " Имя\xa0": ["Анна"], "AB": [2], "ab": [1]})
    original = rows.copy()
    for frame in (rows, rows[:0], rows.set_index("ab"), rows.rename_axis("BORN")):
        node.insert("headers", frame)
    pd.testing.assert_frame_equal(rows, original)
    with pytest.raises(BadInput, match=r"'Born', 'born'.*'Ab'"):
        node.insert("headers", rows.assign(born=None, Ab=3))
    with node.connect() as connection:
        assert connection.execute("TABLE headers").fetchall() == [(dt.date(1990, 3, 5), "Анна", 1, 2)] * 3


def test_index_is_matched_like_a_column(node):
    node.sql("CREATE TABLE numbered (id serial, name text)")
    node.insert("numbered", pd.DataFrame({" ID": [7], "name": ["Ann"]}).set_index(" ID"))
    assert node.sql("TABLE numbered").id.tolist() == [7]


@pytest.mark.parametrize("sql_type", ["text", "numeric", "bigint"])
@pytest.mark.parametrize("dtype", [float, "float32", "Float64", object])
def test_float_that_has_lost_digits_is_refused(node, sql_type, dtype):
    with pytest.raises(BadInput, match=r"row 2, column c0.*lost"):
        round_trip(node, [(sql_type, pd.Series([1.0, None, -1234567890123456789.0], dtype=dtype))])


def test_advice_for_lost_digits_stores_the_exact_or_the_rounded_value(node):
    node.sql("CREATE TABLE accounts (id numeric, name text)")
    text = "id,name\n1234567890123456789,Ann\n,Bob\n"
    rows = pd.read_csv(io.StringIO(text))
    with pytest.raises(BadInput) as error:
        node.insert("accounts", rows)
    exact, rounded = (
        eval(call, {"pd": pd, "file": io.StringIO(text), "column": rows.id}) for call in list_advice(error)
    )
    node.insert("accounts", exact)
    node.insert("accounts", rows.assign(id=rounded))
    stored = node.sql("SELECT id::text FROM accounts WHERE id IS NOT NULL").id.tolist()
    assert stored == ["1234567890123456789", str(int(Decimal(str(float(rows.id[0])))))]


@pytest.mark.parametrize("options", [{}, {"keep_default_na": False}, {"index_col": "ID"}, {"dtype": "category"}])
def test_empty_rows_are_skipped_with_a_notice(node, caplog, options):
    node.sql("DROP TABLE IF EXISTS members; CREATE TABLE members (id int UNIQUE, name text)")
    rows = pd.read_csv(io.StringIO("ID,name\n,\n1,Ann\n, \n2,\n,\n"), **options)
    node.insert("members", rows)
    assert node.sql("TABLE members").id.tolist() == [1, 2]
    (notice,) = caplog.messages
    assert "skipped 3 rows" in notice
    with pytest.raises(ClusterError, match=r"row 1(\.0)?: duplicate|iloc\[1\]"):
        node.insert("members", rows)


@pytest.mark.parametrize("text", ["id;name\n1;Ann", "id\tname\n1\tAnn", "id|name\n1|Ann", "sep=;\nid;name\n1;Ann"])
def test_advice_for_another_separator_loads_the_file(node, text):
    node.sql("DROP TABLE IF EXISTS members; CREATE TABLE members (id int, name text)")
    with pytest.raises(BadInput) as error:
        node.insert("members", pd.read_csv(io.StringIO(text)))
    (arguments,) = list_advice(error)
    node.insert("members", eval(f"pd.read_csv(file, {arguments})", {"pd": pd, "file": io.StringIO(text)}))
    assert node.sql("TABLE members").to_numpy().tolist() == [[1, "Ann"]]


def test_text_in_an_index_that_names_no_column_is_refused(node):
    node.sql("DROP TABLE IF EXISTS members; CREATE TABLE members (name text, city text)")
    text = "name,city\nAnn,Oslo,\n"
    rows = pd.DataFrame({"city": ["Oslo"]}, index=["Ann"])
    categories = rows.set_axis(rows.index.astype("category"))
    levels = pd.concat({"Ann": rows.reset_index(drop=True)})
    for frame in (pd.read_csv(io.StringIO(text)), rows, rows.rename_axis("nmae"), categories, levels):
        with pytest.raises(BadInput, match="'Ann' in an index") as error:
            node.insert("members", frame)
    assert node.sql("TABLE members").empty

    arguments, rename, discard = list_advice(error)
    for call in (f"pd.read_csv(file, {arguments})", rename, discard):
        node.insert("members", eval(call, {"pd": pd, "file": io.StringIO(text), "rows": rows}))
    assert node.sql("TABLE members").fillna("").to_numpy().tolist() == [["Ann", "Oslo"], ["Ann", "Oslo"], ["", "Oslo"]]


def test_index_of_row_numbers_or_of_a_column_is_left_out(node):
    node.sql("DROP TABLE IF EXISTS members; CREATE TABLE members (name text)")
    rows = pd.DataFrame({"name": ["Ann", "Bob"]})
    node.insert("members", rows[rows.name == "Bob"])
    node.insert("members", rows.set_index("name", drop=False))
    assert node.sql("TABLE members").name.tolist() == ["Bob", "Ann", "Bob"]


@pytest.mark.parametrize(
    ("definition", "ids", "next_id"),
    [
        ("serial", [1, 3, 2], 4),
        ("bigserial", ["10", "9"], 11),
        ("int GENERATED ALWAYS AS IDENTITY", [1.0], 2),
        ("int GENERATED BY DEFAULT AS IDENTITY (INCREMENT -1)", [-1, -2], -3),
        ("int GENERATED BY DEFAULT AS IDENTITY (START 11 INCREMENT 2)", [9, 11, 14], 15),
        ("int GENERATED BY DEFAULT AS IDENTITY (START 100)", [1, 2], 100),
        ("serial", [5, 2**31 - 1], 6),
        ("serial", [], 1),
        ("numeric DEFAULT nextval('shared')", [7], 8),
    ],
)
def test_explicit_ids_advance_the_sequence(node, caplog, definition, ids, next_id):
    table = '"Ann\'s 100%"'
    node.sql("CREATE SEQUENCE IF NOT EXISTS shared")
    node.sql(f'DROP TABLE IF EXISTS {table}; CREATE TABLE {table} ("Id %" {definition} PRIMARY KEY, age int)')
    node.insert(table, pd.DataFrame({"Id %": ids, "age": 1}))
    assert node.sql(f"INSERT INTO {table} DEFAULT VALUES RETURNING *").iloc[0, 0] == next_id
    assert not caplog.records


def test_only_the_inserted_rows_advance_the_sequence_of_a_partitioned_table(node):
    node.sql("""
        CREATE TABLE parts (id serial) PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF parts DEFAULT;
        INSERT INTO parts VALUES (999999)""")
    for table, key in [("parts", 5), ("part", 50)]:
        node.insert(table, pd.DataFrame({"id": [key]}))
        assert node.sql("SELECT nextval('parts_id_seq')").iloc[0, 0] == key + 1


def test_sequence_without_privileges_is_refused_with_the_grant(node, caplog):
    node.sql("""
        CREATE TABLE guarded (id serial);
        CREATE FUNCTION complain() RETURNS trigger AS $$ BEGIN RAISE WARNING 'no'; RETURN NEW; END $$ LANGUAGE plpgsql;
        CREATE TRIGGER complain BEFORE INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION complain()""")
    with node.connect("app") as connection:
        with pytest.raises(ClusterError, match="nothing was inserted") as error:
            insert_frame(connection, "guarded", pd.DataFrame({"id": [1]}), node.name)
        node.sql(*list_advice(error))
        insert_frame(connection, "guarded", pd.DataFrame({"id": [1]}), node.name)
    assert node.sql("INSERT INTO guarded DEFAULT VALUES; TABLE guarded").id.tolist() == [1, 2]
    assert not caplog.records


def test_interrupted_wait_for_a_replica_says_that_the_rows_are_stored(node, caplog):
    def interrupt_waiting_commit():
        waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        wait_until(lambda: len(node.sql(waiting)), 30, "the commit to wait")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    node.sql("CREATE TABLE notes (id int)")
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        node.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'; SELECT pg_reload_conf()")
        wait_until(lambda: node.sql("SHOW synchronous_standby_names").iloc[0, 0], 30, "the reload")
        node.sql("CHECKPOINT")  # Commits wait only after the checkpointer has seen the setting.
        with ThreadPoolExecutor() as pool:
            pool.submit(interrupt_waiting_commit)
            with pytest.raises(KeyboardInterrupt):
                node.insert("notes", pd.DataFrame({"id": range(5)}))
    finally:
        signal.signal(signal.SIGINT, previous_handler)
        node.sql("ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf()")
    (warning,) = caplog.messages
    assert all(part in warning for part in ("notes", "stored", "committed"))
    assert len(node.sql("TABLE notes")) == 5
