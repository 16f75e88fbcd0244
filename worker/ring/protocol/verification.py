"""Detects silent data corruption and identifies the faulty worker, by comparing digests.

Each worker hashes its weights after its last micro-batch of a step, and the step is committed only
if all digests are equal. A worker that has no micro-batches compares its digest before it applies
the all-reduce result. After a mismatch, `majority_vote` determines the correct state during
recovery. For redundant computation, see ``audit_state``.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Sequence
from typing import Literal

from reknit._utils.errors import ReknitError

# ------------------------------------------------------------------------------------ Majority vote

# What a digest covers: a step's result, the parameters and buffers, or the optimizer's tensors.
Subject = Literal["result", "weights", "state"]

# The number of differing sketch bytes, out of eight, that a bit flip cannot explain.
_SCRIPT_THRESHOLD = 5

_PLURAL: dict[Subject, str] = {"result": "results", "weights": "weights", "state": "states"}
_DIFFERENT: dict[Subject, str] = {
    "result": "a different result",
    "weights": "different weights",
    "state": "a different state",
}

# Explains the cause of different weights that neither a resync nor a restart removes.
UPDATE_HINT = (
    "the optimizer step and gradient clipping must give bitwise identical results on all "
    "workers; if the weights differ repeatedly, use a single GPU or CPU model and call "
    "torch.use_deterministic_algorithms(True)"
)


class Diverged(ReknitError):
    """Raised when the workers' training states differ and no majority shows which is correct."""


@dataclasses.dataclass(frozen=True, slots=True)
class Ballot:
    """One worker's digest, which counts as its vote when the workers' states are compared.

    Attributes:
        digest: 0 if the member has not computed it.
        verified: False if the member has received its state and has not compared it since.
        sketch: One byte from each of eight regions of the data, or 0 if unknown.
    """

    worker: str
    digest: int
    verified: bool = True
    sketch: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Mismatch:
    """Describes a worker whose state digest differs from the correct digest.

    Attributes:
        right: The correct digest.
        by: The evidence. "majority": the member was outvoted. "script": it was outvoted, and its
            data differs almost everywhere, which indicates the script. "own": it found that a
            result had changed in its own memory.
    """

    worker: str
    what: Subject
    digest: int
    right: int
    by: Literal["majority", "own", "script"]

    def describe(self, step: int) -> str:
        """Describe the mismatch for a log message."""
        if self.by == "own":
            return (
                f"{self.worker} detected corruption of its own {_PLURAL[self.what]} in step {step}"
            )
        cause = ", caused by its script" if self.by == "script" else ""
        return f"{self.worker} had {_DIFFERENT[self.what]} than the majority in step {step}{cause}"


@dataclasses.dataclass(frozen=True, slots=True)
class VoteResult:
    """The outcome of `majority_vote`.

    Attributes:
        right: The correct digest, or 0 if it is not known.
        need_digest: If not empty, the vote is undecided until these members have voted.
    """

    right: int = 0
    wrong: tuple[Mismatch, ...] = ()
    need_digest: tuple[str, ...] = ()


def majority_vote(subject: Subject, where: str, ballots: Sequence[Ballot]) -> VoteResult:
    """Find the digest that more than half of the workers have, and the workers that disagree.

    A worker whose state was copied from a peer and not verified since is not an independent voter.
    Such workers with the same digest count as one voter, and they do not count at all if a verified
    worker has that digest. `subject` and `where` describe the compared data in the results and the
    error message.

    Raises:
        Diverged: The digests differ, all workers have voted, and there is no majority.
    """
    digests = {ballot.digest for ballot in ballots if ballot.digest}
    if len(digests) <= 1:
        return VoteResult(right=next(iter(digests), 0))
    missing = tuple(ballot.worker for ballot in ballots if not ballot.digest)
    counts = collections.Counter(
        ballot.digest for ballot in ballots if ballot.digest and ballot.verified
    )
    for digest in digests:
        counts.setdefault(digest, 1)

    right, count = counts.most_common(1)[0]
    voters = counts.total() + len(missing)
    if 2 * count <= voters:
        if missing:
            return VoteResult(need_digest=missing)
        votes = ", ".join(
            f"{ballot.worker} {ballot.digest:016x}" for ballot in ballots if ballot.digest
        )
        raise Diverged(
            f"the workers have different {_PLURAL[subject]} {where}, and there is no majority "
            f"({votes})",
            hint=(
                "the step was not committed, and the run resumes from its latest checkpoint; "
                f"{UPDATE_HINT}"
            ),
        )

    outvoted = [ballot for ballot in ballots if ballot.digest not in (0, right)]
    mismatches = tuple(
        Mismatch(ballot.worker, subject, ballot.digest, right, _cause(ballot, right, ballots))
        for ballot in outvoted
    )
    return VoteResult(right, mismatches)


def find_minority(subject: Subject, where: str, ballots: Sequence[Ballot]) -> tuple[Mismatch, ...]:
    """Return the mismatches with the majority, or an empty tuple if there is no majority."""
    try:
        return majority_vote(subject, where, ballots).wrong
    except Diverged:
        return ()


def _cause(wrong: Ballot, right: int, ballots: Sequence[Ballot]) -> Literal["majority", "script"]:
    """Attribute a mismatch to the script if the data differs in too many regions for a bit flip."""
    sketches = [ballot.sketch for ballot in ballots if ballot.digest == right and ballot.sketch]
    if not sketches or not wrong.sketch:
        return "majority"

    difference = (wrong.sketch ^ sketches[0]).to_bytes(8)
    differing_regions = len(difference) - difference.count(0)
    return "script" if differing_regions >= _SCRIPT_THRESHOLD else "majority"


# ----------------------------------------------------------------------------------- Weight digests


@dataclasses.dataclass(slots=True)
class WeightsCheck:
    """The latest digest of this worker's weights, and the outcomes of comparing it with peers.

    Attributes:
        enabled: This is the same on all workers of a run.
        step: The step that the digest belongs to, if there is a valid digest.
        digest: The digest of the parameters and buffers.
        sketch: See `WeightsDigest.sketch`.
        state: The digest of the optimizers' tensors. It is only taken at checkpoints and after the
            last step.
        verified: See `Ballot`.
        requested: The handshake waits for a digest, which must be taken before the next slot.
        mismatch: Describes a mismatch that this worker has detected itself, until it starts to
            resync.
        corrupted: The weights are known to be wrong, and no state was received since.
        self_detected: How often this worker has found that its weights differ from the agreed ones.
        script_mismatches: How often a mismatch was attributed to this worker's script.
    """

    enabled: bool = False
    step: int | None = None
    digest: int = 0
    sketch: int = 0
    state: int = 0
    verified: bool = True
    requested: bool = False
    mismatch: str = ""
    corrupted: bool = False
    self_detected: int = 0
    script_mismatches: int = 0

    def digest_of(self, step: int) -> int:
        """Return the digest of the weights in `step`, or 0 if it has not been computed."""
        return self.digest if step == self.step else 0

    def record(self, step: int, digest: int, *, state: int = 0, sketch: int = 0) -> None:
        """Store the digests of the weights and of the optimizer state in `step`."""
        self.step = step
        self.digest = digest
        self.state = state
        self.sketch = sketch

    def invalidate(self) -> None:
        """Discard the stored digests, so that the training thread computes them again."""
        self.step = None
        self.digest = 0
        self.state = 0

    def reset_for_sync(self) -> None:
        """Discard the digest and mark the weights as unverified, before a sync replaces them."""
        self.invalidate()
        self.verified = False
        self.mismatch = ""

    def record_corruption(self, reason: str, mismatch: Mismatch) -> None:
        """Record that this worker has found corruption in its weights or in a stored result."""
        self.mismatch = reason
        self.corrupted = True
        if mismatch.what == "weights":
            # No vote classifies this mismatch. If it recurs after a resync, the worker must be
            # evicted eventually.
            self.self_detected += 1
            if self.self_detected > 1:
                self.script_mismatches += 1

    def compare(self, step: int, agreed: int) -> bool:
        """Return False if this worker's weight digest differs from `agreed`.

        Unknown digests count as equal.
        """
        own = self.digest_of(step)
        if not agreed or not own:
            return True
        if own != agreed:
            return False
        self.verified = True
        return True
