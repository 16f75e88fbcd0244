"""Derives a reference from a training script by removing the lines that end with `# reknit`."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

_MARK = "# reknit"


def lines_added(script: Path) -> int:
    """Return the number of lines that a script has for reknit."""
    return sum(line.endswith(_MARK) for line in script.read_text().splitlines())


def install(script: Path, modules: Iterable[Path], directory: Path, *, with_reknit: bool) -> Path:
    """Copy a script to `train.py` in a directory, link its modules, and return the copy."""
    lines = [
        line for line in script.read_text().splitlines() if with_reknit or not line.endswith(_MARK)
    ]
    copy = directory / "train.py"
    copy.write_text("\n".join(lines))
    for module in modules:
        (directory / module.name).symlink_to(module)
    return copy
