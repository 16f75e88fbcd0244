"""Tests creating the event log while a cluster has too few brokers."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from harness.clusters import Cluster
from reknit._utils.errors import ControlPlaneUnreachable
from support.buses import joined


@pytest.mark.slow
async def test_client_waits_for_missing_brokers_until_its_timeout(tmp_path: Path) -> None:
    """A cluster that had just formed reported missing peers, and the client failed immediately."""
    with Cluster(tmp_path, size=3) as cluster:
        await cluster.formed()
        endpoint = msgspec.structs.replace(cluster.endpoint, replicas=5)
        with pytest.raises(ControlPlaneUnreachable):
            async with joined(endpoint, timeout=3.0):
                pass
