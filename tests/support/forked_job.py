"""Runs the ranks of restart mode as forks of the test's process, without a launcher or a broker.

The ranks have real sessions, gloo groups, snapshot files, replicas and checkpoints. The test takes
the place of the agents and the services: it decides when an attempt starts, and on which nodes.
An attempt takes a fraction of a second, because a fork imports nothing.

Example:

    job.run(train({8: Rank.crash}), "ab")
    job.lose("b")
    assert steps_of(job.run(train(), "ac")) == [7, 8, 9, 10]

A script should not run a backward pass. A CUDA build of torch can forbid that after a fork, and the
test is then skipped.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pickle
import resource
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import pytest
import torch
import torch.distributed as dist
from msgspec.structs import asdict, replace

from harness.waiting import TIMEOUT, WaitFailed
from reknit._utils.processes import die_with_parent
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.manifest import Manifest, generation_of
from reknit.checkpoint.storage import call_within
from reknit.config.child_process_env import (
    WORKER,
    AgentContext,
    Endpoint,
    RunContext,
    WorkerContext,
    to_env,
)
from reknit.events import CheckpointCommitted, History, HistoryRequest, NumericalFaultReported
from reknit.job.run import history
from reknit.worker import api
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.process import agent_channel as channel
from reknit.worker.process import script_runner, step_counter
from reknit.worker.process.metrics import Recorder, recorder
from reknit.worker.restart.loops import nested_loops, trainer_loops  # noqa: F401 - For the forks.
from reknit.worker.restart.session import Session
from reknit.worker.state.checkpoints.finder import list_resumable
from reknit.worker.state.save_requests import GroupSave, SaverGroup
from reknit.worker.state.saver import save_with_group

M = TypeVar("M")
JOB = "job"


class Node:
    """The snapshot files that an agent holds and serves."""

    def __init__(self, context: RunContext) -> None:
        self.context = context
        self.store = SnapshotStore(context)
        self.store.reply = bytes
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.address = self.store.listen()
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)  # Later tests would inherit the change.

    def environment(self, rank: int, nodes: Sequence[str]) -> dict[str, str]:
        """Return the variables of one of this node's ranks, given the node of each rank."""
        context = WorkerContext(**asdict(self.context), worker=f"rank{rank}", incarnation=1)
        return {
            WORKER: to_env(context),
            "WORLD_SIZE": str(len(nodes)),
            "LOCAL_WORLD_SIZE": str(nodes.count(context.node)),
            "LOCAL_RANK": str(nodes[:rank].count(context.node)),
        }

    def attachment(self, generation: int, **settings: Any) -> channel.Attached:
        """Return the reply to `Attach`. By default, no periodic checkpoint becomes due."""
        attached = channel.Attached(generation, self.store.paths(), self.address, 0, 86_400.0)
        return replace(attached, **settings)

    def handle(self, message: channel.Message, descriptors: list[int]) -> None:
        """Apply a message if it concerns the snapshot files."""
        match message:
            case channel.HoldFile(name):
                self.store.hold(name, descriptors[0])
            case channel.ReleaseFile(name):
                self.store.hold(name, None)
            case channel.FinalSaveEnded(saved):
                self.store.mark_saved(saved)

    @property
    def parts(self) -> list[tuple[int, int]]:
        """The step and the rank of each complete file."""
        return sorted((part.step, part.rank) for part in self.store.parts().values())

    @property
    def has_unsaved_snapshot(self) -> bool:
        """Whether the agent would start a saver before it exits."""
        return self.store.is_unsaved(after_failure=False)

    def close(self) -> None:
        self.store.close()
        for name in self.store.paths():
            self.store.hold(name, None)


def node_context(name: str, checkpoint_dir: Path, run: str = "run1", **fields: Any) -> RunContext:
    return RunContext(
        endpoint=Endpoint(url=""),
        job=JOB,
        run=run,
        node=name,
        secret="secret",
        mode="restart",
        checkpoint_dir=str(checkpoint_dir),
        grace=TIMEOUT,
        **fields,
    )


def remove_time_limits(patch: pytest.MonkeyPatch) -> None:
    """Keep a rank from mistaking a busy machine for stalled storage, and from wasting time."""
    patch.setattr("reknit.worker.state.checkpoints.rank_checkpoints.STALL_TIMEOUT", TIMEOUT)
    patch.setattr(call_within, "__defaults__", (TIMEOUT,))
    patch.setattr(list_resumable, "__defaults__", (TIMEOUT,))
    patch.setattr("reknit.worker.state.checkpoints.committer.RETRY_PAUSE", 0.01)
    patch.setattr("reknit.job.run.lifecycle._HASH_ITERATIONS", 1)
    # The script is not a file, and searching all modules for its sources takes a long time.
    patch.setattr("reknit.worker.process.script_snapshot.read_loaded_sources", dict)


class Rank:
    """What a script can do in its process, besides using reknit's API.

    Attributes:
        state: The script's current `State`, for the functions that inject faults.
    """

    state: Any

    def __init__(self, number: int, size: int, agent_end: socket.socket, notes: Path) -> None:
        self.number = number
        self.size = size
        self.patch = pytest.MonkeyPatch()  # It ends with the process.
        self._agent_end = agent_end
        self._notes = notes

    @property
    def session(self) -> Session:
        assert api._loops is not None
        return api._loops.session

    def note(self, value: object) -> None:
        """Pass a value to the test, even if this process is killed next."""
        with self._notes.open("ab") as file:
            pickle.dump(value, file)

    def receive(self, message: channel.Message) -> None:
        """Let a message of the agent arrive at exactly this point of the script."""
        channel.send(self._agent_end, message)

    def barrier(self) -> None:
        """Wait for the other ranks. One that then exits first may break the collective."""
        if dist.is_initialized():
            with contextlib.suppress(RuntimeError):
                dist.barrier()

    def kill(self) -> None:
        """Kill all ranks once they have arrived here, whatever they are still saving."""
        self.barrier()
        signal.raise_signal(signal.SIGKILL)

    def crash(self) -> None:
        """Kill all ranks once their replicas and checkpoints are complete."""
        self.session.finish_saving()
        self.kill()


@dataclasses.dataclass
class Attempt:
    """What the processes of one attempt have done. The lists are in rank order."""

    exit_codes: list[int]
    notes: list[list[Any]]
    messages: list[list[channel.Message]]
    counters: list[step_counter.CounterReading]
    output: str

    def sent(self, kind: type[M], rank: int = 0) -> list[M]:
        """Return a rank's messages of one type."""
        return [message for message in self.messages[rank] if isinstance(message, kind)]


@dataclasses.dataclass(eq=False)
class _Process:
    pid: int
    agent_end: socket.socket
    node: Node
    attached: channel.Attached
    messages: list[channel.Message] = dataclasses.field(default_factory=list)
    counter: int | None = None


class ForkedJob:
    """A job whose nodes are named by letters. A node exists from its first use until it is lost.

    Attributes:
        context: Further fields of `RunContext` for new nodes.
        settings: Further fields of `Attached` for all attempts.
    """

    def __init__(self, directory: Path) -> None:
        self.checkpoint_dir = directory / "checkpoints"
        self.checkpoint_dir.mkdir()
        self.context: dict[str, Any] = {"min_nodes": 2, "max_nodes": 2}
        self.settings: dict[str, Any] = {}
        self.nodes: dict[str, Node] = {}
        self._directory = directory
        self._generation = 0
        self._runs = 0
        self._start_run()

    def _start_run(self) -> None:
        self._runs += 1
        self.run_id = f"run{self._runs}"
        self._history = History()
        self._latest_checkpoint: tuple[int, int] | None = None
        self._reached_step = 0
        self._verifies_first = False
        self._resume_tests: dict[int, channel.ResumeTestProgress] = {}

    def lose(self, names: str) -> None:
        """End some nodes, with the snapshots that they hold."""
        for name in names:
            self.nodes.pop(name).close()

    def close(self) -> None:
        self.lose("".join(self.nodes))

    def requeue(self) -> None:
        """End all nodes, and start a run that knows only the checkpoint directory."""
        self.close()
        self.context |= {"resume": True, "resume_run": self.run_id, "first_run": "run1"}
        self._start_run()

    def request(self, request: HistoryRequest) -> None:
        """Request a rollback or a skip, which the next attempt applies."""
        self._history = replace(self._history, pending=(*self._history.pending, request))

    @property
    def checkpoints(self) -> list[Manifest]:
        """The committed checkpoints, oldest first."""
        listed = reversed(list_manifests(self.checkpoint_dir, JOB))
        return [item.manifest for item in listed if item.manifest]

    @property
    def checkpoint_steps(self) -> list[int]:
        return [manifest.step for manifest in self.checkpoints]

    def path_of(self, manifest: Manifest) -> Path:
        return self.checkpoint_dir / JOB / manifest.directory

    def run(self, script: Callable[[Rank], object], nodes: str = "a", **settings: Any) -> Attempt:
        """Run an attempt with one rank for each letter. All other nodes are spares."""
        spares = tuple((name, one.address) for name, one in self.nodes.items() if name not in nodes)

        def main(rank: Rank, rank_end: socket.socket, _: channel.Attached) -> None:
            channel.set_agent(rank_end)
            if rank.size > 1:
                store = dist.FileStore(str(self._directory / f"store-{self._generation}"))
                dist.init_process_group("gloo", store=store, rank=rank.number, world_size=rank.size)
            script(rank)
            rank.barrier()

        return self._run_processes(main, nodes, {"snapshot_spares": spares} | settings)

    def save(
        self,
        nodes: str = "a",
        *,
        after_failure: bool = False,
        prepare: Callable[[Rank], object] = bool,
    ) -> Attempt:
        """Run a saver on each node. It calls `prepare` first."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            store = f"127.0.0.1:{listener.getsockname()[1]}"
            group = SaverGroup(tuple(nodes), store, after_failure)

            def main(rank: Rank, rank_end: socket.socket, attached: channel.Attached) -> None:
                prepare(rank)
                node = self.nodes[nodes[rank.number]]
                context = AgentContext(**asdict(node.context), nproc=1, script="")
                serves = listener if rank.number == 0 else None
                save_with_group(GroupSave(context, group, attached, serves), rank_end)

            return self._run_processes(main, nodes, {})

    def _run_processes(
        self, main: Callable[..., None], nodes: str, settings: dict[str, Any]
    ) -> Attempt:
        self._generation += 1
        files = self._directory / f"attempt-{self._generation}"
        files.mkdir()
        for name in set(nodes) - self.nodes.keys():
            context = node_context(name, self.checkpoint_dir, self.run_id, **self.context)
            self.nodes[name] = Node(context)

        processes: list[_Process] = []
        try:
            for number, name in enumerate(nodes):
                node = self.nodes[name]
                attached = node.attachment(
                    self._generation,
                    history=self._history,
                    latest_checkpoint=self._latest_checkpoint,
                    reached_step=self._reached_step,
                    verifies_first=self._verifies_first,
                    resume_tests=self._resume_tests.get(number, channel.ResumeTestProgress()),
                    **self.settings | settings,
                )
                agent_end, rank_end = channel.pair()
                with rank_end:
                    if (pid := os.fork()) == 0:
                        rank = Rank(number, len(nodes), agent_end, files / f"notes-{number}")
                        variables = node.environment(number, nodes)
                        _run_child(partial(main, rank, rank_end, attached), variables, files)
                processes.append(_Process(pid, agent_end, node, attached))
            self._serve(processes, files)
        finally:
            exit_codes = [_reap(process) for process in processes]

        counters = [step_counter.read(process.counter) for process in processes]
        for process in processes:
            if process.counter is not None:
                os.close(process.counter)
        self._reached_step = max(self._reached_step, *(counter.step for counter in counters))
        output = (files / "output").read_text()
        print(f"--- attempt {self._generation} on {nodes}: {exit_codes}\n{output}")
        if "Autograd-and-Fork" in output:
            pytest.skip("torch forbids a backward pass in a fork of this process")
        notes = [_read_notes(files / f"notes-{number}") for number in range(len(nodes))]
        return Attempt(exit_codes, notes, [one.messages for one in processes], counters, output)

    def _serve(self, processes: list[_Process], files: Path) -> None:
        """Handle the messages of the processes until all of them have exited."""
        running = {process.agent_end.fileno(): process for process in processes}
        poller = select.poll()
        for descriptor in running:
            poller.register(descriptor, select.POLLIN)
        while running:
            if not (events := poller.poll(1000 * TIMEOUT)):
                raise WaitFailed(f"the ranks hang:\n{(files / 'output').read_text()}")
            for descriptor, _ in events:
                process = running[descriptor]
                try:
                    message, descriptors = channel.receive(process.agent_end)
                except EOFError:
                    poller.unregister(descriptor)
                    del running[descriptor]
                else:
                    self._handle(process, processes.index(process), message, descriptors)
                    if isinstance(message, channel.RestoreAborted):
                        for other in processes:
                            os.kill(other.pid, signal.SIGKILL)

    def _handle(
        self, process: _Process, rank: int, message: channel.Message, descriptors: list[int]
    ) -> None:
        process.messages.append(message)
        process.node.handle(message, descriptors)
        match message:
            case channel.Attach():
                (process.counter,) = descriptors
                channel.send(process.agent_end, process.attached)
            case channel.CheckpointEnded(CheckpointCommitted() as event):
                self._latest_checkpoint = generation_of(event.checkpoint), event.step
            case channel.HistoryDecided(event):
                self._history = history.with_event(self._history, self.run_id, event)
            case channel.ReadyToStop():
                channel.send(process.agent_end, channel.Terminating())
                os.kill(process.pid, signal.SIGTERM)
                with contextlib.suppress(OSError):
                    channel.send(process.agent_end, channel.SignalSent())
            case channel.RestoreAborted():
                self._verifies_first = True
            case channel.ResizeAllowed():
                channel.send(process.agent_end, stop_request())
            case channel.ResumeTestProgress():
                self._resume_tests[rank] = message
        if _awaits_kill(message):
            os.kill(process.pid, signal.SIGKILL)


def stop_request(*, leaving: bool = False, seconds: float = TIMEOUT) -> channel.StopRequested:
    return channel.StopRequested(leaving, time.monotonic() + seconds, None)


def _awaits_kill(message: channel.Message) -> bool:
    match message:
        case channel.FaultFound(outcome, fault):
            return NumericalFaultReported("", 0, outcome, fault).ends_attempt
        case channel.SizesRestricted():
            return message.ends_attempt
        case channel.ResumeTestProgress():
            return message.running is not None
    return False


def _run_child(main: Callable[[], None], variables: dict[str, str], files: Path) -> NoReturn:
    """Replace what the process has inherited from pytest, and run it as a rank."""
    code = 1
    try:
        die_with_parent(os.getppid())
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sys.stdout = sys.stderr = (files / "output").open("a", buffering=1)
        os.environ.update(variables, GLOO_SOCKET_IFNAME="lo")
        torch.set_num_threads(1)  # OpenMP's threads do not survive a fork.
        patch = pytest.MonkeyPatch()
        remove_time_limits(patch)
        reset_process_state(patch)
        try:
            main()
            code = 0
        except Exception as error:  # noqa: BLE001 - The script has failed.
            for on_error in script_runner.error_handlers:
                on_error(error)
            traceback.print_exc()
        for handler in reversed(script_runner.exit_handlers):
            handler(code)
    except BaseException:  # noqa: BLE001 - The process must not return to pytest.
        code = 1
        traceback.print_exc()
    finally:
        os._exit(code)


def reset_process_state(patch: pytest.MonkeyPatch) -> None:
    """Give the variables that a rank has once for each process their initial values."""
    patch.setattr(api, "_loops", None)
    patch.setattr(script_runner, "error_handlers", [])
    patch.setattr(script_runner, "exit_handlers", [])
    patch.setattr(channel, "_to_agent", {})
    patch.setattr(channel, "_reported_sizes", {})
    patch.setattr("reknit.worker.process.script_misuse._warned", set())
    patch.setattr("reknit.worker.restart.accumulation._declared", None)
    for name, value in vars(Recorder()).items():
        patch.setattr(recorder, name, value)


def _reap(process: _Process) -> int:
    os.kill(process.pid, signal.SIGKILL)  # This does not change the code of an exiting process.
    process.agent_end.close()
    return os.waitstatus_to_exitcode(os.waitpid(process.pid, 0)[1])


def _read_notes(path: Path) -> list[Any]:
    notes = []
    with contextlib.suppress(FileNotFoundError, EOFError), path.open("rb") as file:
        while True:
            notes.append(pickle.load(file))
    return notes
