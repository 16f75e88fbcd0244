"""Measures how the start of each service and of a joining node depends on the age of a job.

The processes and the broker are real, and the job's history is synthetic. A start costs the CPU
time of the process and of the broker until the process is ready. In ring mode, the month is
extrapolated: the event log is complete, but the sample ledger has only 12,000 of its 2.6 million
records. A process that read them all would still miss its target.

The monitor replays the whole log after it is ready. That cost grows with the job's age, and has its
own rows.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from typing import TypeVar

import psutil

from benchlib.job import workspace
from benchlib.scale.cost import Cost
from benchlib.scale.long_run import (
    HOUR,
    JOB,
    MONTH,
    RANKS_PER_NODE,
    RUN,
    LongRun,
    UnsyncedBroker,
    store,
)
from harness.sandbox import Sandbox
from reknit import events as ev
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus, FollowFrom
from reknit.config.child_process_env import ENDPOINT, to_env
from reknit.deploy.service_health import ACTIVE_RUN, SERVICES, run_service

E = TypeVar("E", bound=ev.Event)
NODES = 8
_HISTORY = "the monitor's history"
_HISTORY_TARGET = {"restart": 60.0, "ring": float(HOUR)}  # CPU seconds.
_TIMEOUT = 90.0
_POLL_INTERVAL = 0.02
_SCRIPT = """
import reknit, torch

model = torch.nn.Linear(1, 1)
with reknit.join(reknit.State(model=model)) as ring:
    data = torch.utils.data.TensorDataset(torch.zeros(640, 1))
    for step in ring.steps(data, micro_batch=1, slots=64):
        pass
"""


def measure(nodes: int = NODES) -> list[Cost]:
    """Compare a start after a month with a start after an hour, for each process and mode."""
    costs = []
    for mode in ("restart", "ring"):
        hour = _measure_starts(mode, nodes, HOUR)
        month = _measure_starts(mode, nodes, MONTH)
        history = hour.pop(_HISTORY) * MONTH / HOUR if mode == "ring" else month.pop(_HISTORY)
        cost = (
            f"Background replay of a month by the monitor ({mode} mode, {nodes * RANKS_PER_NODE} "
            "ranks), CPU seconds"
        )
        costs.append(Cost(cost, history, _HISTORY_TARGET[mode], extrapolated=mode == "ring"))
        for name, seconds in month.items():
            subject = f"{name} ({mode} mode, {nodes * RANKS_PER_NODE} ranks)"
            print(
                f"{subject}: {hour[name]:.2f} s after an hour, {seconds:.2f} s after a month",
                file=sys.stderr,
            )
            cost = f"Start of {subject} after a month, relative to its CPU time after an hour"
            costs.append(Cost(cost, seconds / hour[name], 2.0, extrapolated=mode == "ring"))
    return costs


def _measure_starts(mode: ev.Mode, nodes: int, seconds: int) -> dict[str, float]:
    with workspace() as sandbox:
        broker = UnsyncedBroker(
            sandbox.directory / "broker", die_with_parent=True, ping_interval=60
        )
        broker.start()
        try:
            return asyncio.run(_Starts(sandbox, broker).measure(mode, nodes, seconds))
        except TimeoutError as error:
            error.add_note((sandbox.directory / "printed.log").read_text()[-4000:])
            raise
        finally:
            broker.stop()


async def _wait_for_service(bus: Bus, name: str, **expected: bool) -> None:
    reply: dict[str, object] = {}
    async with asyncio.timeout(_TIMEOUT):
        while any(reply.get(key) != value for key, value in expected.items()):
            await asyncio.sleep(_POLL_INTERVAL)
            # The previous instance may have had the request.
            with contextlib.suppress(ControlPlaneUnreachable):
                reply |= json.loads(await bus.request_once(name, "ping") or b"{}")
    if reply["errors"]:
        raise RuntimeError(f"the {name} service failed to process {reply['errors']} events")


class _Starts:
    """Starts processes on one broker, and kills each of them when it is ready."""

    def __init__(self, sandbox: Sandbox, broker: UnsyncedBroker) -> None:
        self._directory = sandbox.directory
        self._broker = broker
        self._sandbox = sandbox

    async def measure(self, mode: ev.Mode, nodes: int, seconds: int) -> dict[str, float]:
        spec = ev.JobSubmitted(
            RUN,
            "train.py",
            mode=mode,
            max_nodes=nodes + 1,
            nproc_per_node=RANKS_PER_NODE,
            max_restarts=1000,
            checkpoint_dir=str(self._directory / "checkpoints"),
        )
        run = LongRun(spec, nodes)
        async with contextlib.AsyncExitStack() as connections:
            bus = await self._connect(connections)
            await store(bus.endpoint, run.events(seconds))
            starts = await self._join(bus, spec, run.nodes)
        async with contextlib.AsyncExitStack() as connections:
            bus = await self._connect(connections)
            # The ledger of a month is incomplete.
            if seconds == (HOUR if mode == "ring" else MONTH):
                starts[_HISTORY] = await self._load_history(bus)
            # The membership service is last, because it removes the absent nodes.
            for name in reversed(SERVICES):
                starts[f"the {name} service"] = min(
                    [await self._start_service(bus, name) for _ in range(2)]
                )
        return starts

    async def _connect(self, connections: contextlib.AsyncExitStack) -> Bus:
        bus = await Bus.connect(self._broker.endpoint, source="bench")
        connections.push_async_callback(bus.close)
        return bus

    async def _start_service(self, bus: Bus, name: str) -> float:
        before = self._cpu_seconds()
        pid = self._start(f"reknit.services.{name}", env={ENDPOINT: to_env(bus.endpoint)})
        await _wait_for_service(bus, name, ready=True)
        seconds = self._cpu_seconds(pid) - before
        self._sandbox.kill("start")
        return seconds

    async def _load_history(self, bus: Bus) -> float:
        pid = self._start("reknit.services.monitor", env={ENDPOINT: to_env(bus.endpoint)})
        await _wait_for_service(bus, "monitor", ready=True)
        before = self._cpu_seconds(pid)
        await _wait_for_service(bus, "monitor", loading_history=False)
        seconds = self._cpu_seconds(pid) - before
        self._sandbox.kill("start")
        return seconds

    async def _join(self, bus: Bus, spec: ev.JobSubmitted, nodes: list[str]) -> dict[str, float]:
        async def reply_with_run(_request: bytes) -> bytes:
            return RUN.encode()

        async def wait_for(kind: type[E]) -> E:
            async with asyncio.timeout(_TIMEOUT):
                while not isinstance(event := await events.get(), kind):
                    pass
            return event

        for endpoint in (*nodes, ACTIVE_RUN):
            await bus.serve(run_service(JOB), endpoint, reply_with_run)
        await bus.serve("membership", "ping", reply_with_run)
        events: asyncio.Queue[ev.Event] = asyncio.Queue()
        await bus.follow(
            lambda received: events.put_nowait(received.event), from_seq=FollowFrom.NEW
        )
        (self._directory / spec.script).write_text(_SCRIPT)
        (self._directory / "endpoint.json").write_text(to_env(bus.endpoint))
        flags = [
            "--job",
            JOB,
            "--node",
            "new",
            "--nats",
            "endpoint.json",
            "--nnodes",
            f"1:{spec.max_nodes}",
        ]
        flags += ["--nproc-per-node", "1", "--checkpoint-dir", spec.checkpoint_dir]
        flags += ["--ring"] if spec.mode == "ring" else []

        before_launcher = self._cpu_seconds()
        launcher = self._start(
            "reknit.cli", "run", *flags, spec.script, env={"REKNIT_SECRET": "5f0c7d1e9a3b48c6"}
        )
        agent = (await wait_for(ev.AgentJoined)).pid
        starts = {"a joining launcher": self._cpu_seconds(launcher) - before_launcher}
        before_agent = self._cpu_seconds()
        worker = (await wait_for(ev.WorkerStarted)).pid
        starts["a joining agent"] = self._cpu_seconds(agent) - before_agent
        if spec.mode == "ring":
            before_worker = self._cpu_seconds()
            await wait_for(ev.WorkerRegistered)
            forkserver = psutil.Process(worker).ppid()  # It has imported torch for the worker.
            starts["a joining worker"] = self._cpu_seconds(forkserver, worker) - before_worker
        self._sandbox.kill("start")
        return starts

    def _start(self, *arguments: str, env: dict[str, str]) -> int:
        command = [sys.executable, "-P", "-m", *arguments]
        variables = {**env, "TMPDIR": str(self._directory)}
        return self._sandbox.spawn(command, tag="start", variables=variables).pid

    def _cpu_seconds(self, *pids: int) -> float:
        """Return the total CPU time of the broker and of some processes."""
        times = [psutil.Process(pid).cpu_times() for pid in (self._broker.pid, *pids)]
        return float(sum(one.user + one.system for one in times))
