"""When a monitor process writes a job's history, with a real broker and directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils import msgpack_codec
from reknit.bus.bus import Bus
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.history_files import HistoryFiles
from reknit.config.child_process_env import Endpoint
from reknit.events import JobSubmitted
from reknit.events.subjects import HISTORY_FLUSH, HISTORY_OUTPUT, history_service
from support.buses import joined
from support.services.service_process import ServiceProcess

pytestmark = pytest.mark.slow

SECRET = "the job's secret"


def monitor_of_job(endpoint: Endpoint) -> ServiceProcess:
    return ServiceProcess("monitor", endpoint, REKNIT_TRACE_JOB="j", REKNIT_JOB_SECRET=SECRET)


async def submit(bus: Bus, root: Path, event_log: str) -> None:
    spec = JobSubmitted(run="r", script="t", checkpoint_dir=str(root), keeps_history=True, term=1)
    assert RunRecords.of(spec, "j").claim(spec, event_log)
    await bus.publish("j", spec)


async def flush(bus: Bus, **output: str) -> None:
    await bus.request(history_service("j"), HISTORY_OUTPUT, msgpack_codec.encode(output), TIMEOUT)
    await bus.request(history_service("j"), HISTORY_FLUSH, timeout=TIMEOUT)


async def test_monitor_writes_nothing_if_another_event_log_holds_the_term(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    async with joined(endpoint) as bus:
        await submit(bus, tmp_path, "another log")
        with monitor_of_job(endpoint) as monitor:
            await flush(bus, a="line\n")
            assert monitor.terminate() == 0
    assert HistoryFiles(str(tmp_path), "j", [SECRET]).latest() is None


async def test_restarted_monitor_keeps_the_stored_output(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    async with joined(endpoint) as bus:
        await submit(bus, tmp_path, bus.event_log_id)
        with monitor_of_job(endpoint) as monitor:
            await flush(bus, a="first\n")
            monitor.kill()
            monitor.start()
            await flush(bus, b="second\n")
    found = HistoryFiles(str(tmp_path), "j", [SECRET]).latest()
    assert found
    assert found.history.output == {"a": "first\n", "b": "second\n"}
