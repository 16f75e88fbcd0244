"""The order of commitment in an object store, which has no lock, and may list late what was written.

    <address>/<job>/numbers/00000012      the name of the checkpoint's directory

Each checkpoint takes the next free number before its manifest is written, by a put that fails if somebody has it: so
two services never give one twice. Whoever has listed the checkpoints up to a number asks for those after it by name.
"""

from __future__ import annotations

from collections.abc import Iterator

from .storage_interface import Folder, Objects

NUMBERS = "numbers"
REMEMBERED = 64  # numbers that are kept: no listing is so late that it misses more


def claim(job: Objects, directory: str, first: int) -> int:
    """Take the first free number from `first` on for a checkpoint, or find the one that it has; return it."""
    number = first
    while not _entry(job, number).create(directory.encode()):
        number += 1
    if number > REMEMBERED:
        _entry(job, number - REMEMBERED).unlink(missing_ok=True)
    return number


def missed(job: Folder, newest: int) -> Iterator[str]:
    """Return the directories of checkpoints after number `newest`; some may never have got a manifest."""
    while True:
        newest += 1
        try:
            yield (job / NUMBERS / f"{newest:08d}").read_bytes().decode()
        except FileNotFoundError:
            return


def _entry(job: Objects, number: int) -> Objects:
    return job / NUMBERS / f"{number:08d}"
