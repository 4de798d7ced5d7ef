"""pgbench's random functions: the same distributions, from Python's generator; and its pseudorandom permutation.

postgres' documentation of pgbench defines them; tests check them against a real pgbench's numbers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from random import Random

from labkit.loadgen.workloads.script.values import ScriptError, Value, double, in_range, integer

_ALL_ONES = 2**64 - 1
_EXACT = 2**44  # a range in which a double between 0 and 1 picks every number as often as any, to one part in 500
_ROUNDS = 6  # of the permutation


def random_functions(rng: Random) -> dict[str, Callable[..., Value]]:
    """The functions by name; all draw from one generator."""
    uniform = rng.random

    def random(low: Value, high: Value) -> Value:
        return between(rng, low, high)(None)

    def random_exponential(low: Value, high: Value, parameter: Value) -> Value:
        first, numbers = _range(low, high)
        if (rate := double(parameter)) <= 0:
            raise ScriptError(f"the parameter of random_exponential must be greater than zero, it is {rate:g}")
        cut = math.exp(-rate)
        return first + int(numbers * -math.log(cut + (1 - cut) * (1 - uniform())) / rate)

    def random_gaussian(low: Value, high: Value, parameter: Value) -> Value:
        first, numbers = _range(low, high)
        if (widest := double(parameter)) < 2:
            raise ScriptError(f"the parameter of random_gaussian must be at least 2, it is {widest:g}")
        deviation = rng.gauss(0, 1)
        while not -widest <= deviation < widest:
            deviation = rng.gauss(0, 1)
        return first + int(numbers * (deviation + widest) / (2 * widest))

    def random_zipfian(low: Value, high: Value, parameter: Value) -> Value:
        first, numbers = _range(low, high)
        if not 1.001 <= (skew := double(parameter)) <= 1000:
            raise ScriptError(f"the parameter of random_zipfian must be between 1.001 and 1000, it is {skew:g}")
        return first + _zipfian(uniform, numbers, skew) - 1

    return {
        "random": random,
        "random_exponential": random_exponential,
        "random_gaussian": random_gaussian,
        "random_zipfian": random_zipfian,
    }


def between(rng: Random, low: Value, high: Value) -> Callable[[object], int]:
    """`random(low, high)` for limits that are known: the function that nearly every run of a script calls."""
    uniform, (first, numbers) = rng.random, _range(low, high)
    if numbers < _EXACT:
        return lambda _: first + int(uniform() * numbers)
    return lambda _: first + rng.randrange(numbers)


def _range(low: Value, high: Value) -> tuple[int, int]:
    """The first number, and how many there are."""
    first, last = (low, high) if type(low) is int and type(high) is int else (integer(low), integer(high))
    if first > last:
        raise ScriptError(f"there is no number from {first} to {last}")
    return first, in_range(last - first + 1, f"the range from {first} to {last}")


def _zipfian(uniform: Callable[[], float], numbers: int, skew: float) -> int:
    """From 1 to `numbers`: rejection, as in Luc Devroye, "Non-Uniform Random Variate Generation", 1986, p. 550."""
    if numbers == 1:
        return 1
    above, b = skew - 1, 2.0 ** (skew - 1)
    while True:
        u, v = 1 - uniform(), uniform()
        try:
            x = int(u ** (-1 / above))
        except OverflowError:
            continue  # beyond all numbers
        t = (1 + 1 / x) ** above
        if x <= numbers and v * x * (t - 1) / (b - 1) <= t / b:
            return x


def permute(value: Value, size: Value, seed: Value) -> Value:
    """Where a number from 0 to size - 1 is in the pseudorandom permutation that belongs to the seed."""
    place, numbers, start = integer(value), integer(size), integer(seed)
    if numbers <= 0:
        raise ScriptError(f"the size given to permute must be greater than zero, it is {numbers}")
    if numbers == 1:
        return 0
    place, words = (place & _ALL_ONES) % numbers, _xoroshiro(start)
    width = numbers.bit_length() - 1
    mask = (1 << width) - 1

    def scattered(number: int) -> int:
        """One bijection of the numbers up to the mask; it takes two random words, used or not."""
        factor, other = next(words) & mask | 1, next(words) & mask
        if number > mask:
            return number
        number = (number * factor ^ other) & mask
        return number << 1 & mask | number >> width - 1

    for _ in range(_ROUNDS):
        place = scattered(place)
        place = numbers - 1 - scattered(numbers - 1 - place)
        place = (place + _below(words, numbers)) % numbers
    return place


def _below(words: Iterator[int], numbers: int) -> int:
    """A random number below another, by rejection."""
    unused = 64 - (numbers - 1).bit_length()
    while (found := next(words) >> unused) >= numbers:
        pass
    return found


def _xoroshiro(seed: int) -> Iterator[int]:
    """The generator xoroshiro128** (David Blackman, Sebastiano Vigna), seeded by splitmix64 as postgres does it."""

    def rotated(word: int, bits: int) -> int:
        return (word << bits | word >> 64 - bits) & _ALL_ONES

    state = []
    for turn in (1, 2):
        mixed = seed + turn * 0x9E3779B97F4A7C15 & _ALL_ONES
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & _ALL_ONES
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & _ALL_ONES
        state.append(mixed ^ mixed >> 31)
    first, second = state
    while True:
        yield rotated(first * 5 & _ALL_ONES, 7) * 9 & _ALL_ONES
        second ^= first
        first = rotated(first, 24) ^ second ^ second << 16 & _ALL_ONES
        second = rotated(second, 37)
