"""Assigns the micro-batches of a step to the members of a ring, according to their speeds.

A *plan* gives each worker a contiguous range of slots. With 8 slots, two equal workers get 0..3 and
4..7. If the second turns out to take three times as long, a new plan assigns 0..5 and 6..7.

A decision takes effect only after it is stored in the event log. A restarted service therefore
repeats it, and compare-and-set lets only one of two concurrent instances succeed.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence

import xxhash

from reknit._utils.formatting import format_count
from reknit.bus.reducer_types import (
    Decision,
    Publication,
    ReducerInput,
    Tick,
    not_yet_requested,
)
from reknit.config.hosts import speed_of
from reknit.events import (
    AgentJoined,
    CheckpointRestored,
    DrainRequested,
    Event,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    Member,
    NodeHeartbeat,
    Range,
    ServerHeartbeat,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.leases.state import Leases, apply_event
from reknit.job.run import lifecycle
from reknit.job.sampling.micro_batch_assignment import shares, split
from reknit.job.sampling.sample_order import known_schedule

from .leases import grant_leases

SMOOTHING = 0.2  # The weight of one heartbeat in the moving average, which covers about a second.
CHECK_SECONDS = 5.0  # Between two checks of whether a rebalancing would save time.
MIN_GAIN = 0.10  # The fraction of the compute time that a new split must save.
MIN_SAVING = 0.001  # A saving of fewer seconds is measurement noise.
# A rebalancing needs a gain in consecutive checks, and doubles their number. This prevents
# oscillation when a worker speeds up after getting less work. A check without a gain subtracts one.
MIN_CHECKS = 3
MAX_CHECKS = 24
STRAGGLER_FACTOR = 1.5  # A worker that is this much slower than its peers' median is named.

_Key = tuple[str, int]  # A worker's ID and incarnation.


class ShardsState:
    """One job's assignments, derived from its event log and from heartbeats, without any I/O."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.leases = Leases()
        # The speeds relative to a typical worker, from labels and earlier plans, by node and then
        # by worker. The entry "" applies to a node's new workers. They outlive a run.
        self._speeds: defaultdict[str, dict[str, float]] = defaultdict(dict)
        self._registered: dict[str, WorkerRegistered] = {}
        self._plan_seq = self._granted_seq = 0  # For compare-and-set.
        self._start_run("")

    def _start_run(self, run: str) -> None:
        self._run = run
        self._is_over = False
        self._world: WorldChanged | None = None
        self._world_trace = ""
        self._members: dict[_Key, Member] = {}  # In ring order.
        self._synced: set[_Key] = set()  # The members that have the training state.
        self._leaving: set[_Key] = set()
        self._slots = 0
        self.plan: ShardsPlanned | None = None
        # The rest is not in the event log, so a restarted service starts without it.
        self._slot_seconds: dict[_Key, float] = {}
        self._checked_at = float("-inf")
        self._checks_with_gain = 0
        self._required_checks = MIN_CHECKS
        self._requested_at: dict[str, float] = {}

    def is_quiet(self) -> bool:
        """Return whether the job has nothing to assign, so that it needs no ticks or heartbeats."""
        return not (self._world or self.leases.leases)

    def decide(self, input_: ReducerInput) -> Decision[ShardsState]:
        """Apply an event, heartbeat or tick, and return the events to publish."""
        event = input_.event
        match event:
            case WorkerHeartbeat():
                self._measure(event)
                return Decision(self)
            case NodeHeartbeat() | ServerHeartbeat():
                return Decision(self)
            case Event():
                self._apply(event, input_)
                self.leases = apply_event(self.leases, event)
        if not input_.live:
            return Decision(self)

        publications = grant_leases(self.leases, self._job, self._granted_seq)
        reason = ""
        if plan := self._next_plan(input_):
            ranges = ", ".join(
                f"{share.worker} {share.first}..{share.end - 1}"
                for share in plan.ranges
                if _size(share)
            )
            reason = f"plan {plan.generation}.{plan.version}: {ranges} ({plan.reason})"
            digest = xxhash.xxh3_64_hexdigest(repr(plan.ranges).encode())
            message_id = f"plan/{self._job}/{plan.generation}/{plan.version}/{digest}"
            # A later version may follow hours after the membership change.
            trace = self._world_trace if plan.version == 1 else ""
            publications.insert(
                0, Publication(plan, message_id, self._plan_seq, trace, span="assign slots")
            )
        # Each input repeats the decision until its event is stored, so omit recently queued events.
        new, self._requested_at = not_yet_requested(publications, self._requested_at, input_.now)
        return Decision(self, new, reason if new else "")

    def _apply(self, event: Event, input_: ReducerInput) -> None:
        match event:
            case JobSubmitted() if lifecycle.is_run_start(event, self._run, over=self._is_over):
                self._start_run(event.run)
            case JobFinished() if lifecycle.is_run_end(event, self._run, over=self._is_over):
                self._is_over = True
            case AgentJoined() if speed := speed_of(event.labels):
                self._speeds[event.node] = {"": speed}
            case WorkerRegistered():
                self._registered[event.worker] = event
                self._find_slots()  # After a log loss, the membership precedes the registrations.
            case WorldChanged(mode="ring"):
                self._on_world(event, input_.trace)
            case WorkerCaughtUp() if _key(event) in self._members:
                self._synced.add(_key(event))
            case CheckpointRestored(run=self._run):
                self._synced.update(key for key in self._members if key[0] == event.worker)
            case WorkerLeaving():
                self._leaving.add(_key(event))
            case DrainRequested(replace=False):  # A replaced worker has slots until it leaves.
                processes: list[Member | WorkerRegistered] = [
                    *self._members.values(),
                    *self._registered.values(),
                ]
                self._leaving.update(
                    _key(each) for each in processes if event.target in (each.worker, each.node)
                )
            case ShardsPlanned():
                self._plan_seq = max(self._plan_seq, input_.seq)
                self._on_planned(event)
            case LeaseGranted():
                self._granted_seq = max(self._granted_seq, input_.seq)

    def _on_world(self, world: WorldChanged, trace: str) -> None:
        if world.run != self._run:
            self._start_run(world.run)
        if self._world and world.generation <= self._world.generation:
            return
        self._world, self._world_trace = world, trace
        self._members = members = {_key(member): member for member in world.members}
        self._synced.intersection_update(members)
        if world.status == "running" and not self._synced:
            self._synced.update(members)  # All receive the same state before their first step.
        self._leaving = {key for key in members if key in self._leaving or key[0] in world.leaving}
        self._slot_seconds = {
            key: each for key, each in self._slot_seconds.items() if key in members
        }
        self._checks_with_gain = 0
        self._find_slots()

    def _find_slots(self) -> None:
        for name, _ in self._members:
            if self._slots:
                return
            event = self._registered.get(name)
            if event and event.run == self._run and known_schedule(event.terms):
                self._slots = event.terms.slots

    def _on_planned(self, plan: ShardsPlanned) -> None:
        latest = self.plan
        if latest and (plan.generation, plan.version) <= (latest.generation, latest.version):
            return
        self.plan = plan
        if self._world and self._world.generation == plan.generation:
            by_node = defaultdict(list)
            for member in self._world.members:
                if speed := plan.speeds.get(member.worker):
                    by_node[member.node].append(speed)
                    self._speeds[member.node] |= {
                        member.worker: speed,
                        "": statistics.median(by_node[member.node]),
                    }

    def _measure(self, heartbeat: WorkerHeartbeat) -> None:
        # The all-reduce makes all step times equal, so only the compute time shows a speed.
        key, seconds = _key(heartbeat), heartbeat.compute_seconds
        is_current = self._world and heartbeat.generation == self._world.generation
        if is_current and key in self._members and heartbeat.slots and seconds > 0:
            mean = self._slot_seconds.get(key, seconds)
            self._slot_seconds[key] = mean + SMOOTHING * (seconds - mean)

    def _next_plan(self, input_: ReducerInput) -> ShardsPlanned | None:
        """Return a plan for a new generation, for other eligible workers, or for other speeds."""
        world, plan, slots = self._world, self.plan, self._slots
        if self._is_over or not (slots and world and world.members) or world.status != "running":
            return None
        groups: dict[str, list[str]] = {"syncing": [], "leaving": [], "spare": [], "active": []}
        for key, member in self._members.items():
            status = "leaving" if key in self._leaving else member.role
            groups[status if key in self._synced else "syncing"].append(member.worker)
        # Only the first plan of a generation needs a fallback.
        active = groups["active"]
        workers = active or groups["spare"] or groups["leaving"] or groups["syncing"]

        ranges: tuple[Range, ...] = ()
        speeds: dict[str, float] = {}
        if not plan or plan.generation != world.generation:
            version, cause = 1, f"generation {world.generation}"
        elif active and active != (planned := [share.worker for share in plan.ranges]):
            version, cause = plan.version + 1, _describe_difference(planned, active)
        elif isinstance(input_.event, Tick) and (better := self._rebalance(plan, input_.now)):
            version = plan.version + 1
            ranges, speeds, cause = better
        else:
            return None

        notes = []
        if not ranges:
            ranges = split(slots, workers)
            seconds = {member.worker: 1 / self._known_speed(member) for member in world.members}
            if weighted := faster_split(ranges, seconds):
                ranges = weighted
                notes.append("weighted by known speeds")
        if not active:
            notes.append("no active worker is eligible")
        notes += [
            f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} {state}"
            for state, names in groups.items()
            if names and names != workers
        ]
        reason = "; ".join([cause, _describe_size(ranges), *notes])
        return ShardsPlanned(world.generation, version, slots, ranges, reason, speeds)

    def _known_speed(self, member: Member) -> float:
        speeds = self._speeds.get(member.node, {})
        return speeds.get(member.worker) or speeds.get("", 1.0)

    def _rebalance(
        self, plan: ShardsPlanned, now: float
    ) -> tuple[tuple[Range, ...], dict[str, float], str] | None:
        """Return new ranges, the measured speeds and a reason, once enough checks show a gain."""
        if now - self._checked_at < CHECK_SECONDS:
            return None
        self._checked_at = now
        measured = {name: seconds for (name, _), seconds in self._slot_seconds.items()}
        better = None
        if all(share.worker in measured for share in plan.ranges if _size(share)):
            known = {each.worker: self._known_speed(each) for each in self._members.values()}
            typical = statistics.median_low(measured[name] * known[name] for name in measured)
            seconds = {name: measured.get(name, typical / known[name]) for name in known}
            better = faster_split(plan.ranges, seconds)
        if not better:
            self._checks_with_gain = 0
            self._required_checks = max(MIN_CHECKS, self._required_checks - 1)
            return None

        self._checks_with_gain += 1
        if self._checks_with_gain < self._required_checks:
            return None
        self._checks_with_gain = 0
        self._required_checks = min(MAX_CHECKS, 2 * self._required_checks)
        speeds = {name: float(f"{typical / measured[name]:.3g}") for name in measured}
        return better, speeds, _describe_rebalancing(plan.ranges, better, seconds)


def faster_split(
    current: Sequence[Range], seconds: Mapping[str, float]
) -> tuple[Range, ...] | None:
    """Return the best split for the workers' `seconds` per slot, if it saves enough time."""
    slots = current[-1].end
    workers = [share.worker for share in current]
    best = split(slots, workers, shares(slots, [seconds[worker] for worker in workers]))
    before = _compute_seconds(current, seconds)
    saving = before - _compute_seconds(best, seconds)
    return best if saving >= MIN_SAVING and saving / before > MIN_GAIN else None


def _key(
    process: Member | WorkerRegistered | WorkerCaughtUp | WorkerLeaving | WorkerHeartbeat,
) -> _Key:
    return process.worker, process.incarnation


def _size(share: Range) -> int:
    return share.end - share.first


def _compute_seconds(ranges: Sequence[Range], seconds: Mapping[str, float]) -> float:
    return max(_size(share) * seconds[share.worker] for share in ranges)


def _describe_rebalancing(
    current: Sequence[Range], better: Sequence[Range], seconds: Mapping[str, float]
) -> str:
    ms = {share.worker: seconds[share.worker] * 1e3 for share in current}
    saving = (
        f"compute time per step drops from {_compute_seconds(current, ms):.0f} to "
        f"{_compute_seconds(better, ms):.0f} ms"
    )
    *others, slowest = sorted(ms, key=lambda worker: (ms[worker], worker))
    typical = statistics.median(ms[worker] for worker in others)
    if ms[slowest] < STRAGGLER_FACTOR * typical:
        return f"rebalanced by measured speed: {saving}"
    rank = list(ms).index(slowest)
    return (
        f"{slowest} takes {ms[slowest]:.0f} ms per slot and the others {typical:.0f} ms, so it "
        f"gets {_size(better[rank])} of {better[-1].end} slots instead of {_size(current[rank])}; "
        f"{saving}"
    )


def _describe_size(ranges: Sequence[Range]) -> str:
    size = f"{format_count(len(ranges), 'worker')}, {ranges[-1].end} slots"
    idle = sum(not _size(share) for share in ranges)
    if idle == 1:
        return f"1 worker has no slots: {size}; it is a spare"
    return f"{idle} workers have no slots: {size}; they are spares" if idle else size


def _describe_difference(before: Sequence[str], after: Sequence[str]) -> str:
    clauses = []
    if added := ", ".join(worker for worker in after if worker not in before):
        clauses.append(f"{added} caught up")
    if removed := ", ".join(worker for worker in before if worker not in after):
        clauses.append(f"no more slots for {removed}")
    return "; ".join(clauses) or "the ring order changed"
