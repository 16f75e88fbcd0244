"""Fixtures for the tests that run real sessions."""

from __future__ import annotations

import functools
import os
import socket
import warnings
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from reknit.worker.process import agent_channel
from support.forked_job import ForkedJob, Rank
from support.forked_training import train
from support.loops import LocalJob, allowing_local_ranks


@pytest.fixture
def local_ranks() -> Iterator[None]:
    with allowing_local_ranks():
        yield


@functools.cache
def warm_up() -> None:
    """Train and resume once in this process, so that the forks inherit its imports and caches."""
    with allowing_local_ranks(), socket.socket() as unused:
        job = LocalJob()
        for _ in range(2):
            agent_channel.set_agent(job.connect(checkpoint_steps=4))
            train()(Rank(0, 1, unused, Path(os.devnull)))


@pytest.fixture
def job(tmp_path: Path) -> Iterator[ForkedJob]:
    warm_up()
    warnings.filterwarnings("ignore", ".*fork.*", DeprecationWarning)
    with closing(ForkedJob(tmp_path)) as created:
        yield created
