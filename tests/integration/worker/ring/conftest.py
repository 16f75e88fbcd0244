from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from support.ring.healing import TOTAL, Healing
from support.ring.rings import Rings


@pytest.fixture
def rings() -> Iterator[Rings]:
    r = Rings()
    yield r
    r.close()


@pytest.fixture
def heal(rings: Rings) -> Iterator[Any]:
    made: list[Healing] = []

    def make(names: str, total: int = TOTAL, **roles: str) -> Healing:
        made.append(Healing(rings, names, total, **roles))
        return made[-1]

    yield make
    for one in made:
        if one._thread.ident:
            one.end()
