"""The part of `LogState` that determines when a run in restart mode may admit more nodes.

An *attempt* is one launch of all ranks. `restart.growth` updates these records, and has an example.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from reknit.events import GrowthDeferred


class Arrivals(NamedTuple):
    """The first and the latest time at which a series of nodes has joined."""

    first: float
    latest: float


@dataclasses.dataclass(frozen=True, slots=True)
class Growth:
    """What the resizes of a run have cost, from which `restart.growth` decides when it may grow.

    Each resize adds to a backoff: the seconds for which the job must train before it restarts to
    admit more nodes. Times are on the broker's clock.
    """

    # --- Carried over from one attempt to the next ---
    # The latest measured time from the start of the ranks until they train.
    setup_seconds: float = 0.0
    # The seconds of backoff that remained when the previous attempt ended. A negative value is a
    # credit: after 100 s of training against a backoff of 60 s, it is -40. The initial credit is
    # unlimited, so the first growth has no backoff.
    carried_backoff: float = float("-inf")
    # The number of attempts that have rejected their size since the job last trained with a new
    # node.
    rejections: int = 0
    # The nodes that were admitted since the backoff last expired.
    new_nodes: frozenset[str] = frozenset()
    # Whether one of `new_nodes` had left before the latest attempt started.
    was_flapping: bool = False
    # The nodes that have been waiting since before the backoff started.
    stable_spares: frozenset[str] = frozenset()
    # The nodes that were waiting at the latest request to scale, restart or drain. They are
    # admitted despite the backoff.
    requested: frozenset[str] = frozenset()

    # --- Set when the latest attempt starts ---
    # Whether the attempt's start was a resize. Other starts add no backoff.
    follows_resize: bool = False
    # The seconds without training before the attempt started.
    downtime: float = 0.0
    # The multiple of the cost of the attempt's start that counts toward the backoff.
    cost_factor: int = 1

    # --- Reset when the latest attempt starts, and updated by later events ---
    # Whether the attempt has reported its first step.
    has_stepped: bool = False
    # When the ended attempt stopped training, which precedes any hang or timeout.
    stopped_at: float | None = None
    # Whether the job has waited for missing nodes or for a retry after the attempt.
    has_waited: bool = False
    # The attempt's nodes that have left or were lost, even if they have returned.
    departed: frozenset[str] = frozenset()
    # The latest series of joining nodes, which one restart should admit together.
    arrivals: Arrivals | None = None
    # The latest published explanation of why growth is deferred.
    announced: GrowthDeferred | None = None
    # The number of such explanations, which makes their message IDs unique.
    announcements: int = 0
