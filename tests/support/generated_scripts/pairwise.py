"""Selects few combinations of choices that together contain every valid pair of choices."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator, Mapping, Sequence

Row = dict[str, str]
Pair = frozenset[tuple[str, str]]
_CANDIDATES = 20


def pairs_of(row: Row) -> set[Pair]:
    return {frozenset(pair) for pair in itertools.combinations(row.items(), 2)}


def cover(choices: Mapping[str, Sequence[str]], is_allowed: Callable[[Row], bool], rng: random.Random) -> list[Row]:
    """Return allowed rows that contain every pair of values that any allowed row contains.

    `is_allowed` also receives incomplete rows, and must accept those that can be completed.
    """
    values = [(name, value) for name in choices for value in choices[name]]
    uncovered = {frozenset(pair) for pair in itertools.combinations(values, 2) if pair[0][0] != pair[1][0]}

    def completions(row: Row) -> Iterator[Row]:
        """Yield the allowed completions of a row, beginning with values that add the most uncovered pairs."""
        if not is_allowed(row):
            return
        if len(row) == len(choices):
            yield {name: row[name] for name in choices}
            return
        name = rng.choice([name for name in choices if name not in row])
        shuffled = rng.sample(choices[name], len(choices[name]))
        for value in sorted(shuffled, key=lambda value: -sum({(name, value), one} in uncovered for one in row.items())):
            yield from completions(row | {name: value})

    rows = []
    while uncovered:
        pair = rng.choice(sorted(map(sorted, uncovered)))
        if next(completions(dict(pair)), None) is None:
            uncovered.remove(frozenset(pair))
            continue
        candidates = [next(completions(dict(pair))) for _ in range(_CANDIDATES)]
        rows.append(max(candidates, key=lambda row: len(pairs_of(row) & uncovered)))
        uncovered -= pairs_of(rows[-1])
    return rows
