"""Parses the value of `--discover`, which names the script or file that lists a job's hosts."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Literal

from reknit._utils.errors import UsageError


@dataclasses.dataclass(frozen=True, slots=True)
class HostSource:
    """The script or file that provides the host list."""

    kind: Literal["script", "file"]
    path: str  # An absolute path.

    def __str__(self) -> str:
        return f"{self.kind}:{self.path}"


def source_of(text: str) -> HostSource:
    """Parse the value of `--discover`."""
    kind, _, location = text.strip().partition(":")
    location = location.strip()
    if kind not in {"script", "file"} or not location:
        raise UsageError(
            f"invalid host discovery source {text!r}", hint="use script:PATH or file:PATH"
        )
    path = str(Path(location).expanduser().absolute())
    if kind == "script":
        return HostSource("script", path)
    return HostSource("file", path)
