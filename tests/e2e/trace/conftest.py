from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.servers.collector import Collector, collector


@pytest.fixture
def traces() -> Iterator[Collector]:
    with collector() as one:
        yield one
