from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from support.ring.healing import TOTAL, RecoveringRing
from support.ring.rings import Rings


@pytest.fixture
def rings() -> Iterator[Rings]:
    r = Rings()
    yield r
    r.close()


@pytest.fixture
def make_ring(rings: Rings) -> Iterator[Any]:
    made: list[RecoveringRing] = []

    def make(names: str, total: int = TOTAL, **roles: str) -> RecoveringRing:
        made.append(RecoveringRing(rings, names, total, **roles))
        return made[-1]

    yield make
    for one in made:
        if one._thread.ident:
            one.end()
