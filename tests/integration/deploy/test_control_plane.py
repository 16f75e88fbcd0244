"""Tests for selecting a job's broker."""

from __future__ import annotations

import threading
from pathlib import Path

from harness.waiting import until
from reknit._utils import state_files
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.process_supervisor import ProcessSupervisor


def test_latest_broker_is_saved_although_an_earlier_write_was_delayed(
    tmp_path: Path, monkeypatch
) -> None:
    job = Home(tmp_path).job("j")
    job.make()
    first, second, third = (Endpoint(url=f"nats://127.0.0.1:{port}") for port in (1, 2, 3))
    is_writing, may_write = threading.Event(), threading.Event()
    save = type(job).save_endpoint

    def delayed_save(directory, endpoint: Endpoint) -> None:
        is_writing.set()
        may_write.wait()
        save(directory, endpoint)

    monkeypatch.setattr(type(job), "save_endpoint", delayed_save)
    plane = ControlPlane(job, ProcessSupervisor(print), lambda *_, **__: None)
    try:
        plane.use_broker(first)
        plane.use_broker(second)
        until(is_writing.is_set, "the write of the second endpoint")
        plane.use_broker(third)
        save(job, third)  # A node that starts the broker saves its endpoint at once.
    finally:
        may_write.set()
    state_files.writer.call(lambda: None).result()
    assert job.endpoint() == third
