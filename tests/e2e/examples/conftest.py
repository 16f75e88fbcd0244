"""Fixtures for the tests of examples."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.sandbox import Sandbox


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    """Start one control plane without credentials, which the jobs of all programs share."""
    with Sandbox(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.call("up")
        yield cluster
