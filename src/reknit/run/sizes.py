"""Combines and describes what is known about the usable world sizes of a run. All functions are pure."""

from __future__ import annotations

from reknit.events import UsableSizes
from reknit.runtime.formatting import format_names

_MAX_SIZES = 16


def describe_unusable(usable: UsableSizes, world_size: int) -> str:
    """Explain why a job cannot run at a world size."""
    sizes = format_names([str(size) for size in usable.sizes], _MAX_SIZES) or "none"
    return f"the job cannot run at world size {world_size} (usable: {sizes}), because {usable.reason}"
