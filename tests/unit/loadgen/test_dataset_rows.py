"""Dataset rows are deterministic, and the load generator's IDs and names match them."""

import functools
import hashlib
import os
import re
import subprocess
import sys
import uuid

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from labkit.errors import BadInput
from labkit.loadgen import dataset
from labkit.loadgen.dataset import rows
from labkit.loadgen.dataset.rows import BLOCK_ROWS, LOCALES

pytestmark = pytest.mark.slow

SPEC = dataset.DatasetSpec(users=5000, locale="ru_RU", seed=7)
# With the versions of Faker and numpy in constraints.txt. If it changes for another reason, change _FORMAT too.
RECORDED = "2495c06806e3c5449f13f1ce5c4f963b3687db967fc1cf12a3430546bad24db6"


@functools.cache
def full_copy_text() -> bytes:
    return b"".join(dataset.generate_copy_text(SPEC))


def fields(spec: dataset.DatasetSpec) -> list[list[str]]:
    return [line.split("\t") for line in b"".join(dataset.generate_copy_text(spec)).decode().splitlines()]


def checksum(spec: dataset.DatasetSpec) -> str:
    return hashlib.sha256(b"".join(dataset.generate_copy_text(spec))).hexdigest()


def test_same_spec_gives_the_recorded_checksum_in_any_process():
    specs = [SPEC, dataset.DatasetSpec(users=20, locale="it_IT")]  # Faker draws Italian cities from a set
    script = (
        "import hashlib; from labkit.loadgen import dataset; from labkit.loadgen.dataset import DatasetSpec;"
        f"print(*(hashlib.sha256(b''.join(dataset.generate_copy_text(spec))).hexdigest() for spec in {specs!r}))"
    )
    elsewhere = subprocess.run(
        [sys.executable, "-c", script],
        env=os.environ | {"PYTHONHASHSEED": "12345"},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stdout.split()
    assert [checksum(spec) for spec in specs] == elsewhere
    assert elsewhere[0] == RECORDED


@pytest.mark.parametrize("other", [dataset.DatasetSpec(5000, "ru_RU", 8), dataset.DatasetSpec(5000, "uk_UA", 7)])
def test_another_seed_or_locale_gives_other_rows(other):
    assert checksum(other) != checksum(SPEC)
    assert other.fingerprint != SPEC.fingerprint


@settings(max_examples=5)
@given(st.integers(1, 5000))
@example(BLOCK_ROWS)
@example(BLOCK_ROWS + 1)
def test_smaller_dataset_is_a_prefix_of_a_larger_one(users):
    text = b"".join(dataset.generate_copy_text(dataset.DatasetSpec(users, SPEC.locale, SPEC.seed)))
    assert text.count(b"\n") == users
    assert full_copy_text().startswith(text)


def test_generated_ids_and_names_match_the_rows():
    ids, names = dataset.generate_ids(SPEC), dataset.generate_names(SPEC)
    assert len(ids) == 16 * SPEC.users
    for number, row in enumerate(fields(SPEC)):
        assert uuid.UUID(row[0]).bytes == ids[16 * number : 16 * number + 16]
        assert (row[1], row[2]) == names.get_full_name(number)
    assert ids[16:32] == hashlib.md5(b"7:1").digest()
    assert SPEC.ids_of(range(SPEC.users)) == [ids[at : at + 16] for at in range(0, len(ids), 16)]
    assert len(names.first) == len(names.second) == SPEC.users


def test_ids_of_generated_rows_are_not_computed_again(monkeypatch):
    spec = dataset.DatasetSpec(BLOCK_ROWS + 7, SPEC.locale, SPEC.seed)
    expected = b"".join(uuid.UUID(row[0]).bytes for row in fields(spec))
    monkeypatch.delattr(rows, "md5")
    assert spec.ids == expected


@pytest.mark.parametrize("locale", LOCALES)
def test_nonmatching_search_prefixes_differ_from_real_ones_only_in_the_last_letter(locale):
    names = dataset.generate_names(dataset.DatasetSpec(10, locale))
    for pool, absent in ((names.first_pool, names.absent_first), (names.second_pool, names.absent_second)):
        prefixes = {name[:length] for name in pool for length in range(1, len(name) + 1)}
        assert len(absent) > 1000
        assert not prefixes & set(absent)
        assert all(prefix[:-1] in prefixes and prefix.isalpha() for prefix in absent)


def test_russian_surname_matches_the_gender_of_the_first_name():
    people = fields(SPEC)
    pools = dataset.generate_names(SPEC)
    half = len(pools.first_pool) // 2
    men = set(pools.first_pool[:half]) - set(pools.first_pool[half:])
    women = set(pools.first_pool[half:]) - set(pools.first_pool[:half])
    feminine = re.compile("(ова|ева|ёва|ина|ына|ая)$")
    assert 2000 < sum(row[1] in women for row in people) < 3000
    assert all(feminine.search(row[2]) for row in people if row[1] in women)
    assert not any(feminine.search(row[2]) for row in people if row[1] in men)


def test_names_keep_the_frequencies_of_their_language():
    surnames = [row[2] for row in fields(dataset.DatasetSpec(20_000, "en_US"))]
    # Census figures: about one in a hundred is a Smith, and most names are rarer than one in a thousand.
    assert 0.005 < surnames.count("Smith") / len(surnames) < 0.04
    assert len(set(surnames)) > 500


def test_a_password_hash_looks_like_bcrypt_and_is_unique():
    hashes = [row[6] for row in fields(SPEC)]
    assert all(re.fullmatch(r"\$2b\$12\$[./A-Za-z0-9]{53}", text) for text in hashes)
    assert len(set(hashes)) == len(hashes)


@given(st.text())
def test_text_survives_the_copy_format(text):
    escaped = text.translate(rows._COPY_ESCAPES)
    assert not set(escaped) & set("\t\n\r")
    # The server's rule: a backslash and the letter after it stand for one character.
    meaning = {"\\\\": "\\", "\\t": "\t", "\\n": "\n", "\\r": "\r"}
    assert re.sub(r"\\.", lambda pair: meaning[pair.group()], escaped) == text


def test_invalid_dataset_spec_reports_all_problems():
    with pytest.raises(BadInput) as raised:
        dataset.DatasetSpec(users=0, locale="tlh", seed=-1)
    assert len(raised.value.problems) == 3
