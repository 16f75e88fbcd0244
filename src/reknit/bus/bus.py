"""The bus: typed events and heartbeats of jobs over one NATS connection.

Used like this: `bus = await Bus.connect(endpoint, source="w1")`; `await bus.publish(job, event)` stores an event and
returns its sequence; `bus.post(job, event)` does it later, in order, whatever happens to the broker meanwhile;
`await bus.follow(callback, job=job)` hears every event once, in order, the old ones first.

docs/architecture.md describes the design. The main parts are `connection` (core NATS), `event_log` (the JetStream
stream), `envelope` (event encoding), `follow` (subscribing to events) and `outbox` (publishing in the background).
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from nats.aio.msg import Msg

from reknit.config.child_process_env import Endpoint
from reknit.events import AREAS, AnyPulse, Event, NodeHeartbeat, Pulse, WorkerHeartbeat, WorldChanged
from reknit.events.subjects import ROOT, heartbeat_subject, job_and_area, valid_name
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import ReknitError, StaleWorld, UsageError, WireError

from .connection import Connection, RequestError
from .envelope import Received, opened, sealed
from .event_log import EventLog, State
from .follow import Follow, subjects
from .jetstream import Stored
from .key_login import KeyLogin
from .lost_log import FILLER
from .nats_micro import Micro
from .outbox import Outbox
from .request_reply import RequestServer, ask_once, request
from .server_advisories import ServerAdvisories

__all__ = ["Bus", "Received"]

_log = log.get("bus")


class Bus:
    """Events and heartbeats over one connection. Not thread-safe: everything on the loop that connected it."""

    def __init__(self, connection: Connection, endpoint: Endpoint, source: str) -> None:
        self.source = source  # who we are, in every event of ours
        self.unreadable: Counter[str] = Counter()  # messages that did not decode, by subject; each is skipped
        self._connection = connection
        self.endpoint = endpoint
        self._journal = EventLog(connection, replicas=endpoint.replicas)
        self._outbox = Outbox(self._journal)
        self._follows: set[Follow] = set()
        self._news = ServerAdvisories(connection)
        self._answers = RequestServer(connection)
        self.micro = Micro(connection, self._answers)  # answers to `$SRV.PING` and the like
        self._checking: asyncio.Task[None] | None = None
        self._state: State | None = None
        self.on_loss: list[Callable[[], object]] = []  # called when the broker has come back without events that it had
        connection.on_back.append(self._came_back)

    @classmethod
    async def connect(cls, endpoint: Endpoint, *, source: str, timeout: float = 10.0) -> Bus:
        """Connect, and make the event stream if nobody has yet.

        Raises:
            ControlPlaneUnreachable: no broker answers within `timeout` seconds; the text names the URL.
            Unauthorized: it refused the credentials (at once).
        """
        deadline = time.monotonic() + timeout
        login = KeyLogin(endpoint) if endpoint.key else None
        connection = await Connection.open(
            endpoint.url, endpoint.user, endpoint.password, name=source, timeout=timeout, login=login
        )
        bus = cls(connection, endpoint, source)
        try:
            await bus._news.elections(bus._journal.reads.interrupt, bus._read_again)
            bus._state = await bus._journal.ensure(deadline)
            if login is not None and login.role == "service":
                await bus.serve("log", "lift", bus._journal.lift_for)
        except BaseException:
            await bus.close()
            raise
        return bus

    @property
    def client_id(self) -> int:
        """The broker's number for our connection; another one after each reconnect."""
        return self._connection.client_id

    @property
    def connected(self) -> bool:
        """True while the connection stands."""
        return self._connection.connected

    @property
    def dropped(self) -> dict[str, int]:
        """What was lost on our side, by cause or subject: posts (`full`, `forbidden`, `refused`) and live messages.

        Dropped live messages of stored events are read from the log afterwards; the numbers only tell that we are slow.
        """
        return dict(self._outbox.dropped + self._connection.dropped)

    @property
    def ahead(self) -> float:
        """What the broker's clock shows, in seconds since the epoch, less our monotonic clock; see `measure`."""
        return self._state.ahead if self._state is not None else 0.0

    async def measure(self, deadline: float = 5.0) -> None:
        """Look at the broker's clock again: clocks drift, and somebody may set one."""
        self._note_state(await self._journal.ensure(time.monotonic() + deadline))

    @property
    def unsent(self) -> int:
        """Posted events that are not stored yet."""
        return len(self._outbox)

    async def close(self) -> None:
        """End all of it at once; what was posted and is not stored yet is lost (see `flush`)."""
        for follow in list(self._follows):
            await follow.stop()
        self._follows.clear()
        await self._outbox.stop()
        await self._answers.tasks.stop()
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.wait({self._checking})
        await self._news.close()
        await self._connection.close()

    # ------------------------------------------------------------------------------------------------- events out

    async def publish(
        self,
        job: str,
        event: Event,
        *,
        id: str | None = None,  # noqa: A002 - the name CloudEvents gives it
        expect_last: int | None = None,
        trace: str = "",
        deadline: float = 10.0,
    ) -> int:
        """Store an event once and return its sequence; tried again with the same id until it is acknowledged.

        Of events of one kind in one job that have the same `id` one is stored within two minutes, whoever publishes it.
        With `expect_last` it is refused unless that is the sequence of the newest event of this kind in this job (0:
        none yet).

        Raises:
            StaleWorld: `expect_last` does not hold.
            ControlPlaneUnreachable: not acknowledged within `deadline` seconds; it may or may not be stored.
            Unauthorized: the broker forbids it.
            ReknitError: the broker will never take it (too large, for instance).
        """
        letter = sealed(job, event, source=self.source, id=id, trace=trace)
        until = time.monotonic() + deadline
        while True:
            try:
                return await self._journal.append(
                    letter.subject, letter.data, letter.headers, expect_last=expect_last, deadline=until
                )
            except StaleWorld:
                if 0 < (expect_last or 0) < self._journal.first and not isinstance(event, WorldChanged):
                    expect_last = 0  # what it shall follow was lost with the log; the world is put back by the agents
                    continue
                passed = await self._last_of_unreadable(letter.subject, expect_last or 0, until)
                if not passed:
                    raise
                expect_last = passed

    async def _last_of_unreadable(self, subject: str, after: int, deadline: float) -> int:
        """Return the newest sequence after `after` if nothing readable came after it, else 0.

        Nobody follows on a message that nobody can read: without this one stray message would block the log for ever.
        """
        newest = 0
        while (stored := await self._journal.next(subject, max(after, newest) + 1, deadline)) is not None:
            try:
                opened(stored)
            except WireError:
                newest = stored.seq
            else:
                return 0
        return newest

    def post(
        self,
        job: str,
        event: Event,
        *,
        id: str | None = None,  # noqa: A002 - the name CloudEvents gives it
        trace: str = "",
    ) -> None:
        """Store an event once, later: posts keep their order and survive outages of the broker, not of this process."""
        self._outbox.put(sealed(job, event, source=self.source, id=id, trace=trace))

    async def flush(self, timeout: float) -> bool:
        """Wait until everything posted is stored; False if it is not within `timeout` seconds."""
        return await self._outbox.flush(timeout)

    async def beat(self, job: str, pulse: Pulse) -> None:
        """Send a heartbeat; while the connection is away it is dropped, for an old heartbeat is worth nothing."""
        if not self.connected:
            return
        member = _member(pulse)
        try:
            await self._connection.publish(
                heartbeat_subject(valid_name(job, "job"), valid_name(member, "member")), msgpack_codec.encode(pulse)
            )
        except RequestError as error:
            _log.debug("heartbeat not sent", reason=str(error))

    # -------------------------------------------------------------------------------------------------- events in

    async def follow(
        self,
        callback: Callable[[Received], None],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        from_seq: int = 1,
    ) -> Follow:
        """Hear events of one job, or of all (`*`), in order, each once, over reconnects and restarts of the broker.

        It returns when all that was stored from `from_seq` on is given to the callback; 0: only what is stored from now
        on. The callback runs on the loop and must not block; if it raises, that is logged and the next event comes.
        `areas` are those of `events.AREAS`, None: all but `results`, which are large.
        """
        filters = self._filters(job, areas)

        def sink(stored: Stored) -> None:
            received = self._received(stored)
            if received is not None:
                try:
                    callback(received)
                except Exception as error:  # noqa: BLE001 - the callback's own fault must not hide what follows
                    _log.error("event not taken", subject=stored.subject, seq=stored.seq, exc_info=error)

        if from_seq == 0:
            from_seq = (await self._journal.ensure(time.monotonic() + 10.0)).last + 1
        follow = Follow(self._connection, self._journal, filters, sink)
        self._follows.add(follow)
        try:
            await follow.start(from_seq)
        except BaseException:
            self._follows.discard(follow)
            raise
        return follow

    async def backlog(
        self, *, job: str = "*", areas: Sequence[str] | None = None, deadline: float = 10.0
    ) -> list[Received]:
        """Return what is stored now, in order; ControlPlaneUnreachable if the broker is away for `deadline` seconds."""
        found: list[Received] = []
        await self.read(found.append, job=job, areas=areas, deadline=deadline)
        return found

    async def read(
        self,
        sink: Callable[[Received], object],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        deadline: float = 10.0,
    ) -> None:
        """Give `sink` what `backlog` returns, one by one: a log may be larger than memory."""

        def take(stored: Stored) -> None:
            received = self._received(stored)
            if received is not None:
                sink(received)

        await self._journal.read(self._filters(job, areas), take, time.monotonic() + deadline)

    async def last(self, job: str, kind: type[Event], deadline: float = 10.0) -> Received | None:
        """Return the newest event of a kind that a job has, None if there is none."""
        subject = f"{ROOT}.{valid_name(job, 'job')}.{kind.__struct_config__.tag}"
        stored = await self._journal.last(subject, time.monotonic() + deadline)
        found = [self._received(stored) if stored is not None else None]
        if stored is not None and found[0] is None:  # a stray message hides nothing
            await self._journal.read([subject], lambda s: found.append(self._received(s)), time.monotonic() + deadline)
        return next(filter(None, reversed(found)), None)

    async def pulses(self, callback: Callable[[str, AnyPulse], None], *, job: str = "*", member: str = "*") -> None:
        """Hear heartbeats: the callback gets the job and the pulse.

        Whoever runs on each node must not hear everybody's: the number of messages would grow with the square of it.
        """

        def on_message(message: Msg) -> None:
            try:
                of_job, _area = job_and_area(message.subject)
                pulse: AnyPulse = msgpack_codec.decode(message.data, AREAS["heartbeat"])
                if message.subject != heartbeat_subject(of_job, _member(pulse)):  # permissions are about subjects
                    raise WireError("a heartbeat in the name of another")
            except ReknitError as error:
                self._count_unreadable(message.subject, error)
                return
            callback(of_job, pulse)

        await self._connection.subscribe(heartbeat_subject(_job(job), member), on_message)

    async def disconnects(self, callback: Callable[[int, str], None]) -> bool:
        """Hear when a connection to the broker ends: the callback gets its client id and its name.

        Returns False if the endpoint has no system account, or it does not let us in: then this evidence is missing.
        """
        return await self._news.disconnects(self.endpoint, self.source, callback)

    async def brokers(self, within: float) -> list[dict[str, Any]]:
        """Ask the brokers how they are: name, mem, connections, slow_consumers, jetstream and more, as NATS has them.

        None answers if the endpoint has no system account; a ControlPlaneUnreachable if it cannot be reached.
        """
        return await self._news.statistics(self.endpoint, self.source, within)

    def _filters(self, job: str, areas: Sequence[str] | None) -> list[str]:
        if areas is not None and not areas:
            raise UsageError("no area given", hint="None stands for all areas")
        for area in areas or ():
            if area not in AREAS or area == "heartbeat":
                known = ", ".join(name for name in AREAS if name != "heartbeat")
                raise UsageError(f"there is no area {area!r} of stored events", hint=f"areas: {known}")
        return subjects(_job(job), areas)

    def _received(self, stored: Stored) -> Received | None:
        if stored.subject == FILLER:
            return None
        try:
            return opened(stored)
        except ReknitError as error:
            self._count_unreadable(stored.subject, error, seq=stored.seq)
            return None

    def _count_unreadable(self, subject: str, error: Exception, **where: int) -> None:
        self.unreadable[subject] += 1
        count = self.unreadable[subject]
        if count == 1 or count % 1000 == 0:
            _log.warning("unreadable message skipped", subject=subject, count=count, reason=str(error), **where)

    # ---------------------------------------------------------------------------------------- questions, answers

    async def serve(self, service: str, verb: str, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Answer questions to a service; of several that serve the same, one gets each question.

        If `answer` raises, the asker gets the text.
        """
        await self._answers.serve(service, verb, answer)

    async def request(self, service: str, verb: str, payload: bytes = b"", timeout: float = 2.0) -> bytes:
        """Ask a service, again until `timeout` if it is not there yet.

        Raises:
            ControlPlaneUnreachable: no answer in time, or the service failed to answer; the text says which.
        """
        return await request(self._connection, service, verb, payload, timeout)

    async def ask(self, service: str, verb: str, payload: bytes = b"", timeout: float = 2.0) -> bytes | None:
        """Ask once; None if nobody listens there, which the broker knows at once."""
        return await ask_once(self._connection, service, verb, payload, timeout)

    # -------------------------------------------------------------------------------------------------- come back

    def _came_back(self) -> None:
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check_journal())

    def _read_again(self) -> None:
        for follow in self._follows:
            follow.read_again()

    async def _check_journal(self) -> None:
        try:
            state = await self._journal.ensure(time.monotonic() + 30.0)
        except ReknitError as error:
            _log.warning("the event stream is not there", reason=str(error))
            return
        self._note_state(state)

    def _note_state(self, state: State) -> None:
        before, self._state = self._state, state
        if before is None or (before.created, before.mark) == (state.created, state.mark):
            return
        # Somebody started the broker over an empty store, or an older one. What was is gone.
        _log.error("the broker came back with another log: earlier events are lost", now=state.last)
        for follow in self._follows:
            follow.restart()
        for call in self.on_loss:
            call()


def _member(pulse: Pulse) -> str:
    return (
        pulse.worker if isinstance(pulse, WorkerHeartbeat) else pulse.node if isinstance(pulse, NodeHeartbeat) else ""
    )


def _job(job: str) -> str:
    return job if job == "*" else valid_name(job, "job")
