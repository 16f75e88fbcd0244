"""Builds and parses the IDs and directory names of checkpoints.

The ID of checkpoint 7 in generation 3 of a run has one of these forms:

    <run>-g3n7              The workers have written it during training.
    <run>-g3n7s5            A saver has written it, in the attempt that 5 identifies.
    <run>-g3n7end1a2b3c4d   It is the final state of a ring. The hash identifies its writers.

A *saver* is a process that writes an in-memory snapshot to storage without running the script.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

import xxhash

_DIRECTORY_PATTERN = re.compile(r"step-(\d{8,})-([A-Za-z0-9][A-Za-z0-9_-]*)")
_ID_SUFFIX_PATTERN = re.compile(r"g(?P<generation>\d+)n\d+(?:(?P<saver>s\d+)|(?P<final>end\w*))?")


class DirectoryName(NamedTuple):
    """The parts of the name of a checkpoint's directory."""

    step: int
    checkpoint: str


def checkpoint_id(run: str, generation: int, number: int, saver: int | None = None) -> str:
    """Return a checkpoint's ID, given its snapshot's generation and a number unique within it.

    `saver` distinguishes each attempt to save that snapshot without the script, because the workers
    may write it too.
    """
    suffix = "" if saver is None else f"s{saver}"
    return f"{run}-g{generation}n{number}{suffix}"


def final_checkpoint_id(run: str, generation: int, step: int, writers: Sequence[str]) -> str:
    """Return the ID under which `writers` save the final state of a ring.

    It changes if one of them is lost.
    """
    writers_digest = xxhash.xxh32_hexdigest(" ".join(writers).encode())
    return f"{checkpoint_id(run, generation, step)}end{writers_digest}"


def _parse_suffix(checkpoint: str) -> dict[str, str]:
    """Return the fields that follow the run in an ID. An ID of an unknown form has none."""
    match = _ID_SUFFIX_PATTERN.fullmatch(checkpoint.rpartition("-")[2])
    if match is None:
        return {}
    return {field: value for field, value in match.groupdict().items() if value is not None}


def is_final_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID is a result of `final_checkpoint_id`."""
    return "final" in _parse_suffix(checkpoint)


def is_saver_checkpoint(checkpoint: str) -> bool:
    """Return whether a checkpoint ID identifies one attempt of a saver."""
    return "saver" in _parse_suffix(checkpoint)


def saver_claim_name(
    run: str, snapshot_generation: int, generation: int, takeovers: int = 0
) -> str:
    """Return the name of the file with which the savers of a ring elect their writer.

    `takeovers` is the number of earlier claims of the same election that have expired.
    """
    name = f".saving-{run}-g{snapshot_generation}-g{generation}"
    return f"{name}-t{takeovers}" if takeovers else name


def run_of_saver_claim(name: str) -> str | None:
    """Extract the run ID from a result of `saver_claim_name`, or return None for other names."""
    match = re.fullmatch(r"\.saving-(.+)-g\d+-g\d+(?:-t\d+)?", name)
    return match[1] if match else None


def generation_of(checkpoint: str) -> int:
    """Extract the generation from a checkpoint ID. An ID without one precedes all generations."""
    return int(_parse_suffix(checkpoint).get("generation", 0))


def run_of(checkpoint: str) -> str:
    """Extract the run ID from a checkpoint ID."""
    return checkpoint.rpartition("-")[0]


def directory_name(step: int, checkpoint: str) -> str:
    """Return the name of a checkpoint's directory."""
    return f"step-{step:08d}-{checkpoint}"


def parse_directory(name: str) -> DirectoryName | None:
    """Parse the name of a checkpoint's directory, or return None for any other name."""
    match = _DIRECTORY_PATTERN.fullmatch(name)
    if match is None:
        return None
    return DirectoryName(step=int(match[1]), checkpoint=match[2])
