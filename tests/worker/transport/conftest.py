from __future__ import annotations

from collections.abc import Iterator

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.launcher.broker.nats_server import Broker


@pytest.fixture(scope="session")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    """A broker for all crews of this folder."""
    broker = Broker(tmp_path_factory.mktemp("broker"))
    try:
        yield broker.start()
    finally:
        broker.stop()
