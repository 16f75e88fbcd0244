"""Fixtures for the tests that run real sessions."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from support.forked_job import ForkedJob
from support.loops import local_ranks  # noqa: F401


@pytest.fixture
def job(tmp_path: Path) -> Iterator[ForkedJob]:
    warnings.filterwarnings("ignore", ".*fork.*", DeprecationWarning)
    with closing(ForkedJob(tmp_path)) as created:
        yield created
