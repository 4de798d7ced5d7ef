"""pgbench's random functions, with the same distributions but Python's generator, and its `permute` function.

PostgreSQL's pgbench documentation defines them; tests compare them with the output of a real pgbench.
"""

import math
from collections.abc import Callable, Iterator
from random import Random

from labkit.loadgen.workloads.script.values import ScriptError, Value, check_int64, to_double, to_integer

_UINT64_MASK = 2**64 - 1
_MAX_FLOAT_RANGE = 2**44  # For a range smaller than this, int(random() * size) is uniform to within 0.2 %.
_PERMUTE_ROUNDS = 6


def make_random_functions(rng: Random) -> dict[str, Callable[..., Value]]:
    """Return pgbench's random functions by name, all using `rng`."""
    uniform = rng.random

    def random(low: Value, high: Value) -> Value:
        return make_uniform_sampler(rng, low, high)(None)

    def random_exponential(low: Value, high: Value, parameter: Value) -> Value:
        first, size = _get_range_start_and_size(low, high)
        if (rate := to_double(parameter)) <= 0:
            raise ScriptError(f"the parameter of random_exponential must be greater than zero, not {rate:g}")
        cut = math.exp(-rate)
        return first + int(size * -math.log(cut + (1 - cut) * (1 - uniform())) / rate)

    def random_gaussian(low: Value, high: Value, parameter: Value) -> Value:
        first, size = _get_range_start_and_size(low, high)
        if (cutoff := to_double(parameter)) < 2:
            raise ScriptError(f"the parameter of random_gaussian must be at least 2, not {cutoff:g}")
        deviation = rng.gauss(0, 1)
        while not -cutoff <= deviation < cutoff:
            deviation = rng.gauss(0, 1)
        return first + int(size * (deviation + cutoff) / (2 * cutoff))

    def random_zipfian(low: Value, high: Value, parameter: Value) -> Value:
        first, size = _get_range_start_and_size(low, high)
        if not 1.001 <= (skew := to_double(parameter)) <= 1000:
            raise ScriptError(f"the parameter of random_zipfian must be between 1.001 and 1000, not {skew:g}")
        return first + _sample_zipfian(uniform, size, skew) - 1

    return {
        "random": random,
        "random_exponential": random_exponential,
        "random_gaussian": random_gaussian,
        "random_zipfian": random_zipfian,
    }


def make_uniform_sampler(rng: Random, low: Value, high: Value) -> Callable[[object], int]:
    """Return a function that samples `random(low, high)`. It is a fast path, because nearly every script uses it."""
    uniform, (first, size) = rng.random, _get_range_start_and_size(low, high)
    if size < _MAX_FLOAT_RANGE:
        return lambda _: first + int(uniform() * size)
    return lambda _: first + rng.randrange(size)


def _get_range_start_and_size(low: Value, high: Value) -> tuple[int, int]:
    """Return the first integer and the size of the inclusive range. Raises ScriptError if it is empty or too large."""
    first, last = (low, high) if type(low) is int and type(high) is int else (to_integer(low), to_integer(high))
    if first > last:
        raise ScriptError(f"the range from {first} to {last} is empty")
    return first, check_int64(last - first + 1, f"the range from {first} to {last}")


def _sample_zipfian(uniform: Callable[[], float], size: int, skew: float) -> int:
    """Sample 1 to `size` by rejection, as in Luc Devroye, "Non-Uniform Random Variate Generation", 1986, p. 550."""
    if size == 1:
        return 1
    above, b = skew - 1, 2.0 ** (skew - 1)
    while True:
        u, v = 1 - uniform(), uniform()
        try:
            x = int(u ** (-1 / above))
        except OverflowError:
            continue  # the candidate is far greater than `size`, so reject it
        t = (1 + 1 / x) ** above
        if x <= size and v * x * (t - 1) / (b - 1) <= t / b:
            return x


def permute(value: Value, size: Value, seed: Value) -> Value:
    """Return the number that `value` maps to in a pseudorandom permutation of 0 to size - 1, chosen by `seed`."""
    position, length, start = to_integer(value), to_integer(size), to_integer(seed)
    if length <= 0:
        raise ScriptError(f"the size given to permute must be greater than zero, not {length}")
    if length == 1:
        return 0
    position, words = (position & _UINT64_MASK) % length, _generate_xoroshiro_words(start)
    width = length.bit_length() - 1
    mask = (1 << width) - 1

    def apply_random_bijection(number: int) -> int:
        """Map a number from 0 to `mask` to another in that range, one-to-one. Return a larger number unchanged.

        Every call consumes two random numbers, so that the sequence does not depend on the input.
        """
        factor, other = next(words) & mask | 1, next(words) & mask
        if number > mask:
            return number
        number = (number * factor ^ other) & mask
        return number << 1 & mask | number >> width - 1

    for _ in range(_PERMUTE_ROUNDS):
        position = apply_random_bijection(position)
        position = length - 1 - apply_random_bijection(length - 1 - position)
        position = (position + _sample_integer_below(words, length)) % length
    return position


def _sample_integer_below(words: Iterator[int], size: int) -> int:
    """Return a random integer from 0 to size - 1, by rejection sampling."""
    unused = 64 - (size - 1).bit_length()
    while (candidate := next(words) >> unused) >= size:
        pass
    return candidate


def _generate_xoroshiro_words(seed: int) -> Iterator[int]:
    """Yield the output of xoroshiro128** (David Blackman, Sebastiano Vigna), seeded by splitmix64 as in PostgreSQL."""

    def rotate_left(word: int, bits: int) -> int:
        return (word << bits | word >> 64 - bits) & _UINT64_MASK

    state = []
    for step in (1, 2):
        mixed = seed + step * 0x9E3779B97F4A7C15 & _UINT64_MASK
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & _UINT64_MASK
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & _UINT64_MASK
        state.append(mixed ^ mixed >> 31)
    first, second = state
    while True:
        yield rotate_left(first * 5 & _UINT64_MASK, 7) * 9 & _UINT64_MASK
        second ^= first
        first = rotate_left(first, 24) ^ second ^ second << 16 & _UINT64_MASK
        second = rotate_left(second, 37)
