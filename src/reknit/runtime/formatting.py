"""Formats counts, sizes, lists and spelling suggestions for messages."""

from __future__ import annotations

import difflib
from collections.abc import Sequence


def counted(number: int, word: str) -> str:
    """Return `1 worker`, `2 workers`."""
    return f"{number} {word}{'' if number == 1 else 's'}"


def sized(count: int) -> str:
    """Return a number of bytes as `1.5 GiB`, `20.0 MiB` or `3.1 KiB`."""
    unit, of = next(((unit, of) for unit, of in (("GiB", 2**30), ("MiB", 2**20)) if count >= of), ("KiB", 2**10))
    return f"{count / of:.1f} {unit}"


def some(names: Sequence[str], most: int) -> str:
    """Return the first ones, and how many more there are: `a, b and 3 more`."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def nearest(word: str, known: Sequence[str]) -> str:
    """The known word that is most like this one, or empty if none is."""
    return next(iter(difflib.get_close_matches(word, known, n=1, cutoff=0.5)), "")


def did_you_mean(word: str, known: Sequence[str], others: str = "") -> str:
    """A hint for a word that is not known: the one that was meant, and which there are, behind `others`."""
    like = nearest(word, known)
    there = f"{others}: {some(known, 10)}"
    return " ".join(filter(None, [f"did you mean {like!r}?" if like else "", there if others else ""]))
