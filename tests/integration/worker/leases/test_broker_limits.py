"""Tests that a shard whose result or error exceeds a limit of the broker fails visibly."""

from __future__ import annotations

import os
import uuid
from contextlib import contextmanager

import pytest

import reknit
from reknit._utils.errors import ShardsFailed
from reknit.bus.bus_thread import BusThread
from reknit.bus.jetstream import call, stream_info
from reknit.config.child_process_env import WORKER, WorkerContext, to_env
from reknit.events import JobSubmitted
from reknit.worker.process import current_session
from support.buses import limited_broker
from support.services.service_process import ServiceProcess

pytestmark = pytest.mark.slow


@contextmanager
def worker_of_new_job(endpoint, monkeypatch, stream_limits):
    async def limit_event_log(bus):
        config = (await stream_info(bus._connection, bus.event_log_id))["config"]
        await call(bus._connection, f"STREAM.UPDATE.{bus.event_log_id}", config | stream_limits)

    job = f"j{uuid.uuid4().hex[:8]}"
    context = WorkerContext(
        endpoint=endpoint, job=job, run="r", node="n", worker="w0", incarnation=1
    )
    monkeypatch.setenv(WORKER, to_env(context))
    bus = BusThread(endpoint, "test")
    bus.start()
    bus.call(limit_event_log)
    bus.publish(job, JobSubmitted(run="r", script="t.py"))
    bus.close()
    with ServiceProcess("shards", endpoint):
        try:
            yield
        finally:
            if session := current_session.current():
                session.bus.close()
            current_session.set_current(None)


@pytest.mark.parametrize(
    ("account", "stream", "reason"),
    [
        ({"jetstream": {"max_file": 2 << 20}}, {}, "is full"),
        ({}, {"max_bytes": 2 << 20}, "is full"),
        ({}, {"max_msg_size": 2 << 20}, "size exceeds"),
    ],
)
def test_shard_fails_if_its_result_is_rejected(tmp_path, monkeypatch, account, stream, reason):
    large = os.urandom(3 << 20)

    def process(work):
        for shard in work:
            shard.result = large if shard.number == 50 else shard.number

    with (
        limited_broker(tmp_path, account=account) as endpoint,
        worker_of_new_job(endpoint, monkeypatch, stream),
    ):
        work = reknit.lease("l", range(100), tries=1)
        with pytest.raises(ShardsFailed, match=f"^1 shard .* 50: failed to store .*{reason}"):
            process(work)
        assert work.results() == [*range(50), None, *range(51, 100)]


def test_error_that_exceeds_a_message_is_shortened(tmp_path, monkeypatch):
    def process(work):
        for shard in work:
            shard.fail(f"first {os.urandom(9 << 20).hex()} last")

    with (
        limited_broker(tmp_path) as endpoint,
        worker_of_new_job(endpoint, monkeypatch, {}),
        pytest.raises(ShardsFailed, match=r"shard 0: first \w+ … \w+ last"),
    ):
        process(reknit.lease("l", [1], tries=1))
