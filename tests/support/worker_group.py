"""Runs real worker processes against a real broker, with membership changes that the test publishes
itself.

Example:
    with WorkerGroup(endpoint, directory, "support.cases:train", case="digits") as group:
        # w1 blocks in its second micro-batch of step 3.
        group.start("w0", "w1", hold={"w1": (3, 1)})
        group.world("w0", "w1")
        group.held("w1")
        group.kill("w1")
        group.world("w0")
        results = group.finish("w0")  # The script's return value, by worker.

The script is given as `module:function` and called as `function(ring, gate, **options)` inside
`with reknit.join(…) as ring`. With the option `joins=False`, it is called as
`function(gate, **options)` and must join by itself. It must be importable, because workers are
forked from a forkserver that has preloaded torch, not from the test process.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import os
import signal
import time
import traceback
import uuid
from collections.abc import Callable
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import Any, Literal, Self

from harness.waiting import TIMEOUT
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.events import (
    Event,
    JobSubmitted,
    Member,
    WorkerCaughtUp,
    WorkerHeartbeat,
    WorkerRegistered,
    WorldChanged,
)

GPU_VARIABLES = ("SHARED_GPU", "NCCL_SOCKET_IFNAME", "NCCL_IB_DISABLE")
"""The variables that `tests/conftest.py` sets before a test whose workers share a GPU."""


class Gate:
    """Lets a test block a training script at chosen points.

    It uses files, so it works across processes.

    Args:
        directory: The directory of the worker group.
        worker: The name of the worker that runs the script.
        at: The step and the index among the worker's own micro-batches at which to block, or None.
    """

    def __init__(self, directory: Path, worker: str, at: tuple[int, int] | None = None) -> None:
        self.directory, self._worker, self._at = directory, worker, at

    def hold_if_requested(self, step: int, number: int) -> None:
        """Block until `WorkerGroup.go` is called, if the test has requested a hold at this
        micro-batch.
        """
        if (step, number) == self._at:
            self.hold("gate")

    def hold(self, name: str) -> None:
        """Signal that the worker has reached the named point, and block until `WorkerGroup.go` is
        called.
        """
        (self.directory / f"{name}.{self._worker}.held").touch()
        while not (self.directory / f"{name}.{self._worker}.go").exists():
            time.sleep(0.002)

    def wanted(self, name: str) -> bool:
        """Return whether the test has requested that this worker block at the named point."""
        return (self.directory / f"{name}.{self._worker}.wanted").exists()


class WorkerGroup:
    """The worker processes of one job."""

    def __init__(self, endpoint: Endpoint, directory: Path, script: str, **options: Any) -> None:
        self.job = f"group-{uuid.uuid4().hex[:8]}"
        self.run = "run-1"
        self.directory = directory / self.job
        self.directory.mkdir()
        self.script, self.options = script, options
        self.events: list[Received] = []
        self.heartbeats: dict[str, WorkerHeartbeat] = {}
        self.processes: dict[str, ForkServerProcess] = {}
        self.generation = 0
        self.worlds: list[WorldChanged] = []
        self._endpoint = endpoint
        self.transport = "tcp"
        self.shared_memory = True
        self.gradient_dtype: Literal["fp32", "bf16"] = "fp32"
        self.verifies = False
        self.numerics: Literal["strict", "relaxed"] = "strict"
        # Workers inherit the environment with which the forkserver has started.
        self.env = {name: os.environ[name] for name in GPU_VARIABLES if name in os.environ}
        self._incarnations: dict[str, int] = {}
        self._context = multiprocessing.get_context("forkserver")
        self.bus = BusThread(endpoint, "test")

    def __enter__(self) -> Self:
        self.bus.start()
        self.bus.follow(self.events.append, job=self.job)
        self.bus.call(
            lambda bus: bus.subscribe_heartbeats(
                lambda _job, heartbeat: self._on_heartbeat(heartbeat), job=self.job
            )
        )
        self.publish(
            JobSubmitted(
                run=self.run, script=self.script, stuck_after=self.options.get("stuck_after", 120.0)
            )
        )
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            if process.is_alive():
                process.kill()
            process.join(10.0)
        self.bus.close(0.0)

    def _on_heartbeat(self, heartbeat: object) -> None:
        if isinstance(heartbeat, WorkerHeartbeat):
            self.heartbeats[heartbeat.worker] = heartbeat

    def until(self, condition: Callable[[], object], within: float = TIMEOUT) -> None:
        """Poll until `condition()` is truthy.

        Fail as soon as all workers have exited and their events have arrived.
        """
        deadline = time.monotonic() + within
        while not condition():
            if (
                not any(process.is_alive() for process in self.processes.values())
                and self._has_all_events()
            ):
                assert condition(), (
                    f"all workers exited while the test was waiting\n{self.diagnostics()}"
                )
                return
            assert time.monotonic() < deadline, (
                f"timed out after {within:g} s\n{self.diagnostics()}"
            )
            time.sleep(0.003)

    def _has_all_events(self) -> bool:
        stored: list[Received] = []
        self.bus.call(lambda bus: bus.read(stored.append, job=self.job))
        return len(self.events) >= len(stored)

    # Workers

    def start(
        self, *names: str, hold: dict[str, tuple[int, int]] | None = None, **options: Any
    ) -> None:
        """Start workers and wait until they have registered."""
        for name in names:
            self._incarnations[name] = self._incarnations.get(name, 0) + 1
            context = WorkerContext(
                endpoint=self._endpoint,
                job=self.job,
                run=self.run,
                node=f"node-{name}",
                worker=name,
                incarnation=self._incarnations[name],
                secret="secret",
                checkpoint_dir=str(self.directory / "checkpoints")
                if self.options.get("checkpoints")
                else "",
                transport="nccl" if self.transport == "gloo" else self.transport,
                trust_network=True,
                shared_memory=self.shared_memory,
                gradient_dtype=self.gradient_dtype,
                verify_weights=self.verifies,
                numerics=self.numerics,
            )
            at = (hold or {}).get(name)
            process = self._context.Process(
                target=_run_worker,
                args=(
                    self.env | {WORKER: to_env(context), "TRANSPORT": self.transport},
                    str(self.directory),
                    self.script,
                    at,
                    self.options | options,
                ),
                name=name,
                daemon=True,
            )
            process.start()
            self.processes[name] = process
        self.until(lambda: all(self.registered(n) for n in names))

    def registered(self, name: str) -> WorkerRegistered | None:
        """Return the latest registration of the worker's current incarnation, or None."""
        found = [
            e
            for e in self.of(WorkerRegistered)
            if e.worker == name and e.incarnation >= self._incarnations.get(name, 1)
        ]
        return found[-1] if found else None

    def kill(self, name: str) -> None:
        """Kill a worker with SIGKILL, and wait for it to exit."""
        pid = self.processes[name].pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        self.processes[name].join(TIMEOUT)

    def held(self, *names: str, point: str = "gate") -> None:
        """Wait until these workers are blocked at the named point."""
        files = [self.directory / f"{point}.{name}.held" for name in names]
        self.until(lambda: self._alive(names) and all(f.exists() for f in files))

    def go(self, *names: str, point: str = "gate") -> None:
        """Release the workers that are blocked at the named point."""
        for name in names:
            (self.directory / f"{point}.{name}.go").touch()

    def want(self, *names: str, point: str) -> None:
        """Request that these workers block at the named point (see `Gate.wanted`)."""
        for name in names:
            (self.directory / f"{point}.{name}.wanted").touch()

    def finish(self, *names: str, within: float = TIMEOUT) -> dict[str, Any]:
        """Wait until the scripts of these workers have returned, and return their results by
        worker.
        """

        def done() -> bool:
            for name in names:
                self._alive([name])
            return all(self._result(name).exists() for name in names)

        self.until(done, within)
        return {name: json.loads(self._result(name).read_text()) for name in names}

    def failure(self, name: str) -> str:
        """Return the traceback of a failed worker, or an empty string if it has not failed."""
        file = self.directory / f"{name}.failed"
        return file.read_text() if file.exists() else ""

    def _result(self, name: str) -> Path:
        return self.directory / f"{name}.{self._incarnations[name]}.result"

    def _alive(self, names: Any) -> bool:
        for name in names:
            process = self.processes[name]
            if process.exitcode not in (None, 0):
                raise AssertionError(
                    f"{name} exited with code "
                    f"{process.exitcode}\n{self.failure(name)}\n{self.diagnostics()}"
                )
        return True

    # Membership

    def world(self, *names: str, planned: bool = False, **roles: str) -> None:
        """Publish a new generation that consists of these workers in ring order."""
        self.generation += 1
        members = []
        for name in names:
            registration = self.registered(name)
            assert registration is not None, name
            members.append(
                Member(
                    worker=name,
                    incarnation=registration.incarnation,
                    node=registration.node,
                    pid=registration.pid,
                    address=registration.address,
                    role=roles.get(name, "active"),  # type: ignore[arg-type]
                )
            )
        world = WorldChanged(
            generation=self.generation,
            run=self.run,
            status="running",
            members=tuple(members),
            planned=planned,
        )
        self.worlds.append(world)
        self.publish(world)

    def pause(self) -> None:
        """Publish a new generation that is paused and has no members."""
        self.generation += 1
        world = WorldChanged(
            generation=self.generation, run=self.run, status="paused", awaiting="workers"
        )
        self.worlds.append(world)
        self.publish(world)

    def join(self, name: str, *others: str, **more: Any) -> None:
        """Start a worker, admit it after `others`, and wait until it has the state.

        A member notices the new generation only after its micro-batch, so this releases those that
        are held at their gates. Hold one to keep the run from ending while the worker starts.
        """
        self.start(name, **more)
        self.world(*others, name, planned=True)
        self.go(*(other for other in others if (self.directory / f"gate.{other}.held").exists()))
        self.until(lambda: self.caught_up(name) or not self.processes[name].is_alive())
        assert self.caught_up(name), f"{name} exited before it had caught up\n{self.diagnostics()}"

    def caught_up(self, name: str) -> bool:
        """Return whether the worker's current incarnation has reported that it has caught up."""
        return any(
            e.worker == name and e.incarnation >= self._incarnations[name]
            for e in self.of(WorkerCaughtUp)
        )

    # Events

    def publish(self, event: Event) -> None:
        """Publish an event to the job's event log."""
        self.bus.publish(self.job, event)

    def of(self, kind: type[Event]) -> list[Any]:
        """Return all events of the given type that have been received so far."""
        return [r.event for r in list(self.events) if isinstance(r.event, kind)]

    def diagnostics(self) -> str:
        """Return the worker states, recent events and tracebacks, for use in failure messages."""
        states = [
            f"{n}: exit {p.exitcode}, {self.heartbeats.get(n)}" for n, p in self.processes.items()
        ]
        kinds = [f"{r.seq} {r.source} {type(r.event).__name__}" for r in list(self.events)[-40:]]
        failed = [self.failure(n) for n in self.processes]
        return "\n".join([*states, *kinds, *failed])


def _run_worker(
    env: dict[str, str],
    directory: str,
    script: str,
    at: tuple[int, int] | None,
    options: dict[str, Any],
) -> None:
    """Run the script in a worker process, and write its result or traceback to a file."""
    import torch

    import reknit
    from reknit.worker.process import current_session
    from support.ring.gloo_group import use_gloo

    torch.set_num_threads(1)
    # Match real workers, whose scripts can fork DataLoader processes.
    multiprocessing.set_start_method(None, force=True)
    multiprocessing.current_process()._config["daemon"] = False  # type: ignore[attr-defined]
    os.environ.update(env)
    fields = json.loads(env[WORKER])
    name, incarnation = fields["worker"], fields["incarnation"]
    if env.get("TRANSPORT") == "gloo":
        use_gloo()
    path = Path(directory)
    module, _, function = script.partition(":")
    run = getattr(importlib.import_module(module), function)
    try:
        if options.pop("joins", True):
            with reknit.join(reknit.State()) as ring:
                result = run(ring, Gate(path, name, at), **options)
        else:
            result = run(Gate(path, name, at), **options)
        temporary = path / f"{name}.{incarnation}.new"
        temporary.write_text(json.dumps(result))
        temporary.rename(path / f"{name}.{incarnation}.result")
    except BaseException:
        (path / f"{name}.failed").write_text(traceback.format_exc())
        if (session := current_session.current()) is not None and session.bus is not None:
            # Flush as a real worker does, because `worker.failed` may still be in the outbox.
            session.bus.close(5.0)
        raise


def alone(script: str, directory: Path, **options: Any) -> Any:
    """Run a script in this process as a single worker without a broker, and return its result."""
    import torch

    import reknit

    module, _, function = script.partition(":")
    run = getattr(importlib.import_module(module), function)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with reknit.join(reknit.State()) as ring:
            result = run(ring, Gate(directory, ring.id), **options)
    finally:
        torch.set_num_threads(threads)
    return json.loads(json.dumps(result))
