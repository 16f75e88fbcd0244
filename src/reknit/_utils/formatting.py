"""Formats counts, sizes, times, lists, spelling suggestions and exceptions for messages."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from datetime import UTC, datetime

_DAY = 86_400  # In seconds.


def format_count(number: int, word: str, plural: str = "") -> str:
    """Format a count with its noun, such as `1 worker` or `2 workers`."""
    if number == 1:
        return f"{number} {word}"
    plural = plural or f"{word}s"
    return f"{number} {plural}"


def format_duration(seconds: float) -> str:
    """Format a duration, such as `0.25 s`, `12.5 s`, `3 min 20 s` or `50 h 5 min`."""
    if seconds < 1:
        return f"{seconds:.2f} s"
    if round(seconds, 1) < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s"
    return f"{minutes // 60} h {minutes % 60} min"


def format_bytes(count: int) -> str:
    """Format a number of bytes, such as `1.5 GiB`, `20.0 MiB` or `3.1 KiB`."""
    if count >= 2**30:
        return f"{count / 2**30:.1f} GiB"
    if count >= 2**20:
        return f"{count / 2**20:.1f} MiB"
    return f"{count / 2**10:.1f} KiB"


def format_names(names: Sequence[str], most: int) -> str:
    """Join up to `most` names with commas and count the rest, as in `a, b and 3 more`."""
    text = ", ".join(names[:most])
    if len(names) > most:
        text += f" and {len(names) - most} more"
    return text


def quote_briefly(value: object) -> str:
    """Return the `repr` of a value for an error message, without the middle if it is long."""
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:150]}…{text[-49:]}"


def format_node_counts(least: int, most: int, counts: Sequence[int]) -> str:
    """Format a value for `--nnodes`: the list `counts`, or the range if that list is empty."""
    if counts:
        return ",".join(map(str, counts))
    return str(least) if least == most else f"{least}:{most}"


def closest_match(word: str, choices: Sequence[str]) -> str:
    """Return the entry of `choices` that is most similar to `word`, or "" if none is similar."""
    matches = difflib.get_close_matches(word, choices, n=1, cutoff=0.5)
    return matches[0] if matches else ""


def did_you_mean(word: str, choices: Sequence[str], others: str = "") -> str:
    """Return a "did you mean ...?" hint with the entry of `choices` that is most similar to `word`.

    If `others` is given, the hint also lists the entries of `choices` under that heading.
    """
    parts = []
    if closest := closest_match(word, choices):
        parts.append(f"did you mean {closest!r}?")
    if others:
        parts.append(f"{others}: {format_names(choices, 10)}")
    return " ".join(parts)


def format_time_of_day(unix_time: float) -> str:
    """Format a Unix time, for example as ``14:03:09 UTC``.

    The reader may be in another time zone than the job.
    """
    return datetime.fromtimestamp(unix_time % _DAY, UTC).strftime("%H:%M:%S UTC")


def without_cuda_advice(text: str) -> str:
    """If the last exception in a text is a CUDA error, remove the generic advice after it."""
    _, _, message = text.rpartition('  File "')
    _, _, cuda_error = message.partition("AcceleratorError: ")
    _, newline, advice = cuda_error.partition("\n")
    return text.removesuffix(newline + advice)


def exception_line(text: str) -> str:
    """Return the last line of a traceback or of stderr, apart from hints and generic advice."""
    lines = [line.strip() for line in without_cuda_advice(text).splitlines()]
    for line in reversed(lines):
        if line and not line.startswith("hint:"):
            return line
    return ""
