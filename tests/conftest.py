from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.launchers import Place


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    """A home of its own; whatever a test leaves running is ended."""
    made = Place(tmp_path)
    try:
        yield made
    finally:
        made.clean()
