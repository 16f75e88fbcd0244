"""Identifies a training by the lines of the script that start it."""

from __future__ import annotations

import traceback

from .checks.step_digests import of_value

PLACE = "the place in the script"
"""The label for the functions and lines that have led to the training."""

_LIBRARIES = ("reknit", "runpy", "transformers", "lightning", "pytorch_lightning", "tqdm")


def call_site() -> int:
    """Return a digest of the script's calling lines."""
    lines = []
    for frame, line in traceback.walk_stack(None):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in _LIBRARIES:
            lines.append(f"{frame.f_code.co_name}:{line}")
        if frame.f_code.co_name == "<module>" and module == "__main__":
            break  # The outer frames depend on how the process was started.
    return of_value(" ".join(lines))
