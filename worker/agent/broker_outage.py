"""Reports dead ring workers directly to the surviving workers.

Normally, the membership service removes a dead worker by publishing a new generation of the
membership. If a worker crashes while the broker or that service is down, no such event arrives,
and the ring would remain broken. The worker's agent therefore connects to each survivor and reports
the death, so that the survivors can rebuild the ring without that worker.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import Future, ThreadPoolExecutor

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.events import Member, WorldChanged
from reknit.job.run.ring_repair_without_broker import PURPOSE, ConfirmedExit, bypassed_members
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Hello
from reknit.worker.process.liveness_lock import LivenessLock

NOTIFY_AFTER = 0.5  # Seconds to wait for a membership change, which normally takes milliseconds.
_MAX_CONNECTIONS = 32  # Maximum number of concurrent connections.


class DeathNotices:
    """Notifies the survivors of a local worker's death if the control plane does not react.

    The agent calls `forked` and `reaped` for each process, and `poll` on each tick. A death is
    reported after `NOTIFY_AFTER` seconds, and is forgotten once a later generation exists. Only
    `_notify` runs on the thread pool.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        # Worker ID and liveness lock by PID.
        self._living: dict[int, tuple[str, LivenessLock]] = {}
        # Monotonic time of each death.
        self._died_at: dict[ConfirmedExit, float] = {}
        # The pending or completed notices, by recipient and reported deaths.
        self._sent: dict[tuple[Member, tuple[ConfirmedExit, ...]], Future[bool]] = {}

        self._pool = ThreadPoolExecutor(_MAX_CONNECTIONS, thread_name_prefix="death-notice")

    def forked(self, worker: str, pid: int, lock: LivenessLock | None) -> None:
        """Start tracking a new worker process, so that its death can be reported.

        The worker records its membership generation in its liveness lock. A process without a lock
        is not tracked, because a death can be reported only for a known generation.
        """
        if lock is not None:
            self._living[pid] = worker, lock

    def reaped(self, pid: int, code: int) -> None:
        """Record the exit of a worker process. Any exit code but 0 counts as a death."""
        if pid not in self._living:
            return
        worker, lock = self._living.pop(pid)
        if code != 0:
            death = ConfirmedExit(worker, pid, generation=lock.generation)
            self._died_at[death] = time.monotonic()

    def poll(self, world: WorldChanged | None) -> str | None:
        """Notify the surviving workers of the deaths that have not caused a membership change.

        This method does not block. It returns a message for the console if the notices are new.
        """
        if world is None or not self._died_at:
            return None

        self._died_at = {
            death: since
            for death, since in self._died_at.items()
            if death.generation >= world.generation
        }
        deaths = tuple(
            death
            for death, since in self._died_at.items()
            if time.monotonic() - since >= NOTIFY_AFTER
        )
        # This is empty if no member has died, or if too few nodes would remain to continue.
        bypassed = bypassed_members(world, deaths, self._context.min_nodes)
        survivors = []
        if bypassed:
            survivors = [member for member in world.members if member.worker not in bypassed]

        is_repeated = any((member, deaths) in self._sent for member in survivors)
        self._update_notices(survivors, world.generation, deaths)
        if not bypassed or is_repeated:
            return None
        return (
            "no membership change arrived; notifying the other workers directly to continue "
            f"without {', '.join(bypassed)}"
        )

    def _update_notices(
        self, survivors: list[Member], generation: int, deaths: tuple[ConfirmedExit, ...]
    ) -> None:
        """Send the notices that are new or have failed, and cancel the outdated ones."""
        previous = self._sent
        self._sent = {}
        for member in survivors:
            notice = previous.get((member, deaths))
            if notice is None or _has_failed(notice):
                notice = self._pool.submit(self._notify, member, generation, deaths)
            self._sent[member, deaths] = notice
        for key in previous.keys() - self._sent.keys():
            previous[key].cancel()

    def close(self) -> None:
        """Cancel all pending notifications about dead workers."""
        self._died_at = {}
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _notify(self, member: Member, generation: int, deaths: tuple[ConfirmedExit, ...]) -> bool:
        """Send the deaths to one survivor, and return whether it has acknowledged them."""
        context = self._context
        hello = Hello(
            context.job, PURPOSE, generation, context.node, incarnation=0, to=member.worker
        )
        with (
            contextlib.suppress(OSError, ReknitError),
            peer_connection.connect(
                member,
                hello,
                context.secret,
                cancelled=lambda: not self._died_at,
                tls=MutualTls.of(context),
            ) as sock,
        ):
            peer_connection.send(sock, {"deaths": msgpack_codec.encode(deaths)})
            return bool(peer_connection.receive(sock).get("ok"))
        return False


def _has_failed(notice: Future[bool]) -> bool:
    return notice.done() and not notice.result()
