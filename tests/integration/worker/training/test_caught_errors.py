"""Errors that a script catches: what only one worker has leaves out nothing."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFailed
from reknit.launcher.embedded_broker import Broker
from reknit.worker.training.script_checks import ExceptionTracer
from support.scripts.catching import train
from support.worker_group import Crew, alone, until

SCRIPT = f"{train.__module__}:{train.__name__}"


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[Endpoint]:
    broker = Broker(tmp_path / "broker")
    try:
        yield broker.start()
    finally:
        broker.stop()


def test_an_error_counts_only_if_all_workers_have_it(endpoint: Endpoint, tmp_path: Path) -> None:
    right = alone(SCRIPT, tmp_path)
    with Crew(endpoint, tmp_path, SCRIPT) as crew:
        crew.start("w0", "w1", "w2")
        crew.world("w0", "w1", "w2")
        until(lambda: crew.of(WorkerFailed), crew.story)
        (failed,) = crew.of(WorkerFailed)
        assert failed.worker == "w1"
        assert "leaves out a micro-batch that w" in failed.error
        assert "MemoryError: no memory here" in failed.error
        crew.world("w0", "w2")
        assert crew.finish("w0", "w2") == {"w0": right, "w2": right}


def test_a_script_without_a_source_is_not_traced_for_ever() -> None:
    before = sys.gettrace()
    with ExceptionTracer():
        pass
    assert sys.gettrace() is before
