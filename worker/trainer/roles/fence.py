"""Keeps a former main process of a Trainer from touching the files of its successor.

See "A Trainer in ring mode" in docs/design/integrations.md.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import xxhash

from reknit._utils import libc
from reknit._utils.errors import ReknitError
from reknit.events import WorldChanged, heartbeats
from reknit.worker.process.lock_files import open_lock_file
from reknit.worker.process.script_misuse import print_notice

if TYPE_CHECKING:
    from reknit.bus.bus import Bus
    from reknit.worker.ring.job.job import Job
    from reknit.worker.ring.job.membership import Membership

_LEASE_SECONDS = 3 * heartbeats.INTERVAL  # A shorter silence does not cause an eviction.
_BROKER_TIMEOUT = 5.0
_POLL_INTERVAL = 0.05
# Scripts hardly use this signal, and it is ignored once Python has removed its handlers.
_EXPIRY_SIGNAL = signal.SIGURG
_SIGEV_THREAD_ID = 4  # See sigevent(3type).


class Fence:
    """Ends this process if it is evicted as the main process, before its script can continue.

    The bus thread renews a *lease*. If the process is suspended, the lease expires, and a signal
    holds the script after its wakeup until the broker has confirmed the membership.

    A main process also has a shared lock for its node, so that a successor can wait for it. Each
    run and node locks its own byte of one empty file, so that a run leaves no file of its own.
    """

    def __init__(self, job: Job, membership: Membership) -> None:
        context = job.context
        assert job.bus is not None
        self._job = job
        self._bus = job.bus
        self._membership = membership
        self.is_closed = False
        self._was_online = True  # At the latest renewal.
        self._lock = open_lock_file("main processes")
        os.utime(self._lock.fileno())  # The system may delete old temporary files.
        name = f"{context.job}/{context.run}/{context.node}".encode(errors="surrogateescape")
        self._offset = xxhash.xxh3_64_intdigest(name) >> 2  # An offset has fewer than 64 bits.
        self._lease = _Lease(self._confirm)
        self._stop_ticks = self._bus.every(heartbeats.INTERVAL, self._tick)

    def enforce(self) -> None:
        """Exit if this main process has been evicted. Any thread may call this."""
        if self.is_closed or not (self._membership.is_main and self._membership.is_evicted):
            return
        notice = f"reknit: {self._job.worker} was evicted as the main process, and restarts\n"
        with suppress(OSError):
            os.write(2, notice.encode())  # The script may hold the lock of `sys.stderr`.
        os._exit(os.EX_TEMPFAIL)  # No `finally` block, exit handler or buffer may write.

    def wait_for_predecessors(self) -> None:
        """Wait until the node's former main processes have exited. Their agent enforces that."""
        if not self._try_to_lock(fcntl.LOCK_EX):
            print_notice("waiting for the former main process to exit")
            while not self._try_to_lock(fcntl.LOCK_EX):
                time.sleep(_POLL_INTERVAL)
        self._try_to_lock(fcntl.LOCK_SH)

    def close(self) -> None:
        """Let the process exit by itself after its removal from the ring. It keeps its lock."""
        self.is_closed = True
        self._stop_ticks()
        self._lease.cancel()

    def _try_to_lock(self, operation: int) -> bool:
        try:
            fcntl.lockf(self._lock, operation | fcntl.LOCK_NB, 1, self._offset)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def _tick(self) -> None:
        self.enforce()
        if self._membership.is_main:
            self._try_to_lock(fcntl.LOCK_SH)
        else:
            fcntl.lockf(self._lock, fcntl.LOCK_UN, 1, self._offset)
        if not self._lease.has_expired:  # A renewal could discard the pending signal.
            self._was_online = self._bus.connected
            self._lease.renew()

    def _confirm(self) -> None:
        """Read the latest membership. The script must also continue without a broker."""
        if self.is_closed:
            return
        was_online = self._was_online
        self._lease.renew()  # First, because the process may be suspended again.

        async def read(bus: Bus) -> None:
            if latest := await bus.last(self._job.context.job, WorldChanged, _BROKER_TIMEOUT):
                self._membership.on_event(latest.event)

        if self._membership.is_main and was_online:
            with suppress(ReknitError, TimeoutError):
                self._bus.call(read, _BROKER_TIMEOUT)
        self.enforce()


class _Lease:
    """A timer of the kernel, which also runs in a stopped process or a frozen cgroup.

    `signal.setitimer` would take SIGALRM from the script, and would not select the thread.
    """

    def __init__(self, on_expiry: Callable[[], None]) -> None:
        self._library = ctypes.CDLL("librt.so.1", use_errno=True)
        self._timer = ctypes.c_void_p()
        thread = threading.main_thread()
        # A `struct sigevent` has 64 bytes, and starts with a pointer that is not needed here.
        event = (ctypes.c_int * 16)(0, 0, _EXPIRY_SIGNAL, _SIGEV_THREAD_ID, thread.native_id or 0)
        if self._library.timer_create(time.CLOCK_BOOTTIME, event, ctypes.byref(self._timer)):
            raise libc.error("timer_create", ctypes.get_errno())
        if threading.current_thread() is thread:  # Only the main thread can handle signals.
            signal.signal(_EXPIRY_SIGNAL, lambda *_: on_expiry())
            signal.siginterrupt(_EXPIRY_SIGNAL, False)
        self.renew()

    @property
    def has_expired(self) -> bool:
        return time.clock_gettime(time.CLOCK_BOOTTIME) >= self._expires_at

    def renew(self) -> None:
        self._expires_at = time.clock_gettime(time.CLOCK_BOOTTIME) + _LEASE_SECONDS
        self._set_timer(_LEASE_SECONDS)

    def cancel(self) -> None:
        self._set_timer(0)

    def _set_timer(self, seconds: float) -> None:
        setting = (ctypes.c_long * 4)(0, 0, *divmod(int(seconds * 1e9), 10**9))
        self._library.timer_settime(self._timer, 0, setting, None)
