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


def cover(
    choices: Mapping[str, Sequence[str]], is_allowed: Callable[[Row], bool], rng: random.Random
) -> list[Row]:
    """Return allowed rows that contain every pair of values that any allowed row contains.

    `is_allowed` also receives incomplete rows, and must accept those that can be completed.
    """
    values = [(name, value) for name in choices for value in choices[name]]
    uncovered = {
        frozenset(pair) for pair in itertools.combinations(values, 2) if pair[0][0] != pair[1][0]
    }

    def is_dead_end(row: Row) -> bool:
        missing = choices.keys() - row.keys()
        return not all(
            any(is_allowed(row | {name: value}) for value in choices[name]) for name in missing
        )

    def completions(row: Row) -> Iterator[Row]:
        """Yield the allowed completions of an allowed row, beginning with values that add the most
        uncovered pairs.
        """
        if len(row) == len(choices):
            yield {name: row[name] for name in choices}
            return
        name = rng.choice([name for name in choices if name not in row])
        shuffled = rng.sample(choices[name], len(choices[name]))
        for value in sorted(
            shuffled,
            key=lambda value: -sum({(name, value), one} in uncovered for one in row.items()),
        ):
            if is_allowed(row | {name: value}):
                yield from completions(row | {name: value})
                # Trying all values of the unrelated choices would take exponential time.
                if is_dead_end(row):
                    return

    rows = []
    while uncovered:
        pair = rng.choice(sorted(map(sorted, uncovered)))
        if not is_allowed(dict(pair)) or next(completions(dict(pair)), None) is None:
            uncovered.remove(frozenset(pair))
            continue
        candidates = [next(completions(dict(pair))) for _ in range(_CANDIDATES)]
        rows.append(max(candidates, key=lambda row: len(pairs_of(row) & uncovered)))
        uncovered -= pairs_of(rows[-1])
    return rows
