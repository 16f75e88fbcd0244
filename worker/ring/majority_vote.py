"""Whose bits are right when the members of a ring, which must all have the same, do not: pure.

    verdict = weigh("weights", "step 41", [Ballot(worker, digest, vouched), …])

Each member says which digest it has. Members are witnesses, and a witness counts only for what it knows by itself:

* who has received its state from a peer since it was last compared (`vouched` is False) repeats what that peer had:
  such members that agree with each other are one witness, and none at all beside one who was compared;
* who has not told its digest is asked before anything is decided that it could turn.

A digest is right when more than half of the witnesses have it. Otherwise nobody can tell, and that is said (`Diverged`)
rather than guessed: one silent wrong bit is worse than a crash.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Sequence
from typing import Literal

from reknit.runtime.errors import ReknitError

What = Literal["result", "weights", "state"]
"""result: of a step, by its chain; weights: parameters and buffers; state: these and the optimizer's tensors."""


class Diverged(ReknitError):
    """Members of one ring hold different bits and nothing tells which are right: the run must not go on with them."""


@dataclasses.dataclass(frozen=True, slots=True)
class Ballot:
    """What one member says."""

    worker: str  # who
    digest: int  # of what is compared; 0: not told yet
    vouched: bool = True  # it was compared equal, or has its state from nobody, since it last received one
    sketch: int = 0  # a byte each from eight places of what is compared; 0: not told


@dataclasses.dataclass(frozen=True, slots=True)
class Wrong:
    """A member whose bits are not the right ones."""

    worker: str  # who
    what: What  # what was compared
    digest: int  # its digest
    right: int  # the digest that the others have
    # how that is known: the `majority` has another, and so nearly everywhere that it is the `script`'s doing; or its
    # `own` copy of a result changed while it was stored.
    by: Literal["majority", "own", "script"]

    def words(self, step: int) -> str:
        """Say what was found about the member in this step."""
        if self.by == "own":
            return f"{self.worker} found its own {_PLURAL[self.what]} changed in step {step}"
        why = ", which its script has made" if self.by == "script" else ""
        return f"{self.worker} held {_OTHER[self.what]} in step {step} than the majority{why}"


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """What came of it."""

    right: int = 0  # the right digest, 0 if nobody told one or some must be asked first
    wrong: tuple[Wrong, ...] = ()  # members that have another
    ask: tuple[str, ...] = ()  # members that must tell theirs before it can be decided; then nothing else is said


def weigh(what: What, where: str, ballots: Sequence[Ballot]) -> Verdict:
    """Decide which digest is right; `where`, in words, is for the error.

    Raises `Diverged` if digests differ and no majority tells which is right.
    """
    told = {b.digest for b in ballots if b.digest}
    if len(told) <= 1:
        return Verdict(right=next(iter(told), 0))
    silent = tuple(b.worker for b in ballots if not b.digest)
    counts = collections.Counter(b.digest for b in ballots if b.digest and b.vouched)
    for digest in told:  # All unverified copies of one state count as a single vote.
        counts[digest] = counts[digest] or 1
    right, count = max(counts.items(), key=lambda item: item[1])
    if 2 * count <= sum(counts.values()) + len(silent):
        if silent:
            return Verdict(ask=silent)
        said = ", ".join(f"{b.worker} {b.digest:016x}" for b in ballots if b.digest)
        raise Diverged(
            f"the workers hold different {_PLURAL[what]} {where} and no majority says which is right ({said})",
            hint="none of it was committed: the run goes back to its last checkpoint",
        )
    return Verdict(
        right=right,
        wrong=tuple(
            Wrong(b.worker, what, b.digest, right, _whose(b, right, ballots))
            for b in ballots
            if b.digest not in (0, right)
        ),
    )


def _whose(wrong: Ballot, right: int, ballots: Sequence[Ballot]) -> Literal["majority", "script"]:
    """A bit that flips changes one place of eight; where most differ, the script has done something else."""
    others = next((b.sketch for b in ballots if b.digest == right and b.sketch), 0)
    places = sum(a != b for a, b in zip(wrong.sketch.to_bytes(8), others.to_bytes(8), strict=True))
    return "script" if wrong.sketch and others and places >= _MOST_PLACES else "majority"


def minority(what: What, where: str, ballots: Sequence[Ballot]) -> tuple[Wrong, ...]:
    """As `weigh`, for what nobody is asked for: where no majority tells who is right, nobody is said to be wrong."""
    try:
        return weigh(what, where, ballots).wrong
    except Diverged:
        return ()


_MOST_PLACES = 5
_PLURAL: dict[What, str] = {"result": "results", "weights": "weights", "state": "states"}
_OTHER: dict[What, str] = {"result": "another result", "weights": "other weights", "state": "another state"}
