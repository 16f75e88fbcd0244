"""Identifies a training by the place in the script that starts it, such as the loop over folds."""

from __future__ import annotations

import inspect
import itertools
import re
from collections.abc import Iterator, Mapping
from types import FrameType

from reknit._compat.stdlib_internals import frame_variables

from .checks.step_digests import of_value

PLACE = "the place in the script"
"""The label for the functions and lines that have led to the training."""

_MAX_VARIABLES = 48
# Any other number or string may be a time, an ID, a path or a secret.
_MAX_NUMBER = 10**6
_WORD = re.compile("[A-Za-z_]{1,24}")
_LIBRARIES = ("reknit", "runpy", "transformers", "lightning", "pytorch_lightning", "tqdm")


def call_site_labels() -> dict[str, int]:
    """Return digests of the calling lines, and of the small integers and words in their frames."""
    frames = list(_script_frames())
    variables = (
        (f"the variable {name} in {frame.f_code.co_name}", of_value(value))
        for frame in frames
        # A module defines its constants first, and the variables of its loops last.
        for name, value in reversed(frame_variables(frame).items())
        if (type(value) is int and abs(value) < _MAX_NUMBER)
        or (type(value) is str and _WORD.fullmatch(value))
    )
    lines = [f"{frame.f_code.co_name}:{frame.f_lineno}" for frame in frames]
    return {PLACE: of_value(" ".join(lines)), **dict(itertools.islice(variables, _MAX_VARIABLES))}


def has_omitted(
    current: Mapping[str, int], expected: Mapping[str, int], later: Mapping[str, int]
) -> str | None:
    """Return a label which shows that the script's first training is not the saved first one.

    Only the labels count that had changed between the ``expected`` and the ``later`` training. If
    any of them has its expected value again, the others may describe the files that now exist.
    """
    names = [name for name in current if name in later and name in expected]
    names = [name for name in names if expected[name] != later[name]]
    if any(current[name] == expected[name] for name in names):
        return None
    # An edit of the script also moves its lines.
    return next((name for name in names if name != PLACE or current[name] == later[name]), None)


def _script_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            yield frame
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return  # The outer frames depend on how the process was started.
        frame = frame.f_back
