"""Events that the membership service publishes to define which workers take part in a job."""

from __future__ import annotations

from typing import Literal

from .common import Event, Evidence, Layout, Member, Mode
from .numerics import NumericalChecks
from .sizes import SizeLimits


class WorldChanged(Event, frozen=True, tag="world.changed"):
    """Announces a change in the set of workers that take part in a job.

    The event lists all current workers and increments the generation number. It is appended with
    compare-and-set on the previous `world.changed` event, so each generation has exactly one
    successor.

    `mode` and `status` determine the effect:

    * Ring mode: The members train (`running`), or keep their processes and wait (`paused`).
    * Restart mode: All ranks start in the order of `members` (`running`), or stop (`paused`). A
      pause with `missing_nodes` is followed by the end of the run instead of another attempt.
    * Both modes: `finished` means that the members have ended the run.
    """

    # Number of this membership. It increases with each membership change.
    generation: int
    # ID of the run that this membership belongs to.
    run: str
    # Whether the members train (`running`), wait for more workers (`paused`), or have ended the run
    # (`finished`).
    status: Literal["running", "paused", "finished"]
    # The workers of this generation, in ring order.
    members: tuple[Member, ...] = ()
    # Human-readable description of the cause of the change.
    reason: str = ""
    # The observations that caused the change.
    evidence: tuple[Evidence, ...] = ()
    # ID of the membership service instance that published the event.
    decided_by: str = ""
    # IDs of the workers that were removed since the previous generation.
    removed: tuple[str, ...] = ()
    # IDs of the workers that were added since the previous generation.
    added: tuple[str, ...] = ()
    # If the job is paused, a description of what it is waiting for.
    awaiting: str = ""
    # If the job pauses after repeated failures, the start of the next attempt, as Unix time on the
    # broker's clock.
    retry_at: float | None = None
    # Members that are draining and get no micro-batches in the next assignment.
    leaving: tuple[str, ...] = ()
    # Total number of restarts after failures so far.
    restarts: int = 0
    # Whether the membership changed gracefully, that is, without losing a worker to a failure. If
    # true, the workers finish their current step before they switch to the new all-reduce ring. If
    # false, the connections of the old ring may be broken.
    planned: bool = False
    # The workers in `removed` that are alive, but were evicted because the ring could not connect
    # to them.
    partitioned: tuple[str, ...] = ()
    # The recovery mode of the run. In restart mode, the status `running` starts all ranks in the
    # order of `members`, and `paused` stops them.
    mode: Mode = "ring"
    # Restart mode: `join_timeout` has expired, so the run saves and ends.
    missing_nodes: bool = False
    # In ring mode, the earliest generation in which this run can have committed a training step.
    first_generation: int = 1
    # Restart mode: how the ranks check their state.
    numerical_checks: NumericalChecks = NumericalChecks()
    # Restart mode: the limits on the world size, including the sizes at which attempts have failed.
    size_limits: SizeLimits = SizeLimits()
    # Restart mode: the name and the address of each node that runs no ranks, but may hold parts of
    # a snapshot.
    snapshot_spares: tuple[tuple[str, str], ...] = ()
    # Restart mode: the time for which the run's earlier attempts were training.
    worked_seconds: float = 0.0
    # Restart mode: the number of failures since the run last made progress.
    restarts_without_progress: int = 0
    # Restart mode: the sequence numbers of the `node.ready` events of the nodes that were spares
    # when the previous attempt started. A replay that skips old events must still read them.
    spare_announcements: tuple[int, ...] = ()


class ResizePlanned(Event, frozen=True, tag="world.planned"):
    """Announces the layout after a planned resize in restart mode, while the ranks still train."""

    run: str
    # The generation of the running attempt.
    generation: int
    # Empty if there is nothing to prepare, for example because the joining node has left.
    layout: Layout
    # Whether all nodes are prepared, so that the ranks may stop.
    ready: bool = False


class GrowthDeferred(Event, frozen=True, tag="world.deferred"):
    """A job in restart mode keeps its current size, although further nodes are ready."""

    run: str
    # The generation of the running attempt.
    generation: int
    nodes: tuple[str, ...]
    reason: str
    # Unix time on the broker's clock, or None until the attempt has completed a step.
    until: float | None = None


class TargetsSet(Event, frozen=True, tag="world.targets"):
    """Sets the desired number of workers per node, without changing the membership.

    The event is appended with compare-and-set on the previous `world.targets` event.
    """

    run: str
    targets: dict[str, int] = {}
    """Maps nodes to the number of workers that their agents should run.

    Unlisted nodes keep their current number.
    """
    reason: str = ""
    decided_by: str = ""
    spares: int = 0
    """Number of the job's workers that are spares.

    Scaling down removes active workers first and keeps these.
    """


class WorkerRefused(Event, frozen=True, tag="world.refused"):
    """Reports that a worker or node was not admitted to the job.

    If `final` is true, it does not try again.
    """

    worker: str
    incarnation: int
    reason: str
    final: bool = True
