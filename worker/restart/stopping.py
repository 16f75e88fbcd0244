"""Holds back a rank's stop signal until the ranks have saved their state.

While a rank is in its loop, an agent does not pass on a signal of ``--signals-to-handle``:

1. The agent sends ``StopRequested``. The next coordination point shares that with all ranks.
2. The ranks save (``stops.py``), and reply with ``ReadyToStop``.
   If the job will probably resume at the same size, they first run and record one further step.
3. The agent sends the signal, followed by ``SignalSent``.

If no step ends in time, the agents save the previous snapshot themselves (``saver.py``).

Schedulers also signal the ranks directly. A handler records that signal, which causes the same
save. It is then delivered, or replaced by the agent's signal.
"""

from __future__ import annotations

import atexit
import ctypes
import math
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.sharedctypes import RawValue
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from reknit.job.run.stopping import accumulation_timeout, pending_checkpoint_timeout
from reknit.worker.process import agent_channel, script_runner, sigterm
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints

_POLL_MILLISECONDS = 100
# A scheduler signals all processes of a node within this time.
_STOP_REQUEST_SECONDS = 2.0


class AgentLink:
    """The agent's requests to a rank, and the rank's side of a stop.

    Messages reach the ranks at different steps, so the ranks must all-reduce an attribute before it
    decides on a collective. A signal handler can poll between any two statements, so handling a
    message must remain a single assignment.

    Attributes:
        stop: The request to save and stop. It is never cleared.
        saver: The status of the process with which the agent writes a snapshot to storage.
        requested_step: The minimum step of the latest checkpoint that a user has requested.
        is_terminating: Whether the agent has announced a signal that must not be deferred.
        is_resize_deferred: Whether a resize is waiting for the end of the epoch.
        has_stopped: Whether the ranks have saved for the agent's stop. If the script handles the
            signal and continues, nothing more is saved.
    """

    def __init__(self, agent: socket.socket, checkpoints: Checkpoints, *, grace: float) -> None:
        self.socket = agent
        self._checkpoints = checkpoints
        self._grace = grace
        self._announced = agent_channel.Looping(looping=False)
        self.stop: agent_channel.StopRequested | None = None
        self.saver: agent_channel.SaverStatus | None = None
        self.requested_step = 0
        self.is_terminating = False
        self.is_resize_deferred = False
        self.has_stopped = False
        self._postponement: threading.Timer | None = None
        self.signals = DeferredSignals(sigterm.stop_signals(), self._is_signal_urgent)

    @property
    def is_leaving(self) -> bool:
        """Whether the stop is requested because this node leaves the job."""
        return self.stop is not None and self.stop.leaving

    @property
    def is_postponed(self) -> bool:
        """Whether the ranks have saved for a stop, and are running one further step."""
        return self._postponement is not None

    def poll(self) -> None:
        """Receive the pending messages. Raises ``EOFError`` if the agent has exited."""
        with suppress(BlockingIOError):
            while True:
                message, _ = agent_channel.receive(self.socket, wait=False)
                match message:
                    case agent_channel.StopRequested():
                        self.stop = message
                    case agent_channel.SaverChanged():
                        self.saver = message.status
                    case agent_channel.SaveRequested():
                        self.requested_step = message.step
                    case agent_channel.Terminating():
                        self.is_terminating = True
                    case agent_channel.ResizeDeferred():
                        self.is_resize_deferred = message.is_deferred
                    case agent_channel.EventLogReplaced():
                        self._checkpoints.event_log = message.event_log

    def _is_signal_urgent(self, number: int) -> bool:
        try:
            self.poll()
            # Timeout decorators interrupt their own process with SIGINT, and catch the exception.
            if number == signal.SIGINT and not self._wait_for_stop(_STOP_REQUEST_SECONDS):
                return True
        except (EOFError, OSError):
            return True  # A graceful stop needs the agent.
        return self.is_terminating

    def enter_loop(self) -> None:
        """Start to hold back stop signals."""
        self.signals.start()
        self.announce(looping=True)

    def leave_loop(self) -> None:
        """Stop holding back signals, and pass a deferred one to the agent."""
        self.announce(looping=False, pending_signal=self.signals.stop())

    def announce(self, *, looping: bool, pending_signal: int | None = None) -> None:
        """Notify the agent if the way in which this rank handles a stop has changed."""
        message = agent_channel.Looping(looping, self.signals.replaced_defaults, pending_signal)
        if message != self._announced:
            self._announced = message
            # This also runs while a loop unwinds, where an error would hide the script's own.
            agent_channel.notify(self.socket, message)

    def accumulation_timeout(self, now: float) -> float:
        """Return the seconds for which this rank's stop, if any, may wait for an update."""
        if self.stop is not None:
            return accumulation_timeout(self.stop.deadline - now, self.stop.checkpoint_seconds)
        if self.signals.pending:
            return accumulation_timeout(self._grace, None)
        return math.inf

    def checkpoint_timeout(self, age: float) -> float:
        """Return the seconds of the grace period that a checkpoint of this age may still use.

        The result is infinite without a stop request, or if no new checkpoint would fit.
        """
        if self.stop is None:
            return math.inf
        remaining = self.stop.deadline - time.monotonic()
        timeout = pending_checkpoint_timeout(remaining, self.stop.checkpoint_seconds, age)
        return math.inf if timeout is None else timeout

    def allow_resize(self) -> None:
        """Let a deferred resize proceed, and block until its stop has started."""
        agent_channel.send(self.socket, agent_channel.ResizeAllowed())
        self._wait_for_stop(math.inf)

    def _wait_for_stop(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        poller = select.poll()
        poller.register(self.socket, select.POLLIN)
        while self.stop is None and not self.is_terminating and time.monotonic() < deadline:
            # The signal handler may consume the awaited message, so the wait needs a timeout.
            poller.poll(_POLL_MILLISECONDS)
            self.poll()
        return self.stop is not None

    def postpone_signal(self, seconds: float) -> None:
        """Stop saving, and let the script run until :meth:`wait_for_signal` or a timeout."""
        self.has_stopped = True
        self._postponement = threading.Timer(seconds, self._allow_signal)
        self._postponement.daemon = True
        self._postponement.start()

    def _allow_signal(self) -> None:
        script_runner.stop_signal_expected.set()
        agent_channel.notify(self.socket, agent_channel.ReadyToStop())

    def complete_stop(self) -> None:
        """Let the signal of a stop that is running its further step arrive."""
        if self.is_postponed:
            self.wait_for_signal()

    def wait_for_signal(self) -> None:
        """Let the agent send its stop signal. This returns only if the script handles it."""
        postponement, self._postponement = self._postponement, None
        if postponement:
            postponement.cancel()
        self.signals.stop()
        if postponement and self.is_terminating:
            return  # The script has already handled the signal.
        self.has_stopped = True
        script_runner.stop_signal_expected.set()
        agent_channel.send(self.socket, agent_channel.ReadyToStop())
        while True:  # The socket raises an error if the agent exits.
            message, _ = agent_channel.receive(self.socket)
            if isinstance(message, agent_channel.SignalSent):
                return


class DeferredSignals:
    """Records a stop signal in ``pending``, and delivers it to the previous handler later.

    The handler runs between any two statements, so ``is_urgent`` must not take a lock. It can
    remain reachable after :meth:`stop`, and then passes signals on. Create one instance for each
    process, because its fork and exit hooks are never removed.
    """

    def __init__(self, numbers: Collection[int], is_urgent: Callable[[int], bool]) -> None:
        self._numbers = sorted(numbers)
        self._is_urgent = is_urgent
        self._owner_pid = os.getpid()
        # The handlers that `start` has replaced. Each is a callable or SIG_DFL.
        self._previous: dict[int, Any] = {}
        # Whether one of those handlers is running. See `_handle`.
        self._is_in_previous = False
        # This flag is in shared memory, because the worker processes of loaders read it.
        self._deferring = RawValue(ctypes.c_bool, False)
        self.pending: int | None = None
        os.register_at_fork(after_in_child=self._uninstall)
        # At exit, multiprocessing sends SIGTERM to the loaders' workers and waits for them. It
        # would wait forever if they still ignored the signal.
        atexit.register(self.stop)

    @property
    def replaced_defaults(self) -> tuple[int, ...]:
        """The signals that would end this process immediately if they were not deferred."""
        return tuple(
            number
            for number, previous in self._previous.items()
            if previous == signal.SIG_DFL and self._is_installed(number)
        )

    def start(self) -> None:
        """Start to defer the signals, except those that are ignored or have a native handler.

        This does nothing outside the main thread.
        """
        if not _in_main_thread():
            return
        self._deferring.value = True
        for number in self._numbers:
            current = signal.getsignal(number)
            if current not in (None, signal.SIG_IGN, self._handle):
                self._previous[number] = current
                signal.signal(number, self._handle)

    def stop(self) -> int | None:
        """Stop deferring, and return the signal that was pending, if any.

        The caller must then raise that signal itself, because :meth:`deliver` no longer does.
        """
        # A forked child inherits the exit hook, and must not clear the flag for its parent.
        if os.getpid() == self._owner_pid:
            self._deferring.value = False
        self._uninstall()
        number, self.pending = self.pending, None
        return number

    def deliver(self, frame: FrameType | None = None) -> None:
        """Deliver the pending signal, if any, to its previous handler.

        The default handler ends the process. If the script's handler returns, later signals are
        deferred again.
        """
        number, self.pending = self.pending, None
        if number is None:
            return
        if callable(self._previous[number]):
            self._call_previous(number, frame)
        else:
            self.stop()
            signal.raise_signal(number)

    @contextmanager
    def protecting_workers(self, loader: object) -> Iterator[None]:
        """Make the ``DataLoader`` workers that start in this context ignore a deferred signal.

        The loader would otherwise raise an exception in the rank before it has saved.
        """
        # Accelerate's wrappers override `__class__` to pass `isinstance`, so check the real type.
        # Other wrappers inherit from DataLoader without calling its constructor.
        if not issubclass(type(loader), DataLoader) or not hasattr(loader, "worker_init_fn"):
            yield
            return
        assert isinstance(loader, DataLoader)  # For the type checker.
        original = loader.worker_init_fn
        loader.worker_init_fn = _WorkerInit(original, self._numbers, self._deferring)
        try:
            yield
        finally:
            loader.worker_init_fn = original

    def _is_installed(self, number: int) -> bool:
        return signal.getsignal(number) == self._handle

    def _uninstall(self) -> None:
        for number, previous in self._previous.items():
            if self._is_installed(number) and _in_main_thread():
                signal.signal(number, previous)

    def _call_previous(self, number: int, frame: FrameType | None) -> None:
        self._is_in_previous = True
        try:
            self._previous[number](number, frame)
        finally:
            self._is_in_previous = False

    def _handle(self, number: int, frame: FrameType | None) -> None:
        # A script may install a handler after `start`, and chain it to the handler that it
        # replaces, which is this method. A second `start` makes the script's handler `_previous`,
        # so the two handlers would call each other forever.
        if self._is_in_previous:
            return
        # Without a second `start`, the script's handler has received the signal and has called this
        # method. It is too late to defer the signal, so only continue the chain.
        if not self._is_installed(number):
            if callable(self._previous[number]):
                self._call_previous(number, frame)
            return
        self.pending = number
        if not self._deferring.value or self._is_urgent(number):
            self.deliver(frame)


class _WorkerInit:
    """Defers the stop signals in a loader's worker, and calls the script's ``worker_init_fn``."""

    def __init__(
        self, original: Callable[[int], None] | None, numbers: list[int], deferring: ctypes.c_bool
    ) -> None:
        self._original = original
        self._numbers = numbers
        self._deferring = deferring

    def __call__(self, worker: int) -> None:
        for number in self._numbers if self._deferring.value else ():
            # The worker survives a signal for which it has inherited the script's handler.
            is_fatal = signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler)
            if is_fatal or number == signal.SIGTERM:
                signal.signal(number, self._handle)
        if self._original is not None:
            self._original(worker)

    def _handle(self, *_: object) -> None:
        if not self._deferring.value:
            os._exit(0)  # torch's handler does the same if SIGTERM comes from the rank.


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
