"""Generates the events of a run that lasts for hours or weeks, and stores them in a real broker."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Iterator

import nats

from reknit import events as ev
from reknit.bus.envelope import MSG_ID, encode_event
from reknit.bus.jetstream import parse_reply
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker, BrokerCredentials
from reknit.job.sampling.micro_batch_assignment import split

HOUR = 3600
MONTH = 30 * 24 * HOUR
JOB = "bench"
RUN = "r1"
RANKS_PER_NODE = 8
_CHECKPOINT_INTERVAL = 300
_FAILURE_INTERVAL = 8 * HOUR
# Before the last hour, only one of this many records is generated, which saves over 1 GB.
_LEDGER_STRIDE = 300
_UNACKNOWLEDGED = 200


class LongRun:
    """A run with a step per second, 12 checkpoints per hour, and a killed worker every 8 hours.

    In ring mode, the run also has a ledger record per step and an evaluation per hour.
    """

    def __init__(self, spec: ev.JobSubmitted, nodes: int) -> None:
        self.nodes = [f"n{number}" for number in range(nodes)]
        self._spec = spec
        self._workers = [f"{node}-{rank}" for node in self.nodes for rank in range(RANKS_PER_NODE)]
        self._ranges = split(len(self._workers), self._workers)
        self._members: dict[str, ev.Member] = {}
        self._kept: list[str] = []
        self._generation = 0
        self._step = 0

    def events(self, seconds: int) -> Iterator[ev.Event]:
        """Yield the events of the first seconds of the run."""
        is_ring = self._spec.mode == "ring"
        yield self._spec
        for node in self.nodes:
            yield ev.AgentJoined(node, RUN, "127.0.0.1", pid=1, nproc=RANKS_PER_NODE)
        yield from self._join_ring(self._workers) if is_ring else self._start_attempt()
        for step in (*range(0, seconds - HOUR, _LEDGER_STRIDE), *range(seconds - HOUR, seconds)):
            self._step = step
            if step and step % _FAILURE_INTERVAL == 0:
                yield from self._failure(step // _FAILURE_INTERVAL)
            if is_ring:
                yield self._record()
            if is_ring and step % HOUR == 0:
                yield from self._evaluation()
            if step % _CHECKPOINT_INTERVAL == 0:
                yield from self._checkpoint()

    def _record(self) -> ev.StepsCommitted:
        step = self._step
        slots = len(self._workers)
        return ev.StepsCommitted(
            RUN,
            step,
            step,
            self._generation,
            self._ranges,
            slots,
            (step,),
            loss=1.0,
            times={20: 1},
            seconds=1.0,
        )

    def _evaluation(self) -> Iterator[ev.Event]:
        name = f"evaluation-{self._step}"
        yield ev.EvaluationFinished(RUN, name, self._step, self._workers[0], means={"loss": 1.0})

    def _checkpoint(self) -> Iterator[ev.Event]:
        name = f"{RUN}-{self._step}.{self._generation}"
        self._kept.append(name)
        yield ev.CheckpointCommitted(
            name, self._step, f"{self._spec.checkpoint_dir}/{name}", 1 << 30, 5.0
        )
        if len(self._kept) > self._spec.checkpoint_keep:
            yield ev.CheckpointDeleted(self._kept.pop(0))

    def _failure(self, number: int) -> Iterator[ev.Event]:
        rank = number % len(self._workers)
        victim = self._members.pop(self._workers[rank])
        yield self._exit(victim, is_killed=True)
        yield ev.Alert("worker-lost", victim.worker, "raised", "warning", "killed", number=number)
        if self._spec.mode == "ring":
            yield ev.WorkerDying(victim.worker, victim.incarnation, victim.node, victim.pid)
            yield from self._rebuild_ring(removed=(victim.worker,))
            yield from self._join_ring([victim.worker])
        else:
            self._generation += 1
            yield ev.WorldChanged(self._generation, RUN, "paused", mode="restart")
            yield ev.LastStepReported(RUN, self._generation - 1, self._step, idle_seconds=0.0)
            yield from (self._exit(member, is_killed=False) for member in self._members.values())
            yield ev.WorkerFailed(
                victim.worker, victim.incarnation, "SIGKILL", "", self._step, rank=rank
            )
            self._members.clear()
            yield from self._start_attempt()
        yield ev.Alert(
            "worker-lost", victim.worker, "cleared", "warning", "replaced", number=number
        )

    def _exit(self, member: ev.Member, *, is_killed: bool) -> ev.WorkerExited:
        process = (member.worker, member.incarnation, member.node, member.pid)
        code, signal = (-9, "SIGKILL") if is_killed else (-15, "SIGTERM")
        return ev.WorkerExited(
            *process,
            code,
            signal,
            last_step=self._step,
            expected=not is_killed,
            worked_seconds=float(_FAILURE_INTERVAL),
        )

    def _start(self, worker: str) -> ev.WorkerStarted:
        incarnation = self._generation + 1
        address = f"127.0.0.1:{self._workers.index(worker) + 1}"
        member = ev.Member(
            worker, incarnation, worker.rpartition("-")[0], pid=incarnation, address=address
        )
        self._members[worker] = member
        return ev.WorkerStarted(worker, incarnation, member.node, member.pid)

    def _start_attempt(self) -> Iterator[ev.Event]:
        yield from map(self._start, self._workers)
        members = tuple(self._members.values())
        for node in self.nodes:
            yield ev.NodeReady(
                node, RUN, tuple(member for member in members if member.node == node)
            )
        self._generation += 1
        restarts = self._step // _FAILURE_INTERVAL
        yield ev.WorldChanged(
            self._generation,
            RUN,
            "running",
            members,
            mode="restart",
            restarts=restarts,
            worked_seconds=float(self._step),
            restarts_without_progress=min(restarts, 1),
        )
        for milestone in ("setup", "restore", "first_step", "repeated_steps"):
            yield ev.MilestoneReached(RUN, self._generation, milestone, self._step)

    def _join_ring(self, workers: list[str]) -> Iterator[ev.Event]:
        terms = ev.RunConfiguration(
            slots=len(self._workers), micro_batch=1, samples=10**9, epochs=1, seed=0
        )
        for worker in workers:
            yield self._start(worker)
            member = self._members[worker]
            yield ev.WorkerRegistered(
                worker, member.incarnation, member.node, RUN, member.pid, member.address, terms
            )
            if self._generation:
                yield ev.WorkerCaughtUp(worker, member.incarnation, self._generation, self._step)
        yield from self._rebuild_ring(added=tuple(workers))

    def _rebuild_ring(
        self, *, added: tuple[str, ...] = (), removed: tuple[str, ...] = ()
    ) -> Iterator[ev.Event]:
        self._generation += 1
        members = tuple(self._members.values())
        slots = len(self._workers)
        yield ev.WorldChanged(
            self._generation, RUN, "running", members, added=added, removed=removed
        )
        yield ev.ShardsPlanned(self._generation, 1, slots, split(slots, list(self._members)))
        for member in members:
            yield ev.RingLinked(member.worker, member.incarnation, self._generation, self._step)
        yield ev.RingRecovered(members[0].worker, self._generation, self._step, seconds=0.1)


class UnsyncedBroker(Broker):
    """The embedded broker without `fsync`, so that it can store a month of events in seconds."""

    def _config(self, port: int, credentials: BrokerCredentials) -> str:
        config = json.loads(super()._config(port, credentials))
        del config["jetstream"]["sync_interval"]
        return json.dumps(config)


async def store(endpoint: Endpoint, events: Iterable[ev.Event]) -> None:
    """Append events to the existing streams.

    Unlike `Bus.publish`, this does not wait for each acknowledgment.
    """
    client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
    try:
        remaining = iter(events)
        while batch := list(itertools.islice(remaining, _UNACKNOWLEDGED)):
            messages = []
            for event, repeats in itertools.groupby(batch):
                message = encode_event(JOB, event, source="bench", id=None, trace="")
                del message.headers[MSG_ID]
                messages += [message for _ in repeats]
            last_of_stream = {
                isinstance(event, ev.StepsCommitted): index for index, event in enumerate(batch)
            }
            for index, message in enumerate(messages):
                if index in last_of_stream.values():
                    parse_reply(
                        await client.request(
                            message.subject, message.data, 60, headers=message.headers
                        )
                    )
                else:
                    await client.publish(message.subject, message.data, headers=message.headers)
    finally:
        await client.close()
