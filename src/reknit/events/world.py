"""Who takes part: decided by the membership service."""

from __future__ import annotations

from typing import Literal

from .common import Event, Evidence, Member


class WorldChanged(Event, frozen=True, tag="world.changed"):
    """The whole world. Appended with compare-and-set on the previous one: exactly one world can follow another."""

    generation: int
    run: str
    status: Literal["running", "paused", "finished"]
    members: tuple[Member, ...] = ()  # in ring order
    reason: str = ""
    evidence: tuple[Evidence, ...] = ()
    decided_by: str = ""
    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    awaiting: str = ""  # when paused: what is missing, in words
    leaving: tuple[str, ...] = ()  # members that shall get no slots from the next plan on
    restarts: int = 0  # job-wide restarts after failures so far
    planned: bool = False
    """Nobody of the world before is lost: who is linked in that one finishes its step there and goes over at a step
    boundary. False: the links of the world before are dead or in doubt."""
    apart: tuple[str, ...] = ()
    """Those of `removed` that live and were put out because no ring with them could be linked."""
    mode: Literal["restart", "ring"] = "ring"
    """In restart mode, a running world starts an attempt with `members` in rank order, and a paused world stops it."""
    first_generation: int = 1
    """In ring mode, no generation of this run before this number was running, so none of them has committed a step."""


class TargetsSet(Event, frozen=True, tag="world.targets"):
    """How many workers each node shall keep. Appended with compare-and-set on the previous one; the world stays."""

    run: str
    targets: dict[str, int] = {}
    """Node -> number of workers that its agent shall keep alive; a node that is not named keeps what it has."""
    reason: str = ""
    decided_by: str = ""
    spares: int = 0
    """How many of the job's workers are spares: where fewer are kept, so many spares stay, and actives go first."""


class WorkerRefused(Event, frozen=True, tag="world.refused"):
    """A worker or node is not let in, and why; the agent does not retry it blindly."""

    worker: str
    incarnation: int
    reason: str
    final: bool = True
