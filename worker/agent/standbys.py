"""Keeps a standby process for each worker of a node, and the records from which they know what to import."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.config.child_process_env import AgentContext
from reknit.events import Event, ImportsRecorded, JobRestartRequested, StandbyStatus
from reknit.worker.process.preloading import channel, record
from reknit.worker.process.preloading.record import Import, ImportRecord
from reknit.worker.process.preloading.standby import StandbyPlan

from . import procfs
from .decision.standbys import has_room, is_short
from .worker_process import ForkedProcess

_RETRY_SECONDS = 5.0
"""Seconds until a standby that has died is replaced, because whatever killed it may still be at
work.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Role:
    """What a process may already know about its place in the job when it imports packages."""

    # The variables of a rank.
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    device: int = 0  # The device of a ring worker.
    cpus: tuple[int, ...] = ()  # The CPUs of `--numa-binding`.


@dataclasses.dataclass(slots=True)
class _Standby:
    role: Role
    process: ForkedProcess
    is_ready: bool = False


@dataclasses.dataclass(slots=True)
class _Recording:
    role: Role
    record: ImportRecord
    has_started_up: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Host:
    """What :class:`Standbys` needs from the agent."""

    fork: Callable[[str, Role, StandbyPlan], Awaitable[ForkedProcess]]
    # Starts a forkserver with these modules, unless one exists.
    share: Callable[[tuple[str, ...]], None]
    is_shared: Callable[[tuple[str, ...]], bool]  # Whether that forkserver is ready.
    publish: Callable[[Event], None]
    report: Callable[[str], None]


class Standbys:
    """The standby processes of one node.

    Each worker's standby is prepared for the role that the worker has now, or for one that
    :meth:`expect` has named.
    """

    def __init__(self, context: AgentContext, host: Host) -> None:
        self._context = context
        self._host = host
        self._recordings: dict[str, _Recording] = {}
        self._published: ImportRecord | None = None
        self._common: ImportRecord | None = None
        self._common_sources: list[ImportRecord | None] = [None]
        self._roles: dict[str, Role] = {}
        self._expected: Mapping[str, Role] | None = None
        self._standbys: dict[str, _Standby] = {}
        self._failed: set[str] = set()
        self._exiting: list[int] = []
        self._retry_at = 0.0
        self._publishes = self._has_published = self._has_announced = False
        self._started_at = time.monotonic()
        runs_python = not context.ranks.no_python and not os.environ.get("PYTHON_EXEC")
        self.status: StandbyStatus = "preparing" if context.preload and runs_python else "off"

    @property
    def shared_modules(self) -> tuple[str, ...]:
        """The modules that a new process may inherit from its forkserver."""
        # Ring mode's base forkserver has them.
        if self._context.mode == "ring" or not self._context.preload:
            return ()
        # Libraries size their thread pools when they are loaded.
        if self._context.ranks.numa_binding != "off":
            return ()
        return record.shared_modules(self._common_record() or ImportRecord())

    @property
    def depends_on_rank(self) -> bool:
        """Whether a change of the ranks would make a restart slower, unless :meth:`expect` precedes it."""
        common = self._common_record()
        return (
            self.status != "off"
            and common is not None
            and record.may_read_rank(self._select(common))
        )

    def on_event(self, event: Event) -> None:
        """Learn the script's imports from another node, and forget them when an operator restarts the ranks."""
        if isinstance(event, JobRestartRequested) and event.run == self._context.run:
            self._reset()
        if (
            isinstance(event, ImportsRecorded)
            and event.run == self._context.run
            and self._context.preload
        ):
            with suppress(WireError):  # The other node has another version of reknit.
                theirs: ImportRecord = msgpack_codec.decode(event.imports, ImportRecord)
                self._published = record.common(self._published or theirs, theirs)
                if not self._recordings:  # Otherwise the local records may still be growing.
                    self._host.share(self.shared_modules)

    def start_recording(
        self, worker: str, role: Role, connection: socket.socket, *, publish: bool = False
    ) -> None:
        """Receive the imports of a worker whose script starts now.

        The caller still owns ``connection``.

        Args:
            worker: The worker ID.
            role: The role with which the script starts.
            connection: The worker's import channel.
            publish: Whether this node tells the others what the script imports.
        """
        recording = self._recordings[worker] = _Recording(role, self._record_for(worker, role))
        self._roles[worker] = role
        self._expected = None
        self._publishes |= publish
        if self.status == "ready":
            self.status = "preparing"
        # Messages may still be waiting when the process has been reaped.
        connection = connection.dup()
        asyncio.get_running_loop().add_reader(
            connection, self._receive_imports, recording, connection
        )

    def keep_only(self, workers: Callable[[str], bool]) -> None:
        """Forget the roles of the workers that no longer have one. :meth:`maintain` stops their standbys."""
        self._roles = {worker: role for worker, role in self._roles.items() if workers(worker)}

    def expect(self, roles: Mapping[str, Role] | None) -> None:
        """Prepare the standbys for the roles of a planned resize, or with ``None`` again for the current roles."""
        if roles != self._expected and self.status != "off":
            self._expected = roles
            self.status = "preparing"

    def take(self, worker: str, device: int | None) -> ForkedProcess | None:
        """Hand over a worker's standby, even if it is still importing.

        A ring worker must keep its ``device``.
        """
        # The next standby must not slow down this start.
        self._roles.pop(worker, None)
        if self._expected is not None:
            self._expected = {
                other: role for other, role in self._expected.items() if other != worker
            }
        if (standby := self._standbys.get(worker)) is None:
            return None
        if procfs.is_ending(standby.process.handle.pid) or device not in (
            None,
            standby.role.device,
        ):
            self._discard(worker)
            return None
        asyncio.get_running_loop().remove_reader(standby.process.imports)
        return self._standbys.pop(worker).process

    async def maintain(self, measure_free_bytes: Callable[[], int], total_bytes: int) -> None:
        """Start and stop standbys as needed, and update :attr:`status`."""
        if self.status == "off":
            return
        roles = self._roles if self._expected is None else self._expected
        outdated = [
            worker
            for worker, standby in self._standbys.items()
            if standby.role != roles.get(worker)
        ]
        for worker in outdated:
            self._discard(worker)
        is_starting = self._expected is None and not all(
            self._recordings[one].has_started_up for one in roles
        )
        # They still hold memory.
        self._exiting = [pid for pid in self._exiting if procfs.resident_bytes(pid)]
        if is_starting or self._exiting or self._common_record() is None:
            self.status = "preparing"
            return
        self._publish()
        self._host.share(self.shared_modules)
        wanted = {
            worker: self._select(self._record_for(worker, role)) for worker, role in roles.items()
        }
        missing = {
            worker: imports
            for worker, imports in wanted.items()
            if imports and worker not in self._standbys
        }
        free_bytes = measure_free_bytes()
        needed = sum(one.resident_bytes for imports in missing.values() for one in imports)
        if (self._standbys and is_short(free_bytes, total_bytes)) or (
            missing and not has_room(free_bytes, total_bytes, needed)
        ):
            self._turn_off(free_bytes)
            return
        is_shared = self._host.is_shared(self.shared_modules)
        if is_shared and time.monotonic() >= self._retry_at:
            for worker, imports in missing.items():
                await self._start(worker, roles[worker], imports)
        is_ready = (
            is_shared
            and not missing
            and all(standby.is_ready for standby in self._standbys.values())
        )
        self.status = "ready" if is_ready else "preparing"
        if is_ready and not self._has_announced and (self._standbys or self.shared_modules):
            self._has_announced = True
            self._host.report(
                f"ready for fast restarts, {time.monotonic() - self._started_at:.0f} s after the "
                "start"
            )

    def close(self) -> None:
        """Stop all standbys, and start no more."""
        self.status = "off"
        for worker in list(self._standbys):
            self._discard(worker)

    def _reset(self) -> None:
        """Start the next ranks like the first ones, because the script or its packages may have changed."""
        for worker in list(self._standbys):
            self._discard(worker)
        self._recordings = {}
        self._roles = {}
        self._expected = None
        self._published = None
        self._common = None
        self._common_sources = [None]
        self._failed = set()
        self._has_published = False

    def _common_record(self) -> ImportRecord | None:
        """Return what all ranks import.

        The agent asks several times per second, so the result is cached.
        """
        sources = [self._published, *(recording.record for recording in self._recordings.values())]
        if sources != self._common_sources:
            records = [
                record.for_any_rank(recording.record) for recording in self._recordings.values()
            ]
            records += [] if self._published is None else [self._published]
            self._common_sources, self._common = sources, functools.reduce(record.common, records)
        return self._common

    def _record_for(self, worker: str, role: Role) -> ImportRecord:
        if (own := self._recordings.get(worker)) is not None:
            return own.record if own.role == role else record.for_any_rank(own.record)
        started = [one.record for one in self._recordings.values() if one.has_started_up]
        return self._published or record.for_any_rank(started[0] if started else ImportRecord())

    def _select(self, recorded: ImportRecord) -> tuple[Import, ...]:
        packages = self._context.preload_packages.replace(",", " ").split()
        return record.standby_imports(
            recorded, shared=self.shared_modules, packages=packages, failed=self._failed
        )

    def _publish(self) -> None:
        # All nodes keep only what the published records have in common, so an incomplete one would
        # last for the run.
        if not self._roles or not all(
            self._recordings[worker].has_started_up for worker in self._roles
        ):
            return
        if (
            self._publishes
            and not self._has_published
            and (common := self._common_record()) is not None
        ):
            self._has_published = True
            self._host.publish(
                ImportsRecorded(run=self._context.run, imports=msgpack_codec.encode(common))
            )

    async def _start(self, worker: str, role: Role, imports: tuple[Import, ...]) -> None:
        try:
            process = await self._host.fork(
                worker, role, StandbyPlan(imports, role.environment, role.cpus)
            )
        except (OSError, EOFError):  # The next fork of a worker reports the cause.
            self._retry_at = time.monotonic() + _RETRY_SECONDS
            return
        self._standbys[worker] = _Standby(role, process)
        asyncio.get_running_loop().add_reader(process.imports, self._receive_status, worker)

    def _discard(self, worker: str) -> None:
        process = self._standbys.pop(worker).process
        asyncio.get_running_loop().remove_reader(process.imports)
        for kill in (os.killpg, os.kill):  # An import may have started child processes.
            with suppress(ProcessLookupError):
                kill(process.handle.pid, signal.SIGKILL)
        self._exiting.append(process.handle.pid)
        process.close()

    def _turn_off(self, free_bytes: int) -> None:
        self.close()
        self._host.report(
            f"standby processes are turned off, because only {free_bytes >> 20} MiB of memory are "
            "free; restarts will import the script's packages again"
        )

    def _receive_status(self, worker: str) -> None:
        standby = self._standbys[worker]
        match channel.receive(standby.process.imports):
            case channel.Ready():
                standby.is_ready = True
            case channel.Failed(module=module, error=error):
                self._note_failure(module, error)
                self._discard(worker)
            case _:
                self._retry_at = time.monotonic() + _RETRY_SECONDS
                self._discard(worker)

    def _note_failure(self, module: str, error: str) -> None:
        if module not in self._failed:
            self._failed.add(module)
            self._host.report(
                f"restarts will be slower, because a standby process cannot import {module}: "
                f"{error}"
            )

    def _receive_imports(self, recording: _Recording, connection: socket.socket) -> None:
        match channel.receive(connection):
            case channel.Inherited(modules=modules):
                recording.record = record.extend(recording.record, shared=modules)
            case channel.Imported(recorded=one):
                recording.record = record.extend(recording.record, [one])
            case channel.ImportingTorch():
                self._host.share(record.TORCH)
            # The standby was activated while it was importing.
            case channel.Failed(module=module, error=error):
                self._note_failure(module, error)
            case channel.StartedUp():
                recording.has_started_up = True
            case None:
                asyncio.get_running_loop().remove_reader(connection)
                connection.close()
