"""Stub agents and workers: real processes with real connections and heartbeats that do not train.

Run `python tests/support/membership/stand_ins.py
'<json>'` with the keys `endpoint`, `job`, `run`, `node` and `workers` (a list of names) to start an
agent. The agent starts its workers as child processes that die with it and reports their states and
exits, but does not restart them. Pass `worker` and `incarnation` instead of `workers` to start a
single worker.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from reknit.bus.bus import Bus, FollowFrom, Received
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    AgentJoined,
    NodeHeartbeat,
    RunConfiguration,
    WorkerCaughtUp,
    WorkerExited,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

TERMS = RunConfiguration(
    slots=8, micro_batch=4, samples=320, epochs=1, seed=0, parameters=("w float32 4x2",)
)
_PR_SET_PDEATHSIG = 1
HEARTBEAT_INTERVAL = 0.25


async def worker(options: dict[str, Any]) -> None:
    """Run a stub worker that registers, sends heartbeats, syncs instantly and rejoins after an
    eviction.
    """
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != options["parent"]:
        return  # The parent died before the parent-death signal was set.
    name, incarnation, generation = options["worker"], options["incarnation"], 0
    caught_up = False
    listener = socket.create_server(("127.0.0.1", 0))
    bus = await Bus.connect(Endpoint(**options["endpoint"]), source=name)

    def register() -> None:
        bus.post(
            options["job"],
            WorkerRegistered(
                worker=name,
                incarnation=incarnation,
                node=options["node"],
                run=options["run"],
                pid=os.getpid(),
                address=f"127.0.0.1:{listener.getsockname()[1]}",
                terms=TERMS,
                client_id=bus.client_id,
                state_step=generation,
            ),
        )

    def catch_up(ring: int) -> None:
        nonlocal caught_up
        caught_up = True
        bus.post(
            options["job"],
            WorkerCaughtUp(worker=name, incarnation=incarnation, generation=ring, step=1),
        )

    def on_event(received: Received) -> None:
        nonlocal incarnation, generation, latest
        world = received.event
        if not isinstance(world, WorldChanged) or world.run != options["run"]:
            return
        latest = world
        if (name, incarnation) in {(m.worker, m.incarnation) for m in world.members}:
            generation = world.generation

    latest: WorldChanged | None = None
    await bus.follow(on_event, job=options["job"], areas=["world"], from_seq=FollowFrom.NEW)
    register()
    while True:
        inside = latest is not None and latest.generation == generation
        if latest is not None and latest.status == "running" and latest.members:
            if generation and not inside:
                incarnation, generation, caught_up = incarnation + 1, 0, False
                register()
            elif inside and not caught_up:
                catch_up(generation)
        await bus.send_heartbeat(
            options["job"],
            WorkerHeartbeat(
                worker=name,
                incarnation=incarnation,
                generation=generation,
                step=1,
                committed=1,
                phase="compute",
            ),
        )
        await asyncio.sleep(HEARTBEAT_INTERVAL)


async def agent(options: dict[str, Any]) -> None:
    """Run a stub agent that starts its workers and reports their states and exits."""
    job, node, run = options["job"], options["node"], options["run"]
    bus = await Bus.connect(Endpoint(**options["endpoint"]), source=f"agent/{node}")
    bus.post(
        job,
        AgentJoined(
            node=node,
            run=run,
            host="127.0.0.1",
            pid=os.getpid(),
            nproc=len(options["workers"]),
            client_id=bus.client_id,
        ),
    )
    processes: dict[str, asyncio.subprocess.Process] = {}
    incarnation = options.get("incarnation", 1)

    async def watch(name: str) -> None:
        process = processes[name]
        code = await process.wait()
        bus.post(
            job,
            WorkerExited(
                worker=name, incarnation=incarnation, node=node, pid=process.pid, code=code
            ),
        )

    watching = []
    for name in options["workers"]:
        worker_config = {
            **options,
            "worker": name,
            "incarnation": incarnation,
            "parent": os.getpid(),
        }
        worker_config.pop("workers")
        processes[name] = await asyncio.create_subprocess_exec(
            sys.executable, __file__, json.dumps(worker_config)
        )
        bus.post(
            job,
            WorkerStarted(worker=name, incarnation=incarnation, node=node, pid=processes[name].pid),
        )
        watching.append(asyncio.create_task(watch(name)))
    while True:
        states = {name: state_of(p.pid) for name, p in processes.items() if p.returncode is None}
        await bus.send_heartbeat(job, NodeHeartbeat(node=node, workers=states))
        await asyncio.sleep(HEARTBEAT_INTERVAL)


def state_of(pid: int) -> str:
    """Return the kernel state letter of a process, or `X` if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "X"


class Agent:
    """Context manager that runs a stub agent with its workers and kills them on exit."""

    def __init__(
        self, endpoint: Endpoint, node: str, count: int = 1, *, incarnation: int = 1
    ) -> None:
        self.node = node
        self.names = [f"{node}-{i}" for i in range(count)]
        self._config = {
            "endpoint": {f: getattr(endpoint, f) for f in endpoint.__struct_fields__},
            "job": "j",
            "run": "r1",
            "node": node,
            "workers": self.names,
            "incarnation": incarnation,
        }
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self._process = subprocess.Popen([sys.executable, __file__, json.dumps(self._config)])
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Kill the agent; its workers die with it."""
        assert self._process is not None
        self._process.kill()
        self._process.wait(10)


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    asyncio.run(worker(given) if "worker" in given else agent(given))
