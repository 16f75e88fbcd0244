"""Runs the reducers of the membership service and of the monitor with synthetic agents."""

from __future__ import annotations

import base64
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any

from reknit import events
from reknit._utils import msgpack_codec
from reknit.bus.envelope import StoredMessage, decode_event, encode_event
from reknit.bus.reducer_types import Decision, ReducerInput, Tick
from reknit.events import subscriptions
from reknit.events.heartbeats import RESTART_MODE_INTERVAL
from reknit.job.status.model import Status
from reknit.services.membership import decide as membership
from reknit.services.membership.state import MembershipState
from reknit.services.monitor import decide as monitor
from reknit.services.monitor.state import View

RANKS_PER_NODE = 8
_JOB = "large"
_RUN = "run"
_EPOCH = 1.8e9
_TICK = 0.125  # That of a service whose job is not quiet.
_REDUCERS: dict[str, Callable[[Any, ReducerInput], Decision[Any]]] = {
    "membership": membership.decide,
    "monitor": monitor.decide,
}


class SyntheticJob:
    """A job in restart mode with simulated time.

    Its batch size permits only the divisors of its world size.

    Attributes:
        cpu_seconds: The time that each service has spent in decoding its inputs and in its reducer.
        sent_bytes: The size of the events that all launchers and agents together would have
            received.
        sent_events: The number of those events.
        largest_event: The size of the largest event in bytes.
    """

    def __init__(self, nodes: int) -> None:
        self.cpu_seconds = dict.fromkeys(_REDUCERS, 0.0)
        self.sent_bytes = 0
        self.sent_events = 0
        self.largest_event = 0
        self.states: dict[str, Any] = {
            "membership": MembershipState(_JOB, "bench"),
            "monitor": View(Status(_JOB)),
        }
        self._random = random.Random(0)
        self._hosts = {
            f"gpu-node-{number:04}": f"10.1.{number // 250}.{number % 250}"
            for number in range(nodes)
        }
        self._members: dict[str, tuple[events.Member, ...]] = {}
        self._subscribers = Counter(
            [*subscriptions.for_agent("restart"), *subscriptions.for_launcher("restart")]
        )
        self._decided: deque[events.Event] = deque()
        self._now = 0.0
        self._ticked_at = 0.0
        self._seq = 0
        self._publish(
            events.JobSubmitted(_RUN, "train.py", mode="restart", max_nodes=nodes, nproc_per_node=8)
        )
        self._round(
            lambda node: [events.AgentJoined(node, _RUN, self._hosts[node], 1, RANKS_PER_NODE)]
        )
        self._start_ranks()

    @property
    def _attempt(self) -> Any:
        return self.states["membership"].log_state.attempt

    def restart(self) -> None:
        """Kill the last rank, so that all ranks fail, and start the next attempt."""
        self._reset_costs()
        failed = self._attempt
        self._publish(
            events.LastStepReported(_RUN, failed.generation, 100 * failed.generation, 1.0)
        )
        self._round(lambda node: [self._exit(member) for member in self._members[node]])
        self._start_ranks()
        assert self._attempt.generation > failed.generation
        assert self.states["monitor"].status.restart.failure.rank == len(failed.members) - 1

    def train(self, seconds: float) -> None:
        """Deliver only heartbeats and ticks."""
        self._reset_costs()
        for _ in range(round(seconds / RESTART_MODE_INTERVAL)):
            self._round(lambda _node: [], tick=membership.QUIET_TICK * 0.75)

    def _reset_costs(self) -> None:
        self.cpu_seconds = dict.fromkeys(_REDUCERS, 0.0)
        self.sent_bytes = 0
        self.sent_events = 0

    def _start_ranks(self) -> None:
        self._round(self._fork)
        self._round(lambda _node: [])
        size = len(self._hosts) * RANKS_PER_NODE
        assert len(self._attempt.members) == size
        usable = events.UsableSizes.divisors_of(size, "the global batch size is fixed")
        self._publish(events.UsableSizesReported(_RUN, self._attempt.generation, "batch", usable))

    def _fork(self, node: str) -> list[events.Event]:
        first_pid = self._random.randrange(1 << 22)
        self._members[node] = members = tuple(
            events.Member(
                worker=f"{node}-{local_rank}",
                incarnation=int((_EPOCH + self._now) * 1000) + self._random.randrange(100),
                node=node,
                pid=first_pid + local_rank,
                address=f"{self._hosts[node]}:{self._random.randrange(32768, 61000)}",
            )
            for local_rank in range(RANKS_PER_NODE)
        )
        started = [
            events.WorkerStarted(one.worker, one.incarnation, node, one.pid) for one in members
        ]
        return [*started, events.NodeReady(node, _RUN, members)]

    def _exit(self, member: events.Member) -> events.WorkerExited:
        process = member.worker, member.incarnation, member.node, member.pid
        step = 100 * self._attempt.generation
        if member == self._attempt.members[-1]:
            return events.WorkerExited(*process, code=-9, signal="SIGKILL", last_step=step)
        traceback = base64.encodebytes(self._random.randbytes(3000)).decode()
        error = events.RankError(
            "RuntimeError: Connection closed by peer", traceback, "c10d.py:1", communication=True
        )
        return events.WorkerExited(*process, code=1, last_step=step, error=error)

    def _round(self, reports: Callable[[str], Sequence[events.Event]], tick: float = _TICK) -> None:
        """Simulate one heartbeat interval, in which each node sends its reports and a heartbeat."""
        for node in self._hosts:
            self._now += RESTART_MODE_INTERVAL / len(self._hosts)
            for event in reports(node):
                self._publish(event)
            self._send_heartbeat(node)
            if self._now - self._ticked_at >= tick:
                self._ticked_at = self._now
                self._deliver(Tick)
            while self._decided:
                self._publish(self._decided.popleft())

    def _send_heartbeat(self, node: str) -> None:
        step = int(self._now)
        waits = events.Waits((events.WaitWindow(0.2),) * 4)
        ranks = tuple(
            events.WorkerHeartbeat(
                member.worker, member.incarnation, 0, step, 0, rss=1 << 30, waits=waits
            )
            for member in self._members.get(node, ())
        )
        progress = events.NodeProgress(step, 1.0, metrics={"loss": events.LoggedValue(1.0, step)})
        data = msgpack_codec.encode(
            events.NodeHeartbeat(node, memory_free=1 << 38, ranks=ranks, progress=progress)
        )
        self._deliver(lambda: msgpack_codec.decode(data, events.AREAS["heartbeat"]))

    def _publish(self, event: events.Event) -> None:
        self._seq += 1
        message = encode_event(_JOB, event, source="bench", id=None, trace="")
        size = len(message.data) + sum(
            len(f"{name}: {value}\r\n") for name, value in message.headers.items()
        )
        kind = events.kind_of(event)
        subscribers_per_node = self._subscribers[kind] + self._subscribers[kind.partition(".")[0]]
        self.sent_bytes += size * subscribers_per_node * len(self._hosts)
        self.sent_events += subscribers_per_node * len(self._hosts)
        self.largest_event = max(self.largest_event, size)
        stored = StoredMessage(message.subject, self._seq, message.headers, message.data)
        self._deliver(lambda: decode_event(stored).event)

    def _deliver(self, decode: Callable[[], Any]) -> None:
        at = _EPOCH + self._now
        for name, decide in _REDUCERS.items():
            started = time.process_time()
            decision = decide(
                self.states[name],
                ReducerInput(
                    _JOB, decode(), self._now, self._seq, publisher_time=at, broker_time=at
                ),
            )
            self.states[name] = decision.state
            self.cpu_seconds[name] += time.process_time() - started
            self._decided.extend(publication.event for publication in decision.publications)
