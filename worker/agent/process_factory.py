"""Forks the processes of a node without blocking the agent's event loop."""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from multiprocessing.context import ForkServerProcess

from reknit._utils.background_tasks import readable
from reknit.config.child_process_env import AgentContext
from reknit.worker.process import agent_channel
from reknit.worker.process.preloading.record import TORCH
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart.store import serve as serve_store

from .forkserver import Forkserver
from .worker_process import ForkedProcess, LivenessLocks

_SLOW_LOADING_SECONDS = 30.0  # A fork that takes longer is reported on the console.
_STORE_EXIT_TIMEOUT = 5.0


class ProcessFactory:
    """Forks workers, standbys, savers and the TCPStore process, one at a time.

    Args:
        context: The agent's configuration.
        forkserver: Performs the forks, which block until it has completed its imports.
        liveness_locks: Creates the liveness lock of each worker.
        report: Prints a message on the console.

    Attributes:
        lock: Must be held during a fork, because the forkserver's client is not thread-safe.
            The caller holds it for the methods that end in `_locked`. The other ones acquire it.
    """

    def __init__(
        self,
        context: AgentContext,
        forkserver: Forkserver,
        liveness_locks: LivenessLocks,
        report: Callable[[str], None],
    ) -> None:
        self.lock = asyncio.Lock()
        self._context = context
        self._forkserver = forkserver
        self._liveness_locks = liveness_locks
        self._report = report
        self._store: ForkServerProcess | None = None
        self._store_start: asyncio.Task[None] | None = None

    async def share(self, modules: tuple[str, ...]) -> None:
        """Start the forkserver that imports ``modules``, unless it exists."""
        async with self.lock:
            with suppress(OSError, EOFError):  # The next fork of a worker reports the cause.
                self._forkserver.check_not_lost()
                await asyncio.to_thread(self._forkserver.ensure_shared_running, modules)

    async def fork_worker_locked(self, spec: WorkerSpec, shared: tuple[str, ...]) -> ForkedProcess:
        """Fork a worker or a standby that inherits the modules ``shared``.

        Raises:
            EOFError: If the forkserver has exited.
            OSError: If no process can be created.
        """
        assert self.lock.locked()
        # `multiprocessing` would replace a dead forkserver with one that has no orphan guard.
        self._forkserver.check_not_lost()
        # `after_fork` always closes this process's copies of the child's descriptors. `on_error`
        # closes the agent's own descriptors, unless the fork succeeds.
        with ExitStack() as after_fork, ExitStack() as on_error:
            loop = asyncio.get_running_loop()
            notice = loop.call_later(_SLOW_LOADING_SECONDS, self._report, "still loading torch …")
            after_fork.callback(notice.cancel)

            def connect() -> tuple[socket.socket, socket.socket]:
                agent_end, child_end = agent_channel.pair()
                return on_error.enter_context(agent_end), after_fork.enter_context(child_end)

            # One socket pair reports the script's imports. A rank also has a control channel.
            imports, child_imports = connect()
            recorder_channel = child_imports if self._context.preload else None
            channel = None
            child_channel = None
            if self._context.mode != "ring":
                channel, child_channel = connect()

            liveness_lock = self._liveness_locks.create()
            if liveness_lock is not None:
                on_error.callback(liveness_lock.close)
                after_fork.callback(liveness_lock.close_descriptor)

            handle = await asyncio.to_thread(
                self._forkserver.fork,
                replace(spec, liveness_lock=liveness_lock),
                child_channel,
                imports=recorder_channel,
                shared=shared,
                no_python=self._context.ranks.no_python,
            )
            on_error.pop_all()
        return ForkedProcess(handle, liveness_lock, channel, imports, shared)

    async def fork_saver(self, main: Callable[[], None]) -> ForkServerProcess:
        """Run a function in a new process that has imported torch."""

        async def fork() -> ForkServerProcess:
            async with self.lock:
                await self.recover_forkserver_locked()
                self._forkserver.check_not_lost()
                return await asyncio.to_thread(self._forkserver.fork_with_torch, main)

        # A cancellation must not release the lock while the thread is forking.
        forking = asyncio.create_task(fork())
        try:
            return await asyncio.shield(forking)
        except asyncio.CancelledError:
            forking.add_done_callback(_kill_abandoned_process)
            raise

    async def recover_forkserver_locked(self) -> None:
        """Replace the forkserver if it has died."""
        assert self.lock.locked()
        await self._forkserver.recover_if_lost()

    def start_store(self, listener: socket.socket, on_error: Callable[[str], None]) -> None:
        """Start the TCPStore process in the background, and take ownership of ``listener``."""
        self._store_start = asyncio.create_task(self._fork_store(listener, on_error))
        self._store_start.add_done_callback(lambda _: listener.close())

    async def _fork_store(self, listener: socket.socket, on_error: Callable[[str], None]) -> None:
        if not self._forkserver.is_shared_running(TORCH):
            # A script that never connects should not pay for an import of torch.
            await readable(listener)
        async with self.lock:
            if not self._forkserver.is_guard_alive():
                # The ranks have died with the guard, which ends the attempt. A fork would make
                # `multiprocessing` start a forkserver that has no guard.
                return
            try:
                self._store = await asyncio.to_thread(
                    self._forkserver.fork_with_torch, functools.partial(serve_store, listener)
                )
            except (OSError, EOFError) as error:
                # The ranks would wait for the store until their timeout.
                on_error(f"failed to start the TCPStore process: {error}")

    async def stop_store_locked(self) -> None:
        """Kill the TCPStore process, so that the next attempt gets an empty store."""
        assert self.lock.locked()
        if self._store_start is not None:
            self._store_start.cancel()  # It is not forking, because the caller holds the lock.
            await asyncio.wait([self._store_start])
        store = self._store
        self._store = None
        self._store_start = None
        if store is not None:
            store.kill()
            await asyncio.to_thread(store.join, _STORE_EXIT_TIMEOUT)


def _kill_abandoned_process(forking: asyncio.Task[ForkServerProcess]) -> None:
    if not forking.cancelled() and forking.exception() is None:
        forking.result().kill()
