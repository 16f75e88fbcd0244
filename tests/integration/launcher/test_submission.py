"""Tests for the checks with which a launcher decides whether to join a run or to replace it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.torchrun_flags import interpret
from reknit.deploy.service_health import ACTIVE_RUN, run_service
from reknit.events import AgentJoined, AgentLeft, JobSubmitted, RunRequested
from reknit.job.run.lifecycle import Participation, RunState
from reknit.launcher import participation, submission, term_lease
from reknit.launcher.preflight import Script
from reknit.launcher.run_spec import LaunchSpec, build_launch_spec
from reknit.launcher.submission import has_live_launcher
from support.buses import joined, until
from support.launcher_output import RecordingConsole


def command(directory: Path, *, ring: bool = False) -> LaunchSpec:
    settings = resolve({"ring": ring}, {}, directory)
    job = Home(directory).job("job")
    job.make()
    script = Script(Path("/train.py"), None, (), "train.py")
    flags = interpret(settings, unique_id="id")
    return build_launch_spec(settings, flags, script, job)


@contextlib.asynccontextmanager
async def running(endpoint: Endpoint, launch: LaunchSpec) -> AsyncIterator[JobSubmitted]:
    """Hold the first term of the job, as a launcher with another broker does."""
    spec = msgspec.structs.replace(launch.spec, term=1)
    async with joined(endpoint) as bus:
        entry = submission.JoinedRun(spec, "a", bus.event_log_id)
        stop = participation.StopCauses()
        run = participation.Participation(
            bus, "job", entry, RecordingConsole(), stop, hosts_broker=True
        )
        try:
            await run.start(term_lease.TermLease("job", "a", "theirs", is_submitter=True))
            yield spec
        finally:
            await run.tasks.stop()
            await run.release_lease()


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participation, "RENEW_SECONDS", 0.02)
    monkeypatch.setattr(term_lease, "_POLL_INTERVAL", 0.05)
    monkeypatch.setattr(submission, "_LIVENESS_TIMEOUT", 0.0)


async def test_launcher_restores_a_purged_mark(endpoint: Endpoint, tmp_path: Path) -> None:
    async with running(endpoint, command(tmp_path)) as spec:
        Path(spec.checkpoint_dir, "job/run-records/marks", spec.run).unlink()
        await until(lambda: RunRecords.of(spec, "job").is_marked(spec.run))


@pytest.mark.parametrize("ring", [False, True])
async def test_unnamed_command_is_refused_when_a_disconnected_run_renews_its_leases(
    endpoint: Endpoint, tmp_path: Path, ring: bool
) -> None:
    launch = command(tmp_path, ring=ring)
    async with joined(endpoint) as bus, running(endpoint, command(tmp_path, ring=ring)) as spec:
        await bus.publish("job", spec)
        await bus.publish("job", AgentJoined(node="a", run=spec.run, host="a", pid=1, nproc=1))
        await bus.publish("job", AgentLeft(node="a"))
        with contextlib.ExitStack() as claims:
            second = submission.Submission(
                bus, launch, RecordingConsole().notify, claims, broker="ours", hosts_broker=False
            )
            with pytest.raises(UsageError, match="already running on a"):
                await asyncio.wait_for(second.enter(), TIMEOUT)


async def test_requeued_ring_is_replaced_when_a_peer_has_already_reserved_its_name(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    launch = command(tmp_path, ring=True)
    events = []
    async with joined(endpoint) as bus:
        await bus.publish("job", msgspec.structs.replace(launch.spec, run="old", secret_check="x"))
        await bus.publish("job", AgentJoined(node="a", run="old", host="a", pid=1, nproc=1))
        await bus.follow(lambda received: events.append(type(received.event)), job="job")
        with launch.directory.lock_node_name("a"), contextlib.ExitStack() as claims:
            second = submission.Submission(
                bus, launch, RecordingConsole().notify, claims, broker="ours", hosts_broker=False
            )
            async with asyncio.TaskGroup() as tasks:
                entering = tasks.create_task(second.enter())
                await until(lambda: RunRequested in events)
                entering.cancel()


async def test_run_has_no_live_launcher_when_only_a_launcher_of_another_run_replies(
    endpoint: Endpoint,
) -> None:
    """Otherwise a node would join a run that another node has just replaced."""

    async def reply(_request: bytes) -> bytes:
        return b"new"

    async with joined(endpoint) as bus:
        await bus.serve(run_service("job"), ACTIVE_RUN, reply)
        for run, is_live in (("old", False), ("new", True)):
            run_state = RunState(
                JobSubmitted(run=run, script="train.py"), participants={"a": Participation(1)}
            )
            async with asyncio.timeout(TIMEOUT):  # A launcher that replies late counts as live.
                while await has_live_launcher(bus, "job", "a", run_state) != is_live:
                    assert not is_live


async def test_term_is_live_until_its_lease_is_released(endpoint: Endpoint, tmp_path: Path) -> None:
    launch = command(tmp_path)
    async with running(endpoint, launch) as spec:
        assert await asyncio.to_thread(term_lease.has_live_term, spec.checkpoint_dir, "job", print)
    assert not term_lease.has_live_term(spec.checkpoint_dir, "job", print)
