from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.launcher.broker.nats_server import Broker
from support.keys import Keys


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return Keys(tmp_path / "home")


@pytest.fixture
def broker(keys: Keys, tmp_path: Path) -> Iterator[Broker]:
    broker = Broker(tmp_path / "store", secure=keys.folder, die_with_parent=True)
    try:
        broker.start()
        yield broker
    finally:
        broker.kill()
