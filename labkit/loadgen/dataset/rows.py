"""Generates the rows of the users table, without a server.

    id             the md5 of '<seed>:<number>' as a uuid, so SQL, pgbench and Python can all compute the id of user i
    first_name, second_name, city   sampled from Faker's lists by frequency; a surname matches the gender
    biography      one or two sentences of Faker's words in the locale's language (pt_BR: placeholder Latin)
    birthdate      any day from 1940 to 2005
    password_hash  random characters in the format of a bcrypt hash, not the hash of any password

User number i is the same person in a dataset of any size.
"""

from __future__ import annotations

import binascii
import functools
import importlib.metadata
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from labkit._internal.numpy_values import unwrap_numpy_fields
from labkit.errors import BadInput

try:  # For short keys, CPython's own MD5 takes half the time of OpenSSL's. Some builds omit it.
    from _md5 import md5  # type: ignore[import-not-found]
except ImportError:
    from hashlib import md5

if TYPE_CHECKING:
    from faker import Faker

Locale = Literal["en_US", "ru_RU", "de_DE", "fr_FR", "es_ES", "pl_PL", "uk_UA", "pt_BR", "it_IT", "cs_CZ"]
"""The Faker locales in which users can be generated."""
LOCALES: tuple[Locale, ...] = get_args(Locale)

BLOCK_ROWS = 4096  # Rows are generated in batches of this size (about 1 MB), each with its own random generator.
MAX_PRECOMPUTED_USERS = 5_000_000  # Up to this size, ids and names are prepared before a load test.
_FORMAT_VERSION = 1  # increment this whenever the same spec starts to generate different rows
_POOL_SIZE = 3000
_SENTENCE_WORDS = 8
_PREFIX_LETTERS = 3
_BCRYPT_PREFIX, _BCRYPT_REST = b"$2b$12$", 53
_BCRYPT_ALPHABET = np.frombuffer(b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789", dtype=np.uint8)
_COPY_ESCAPES = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})
_BIRTHDATES = np.datetime_as_string(np.arange("1940-01-01", "2006-01-01", dtype="datetime64[D]")).tolist()


@dataclass(frozen=True)
class DatasetSpec:
    """The specification of the rows that `labkit.seed` loads: the number of users, their locale and the random seed.

    Raises BadInput.
    """

    users: int
    locale: str = "en_US"
    seed: int = 20230604

    def __post_init__(self) -> None:
        unwrap_numpy_fields(self, "users", "seed")
        problems = []
        if self.users < 1:
            problems.append(f"users: {self.users} is out of range, it must be at least 1")
        if self.seed < 0:
            problems.append(f"seed: {self.seed} is out of range, it must be at least 0")
        if self.locale not in LOCALES:
            problems.append(f"locale: {self.locale!r} is not among {', '.join(LOCALES)}")
        if problems:
            raise BadInput(problems, subject="dataset")

    @functools.cached_property  # The cached ids are pickled with this object, so workers need not recompute them.
    def ids(self) -> bytes:
        """The ids of all users in order, 16 bytes each."""
        return generate_ids(self)

    def ids_of(self, numbers: Sequence[int] | np.ndarray[Any, Any]) -> list[bytes]:
        """Return the ids of the users with these numbers, where the first user has number 0.

        Fetching many at once avoids a CPU cache miss per id, which costs about 0.5 µs with a million users.
        """
        selected: list[bytes] = np.frombuffer(self.ids, "V16")[np.asarray(numbers, np.intp)].tolist()
        return selected

    @functools.cached_property
    def names(self) -> UserNames:
        """The names of all users."""
        return generate_names(self)

    @property
    def fingerprint(self) -> str:
        """A string with everything that determines the rows, including the versions of Faker and numpy."""
        versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in ("faker", "numpy"))
        return f"{format_fingerprint_prefix(self)}, {versions}"


def format_fingerprint_prefix(spec: DatasetSpec) -> str:
    """Return the part of `spec.fingerprint` that precedes the versions of Faker and numpy."""
    return f"users {spec.users}, locale {spec.locale}, seed {spec.seed}, format {_FORMAT_VERSION}"


@dataclass(frozen=True)
class UserNames:
    """The first and second names of all users, stored as indices into word lists.

    Attributes:
        first_pool, second_pool: the word lists. A name may occur in them several times.
        first, second: one index per user. The first name of user i is `first_pool[first[i]]`.
        absent_first, absent_second: prefixes that match no name, for searches that should find nothing. Each begins
            like a real name, so the search descends the index as deeply as a successful one.
    """

    first_pool: list[str]
    second_pool: list[str]
    first: npt.NDArray[np.int32]
    second: npt.NDArray[np.int32]
    absent_first: list[str]
    absent_second: list[str]

    def get_full_name(self, user: int) -> tuple[str, str]:
        """Return the first and second name of user number `user`."""
        return self.first_pool[self.first[user]], self.second_pool[self.second[user]]


@dataclass(frozen=True)
class _WordPools:
    """The word lists that rows are sampled from. Each name list has the male names first, then the female ones."""

    first: list[str]
    second: list[str]
    city: list[str]
    sentence: list[str]


@functools.lru_cache(maxsize=1)
def generate_ids(spec: DatasetSpec) -> bytes:
    """Return the ids of all users in order, 16 bytes each: uuids in PostgreSQL's binary format."""
    ids = b"".join(_compute_ids(spec, block) for block in range(_count_blocks(spec)))
    _compute_ids.cache_clear()  # Do not keep the ids twice.
    return ids


@functools.lru_cache(maxsize=1)
def generate_names(spec: DatasetSpec) -> UserNames:
    """Return the names of all users, without generating the other columns."""
    pools = _build_word_pools(spec.locale, spec.seed)
    samples = [_sample_name_indexes(_make_block_rng(spec, block)) for block in range(_count_blocks(spec))]
    return UserNames(
        first_pool=pools.first,
        second_pool=pools.second,
        first=np.concatenate([first for first, _ in samples])[: spec.users],
        second=np.concatenate([second for _, second in samples])[: spec.users],
        absent_first=_find_absent_prefixes(pools.first),
        absent_second=_find_absent_prefixes(pools.second),
    )


def generate_copy_text(spec: DatasetSpec) -> Iterator[bytes]:
    """Yield all rows in the text format of COPY, BLOCK_ROWS at a time.

    A block is built from columns of fixed width, whose padding is then removed. That is much faster than formatting
    each row. The padding is NUL, which PostgreSQL's text cannot contain.
    """
    pools = _build_word_pools(spec.locale, spec.seed)
    first, second, birthdate, sentence, city = map(
        _encode_for_copy, (pools.first, pools.second, _BIRTHDATES, pools.sentence, pools.city)
    )
    second_sentence = _encode_for_copy([f" {text}" for text in pools.sentence])
    for block in range(_count_blocks(spec)):
        # The order of these samples determines the rows.
        rng = _make_block_rng(spec, block)
        firsts, seconds = _sample_name_indexes(rng)
        cities, openings, closings = (rng.integers(0, _POOL_SIZE, BLOCK_ROWS) for _ in range(3))
        has_two_sentences = rng.integers(0, 2, BLOCK_ROWS)
        birthdates = rng.integers(0, len(_BIRTHDATES), BLOCK_ROWS)
        hash_characters = _BCRYPT_ALPHABET.take(rng.integers(0, 64, BLOCK_ROWS * _BCRYPT_REST, dtype=np.uint8))
        hex_ids = np.frombuffer(binascii.hexlify(_compute_ids(spec, block)), "S32")
        fields: list[npt.ArrayLike] = [
            *(hex_ids, b"\t"),
            *(first[firsts], b"\t"),
            *(second[seconds], b"\t"),
            *(birthdate[birthdates], b"\t"),
            *(sentence[openings], np.where(has_two_sentences, second_sentence[closings], b""), b"\t"),
            *(city[cities], b"\t"),
            *(_BCRYPT_PREFIX, hash_characters.view(f"S{_BCRYPT_REST}"), b"\n"),
        ]
        yield _join_rows(fields, len(hex_ids))


def _encode_for_copy(words: Sequence[str]) -> npt.NDArray[np.bytes_]:
    return np.array([word.translate(_COPY_ESCAPES).encode() for word in words])


def _join_rows(fields: Sequence[npt.ArrayLike], row_count: int) -> bytes:
    """Concatenate the fields of the first rows, without their padding. A field is a column or a constant."""
    columns = [np.atleast_1d(field)[:row_count] for field in fields]
    rows = np.rec.fromarrays(np.broadcast_arrays(*columns))
    return rows.tobytes().translate(None, b"\0")


@functools.lru_cache(maxsize=MAX_PRECOMPUTED_USERS // BLOCK_ROWS + 1)
def _compute_ids(spec: DatasetSpec, block: int) -> bytes:
    """Compute the ids of a block. The cache passes them from `generate_copy_text` to `generate_ids`."""
    numbers = range(block * BLOCK_ROWS, min((block + 1) * BLOCK_ROWS, spec.users))
    key_format = b"%d:%%d" % spec.seed
    return b"".join([md5(key_format % number, usedforsecurity=False).digest() for number in numbers])


def _count_blocks(spec: DatasetSpec) -> int:
    return -(-spec.users // BLOCK_ROWS)


def _make_block_rng(spec: DatasetSpec, block: int) -> np.random.Generator:
    return np.random.default_rng([spec.seed, block])


def _sample_name_indexes(rng: np.random.Generator) -> tuple[npt.NDArray[np.int32], npt.NDArray[np.int32]]:
    is_female = rng.integers(0, 2, BLOCK_ROWS, dtype=np.int32)
    first = is_female * _POOL_SIZE + rng.integers(0, _POOL_SIZE, BLOCK_ROWS, dtype=np.int32)
    second = is_female * _POOL_SIZE + rng.integers(0, _POOL_SIZE, BLOCK_ROWS, dtype=np.int32)
    return first, second


@functools.lru_cache(maxsize=1)
def _build_word_pools(locale: str, seed: int) -> _WordPools:
    from faker import Faker  # imported lazily: a load generator that only reads by id never needs names

    fake = Faker(locale)
    fake.seed_instance(seed)
    if locale == "it_IT":  # Faker builds this locale's cities from a set, whose order differs between processes.
        address = fake.provider("faker.providers.address")
        address.cities = sorted(address.cities)

    _cache_faker_weights(fake)

    def sample_pool(generate: Callable[[], str]) -> list[str]:
        return [generate() for _ in range(_POOL_SIZE)]

    return _WordPools(
        first=sample_pool(fake.first_name_male) + sample_pool(fake.first_name_female),
        second=sample_pool(fake.last_name_male) + sample_pool(fake.last_name_female),
        city=sample_pool(fake.city),
        sentence=[fake.sentence(_SENTENCE_WORDS) for _ in range(_POOL_SIZE)],
    )


def _cache_faker_weights(fake: Faker) -> None:
    """Patch Faker to cache the cumulative weights of its name lists. This saves 2 s; the names stay the same."""
    person = fake.provider("faker.providers.person")
    original, cache = person.random_element, {}

    def random_element(elements: Any) -> Any:
        if not isinstance(elements, dict):
            return original(elements)
        if id(elements) not in cache:
            cache[id(elements)] = tuple(elements), list(itertools.accumulate(elements.values()))
        words, frequencies = cache[id(elements)]
        return fake.random.choices(words, cum_weights=frequencies)[0]

    person.random_element = random_element


def _find_absent_prefixes(pool: list[str]) -> list[str]:
    """Return prefixes that match no name in `pool`: the first letters of a real name, plus one other letter."""
    real_prefixes = {name[: _PREFIX_LETTERS + 1] for name in pool}
    letters = {letter for name in pool for letter in name[1:] if letter.isalpha()}
    # Skip prefixes with a space or an apostrophe, which nobody would search for.
    beginnings = {name[:_PREFIX_LETTERS] for name in pool if len(name) >= _PREFIX_LETTERS}
    return sorted({start + letter for start in beginnings if start.isalpha() for letter in letters} - real_prefixes)
