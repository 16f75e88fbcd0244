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

NO_DIGEST = 0
"""Stands for a missing digest in the messages between workers. No real digest has this value."""


# What a digest covers: a step's result, the parameters and buffers, or the optimizer's tensors.
Subject = Literal["result", "weights", "state"]

# The number of differing sketch bytes, out of eight, from which the script is blamed. A bit flip
# changes at most one byte, whereas a different optimizer update changes nearly all of them.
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
        digest: `NO_DIGEST` if the member has not computed it.
        verified: False if the member has received its state and has not compared it since.
        sketch: A one-byte hash of each of eight small regions of the data, or 0 if unknown.
    """

    worker: str
    digest: int
    verified: bool = True
    sketch: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Mismatch:
    """Describes a worker whose state digest differs from the correct digest.

    Attributes:
        correct_digest: The digest that the worker should have.
        by: The evidence. "majority": the member was outvoted. "script": it was outvoted, and its
            data differs almost everywhere, which indicates the script. "own": it found that a
            result had changed in its own memory.
    """

    worker: str
    what: Subject
    digest: int
    correct_digest: int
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
        correct_digest: `NO_DIGEST` if it is not known.
        need_digest: If not empty, the vote is undecided until these members have voted.
    """

    correct_digest: int = NO_DIGEST
    wrong: tuple[Mismatch, ...] = ()
    need_digest: tuple[str, ...] = ()


def majority_vote(subject: Subject, where: str, ballots: Sequence[Ballot]) -> VoteResult:
    """Find the digest that more than half of the workers have, and the workers that disagree.

    A worker whose state was copied from a peer and not verified since is not an independent voter.
    Such workers with the same digest count as one voter, and they do not count at all if a verified
    worker has that digest. `subject` and `where` describe the compared data in the results and the
    error message.

    For example, if verified workers have the digests A and A, and unverified workers have A, B and
    B, then A wins with two votes against one.

    Raises:
        Diverged: The digests differ, all workers have voted, and there is no majority.
    """
    digests = {ballot.digest for ballot in ballots if ballot.digest}
    if len(digests) <= 1:
        return VoteResult(correct_digest=next(iter(digests), NO_DIGEST))
    missing = tuple(ballot.worker for ballot in ballots if not ballot.digest)
    counts = collections.Counter(
        ballot.digest for ballot in ballots if ballot.digest and ballot.verified
    )
    for digest in digests:
        counts.setdefault(digest, 1)  # A digest that only unverified workers have gets one vote.

    correct_digest, count = counts.most_common(1)[0]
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

    outvoted = [ballot for ballot in ballots if ballot.digest not in (NO_DIGEST, correct_digest)]
    mismatches = tuple(
        Mismatch(
            ballot.worker,
            subject,
            ballot.digest,
            correct_digest,
            _cause(ballot, correct_digest, ballots),
        )
        for ballot in outvoted
    )
    return VoteResult(correct_digest, mismatches)


def find_minority(where: str, ballots: Sequence[Ballot]) -> tuple[Mismatch, ...]:
    """Return the states that differ from the majority, or nothing if there is no majority."""
    try:
        return majority_vote("state", where, ballots).wrong
    except Diverged:
        return ()


def _cause(
    wrong: Ballot, correct_digest: int, ballots: Sequence[Ballot]
) -> Literal["majority", "script"]:
    """Attribute a mismatch to the script if the data differs in too many regions for a bit flip."""
    sketches = [
        ballot.sketch for ballot in ballots if ballot.digest == correct_digest and ballot.sketch
    ]
    if not sketches or not wrong.sketch:
        return "majority"

    difference = (wrong.sketch ^ sketches[0]).to_bytes(8)
    differing_regions = len(difference) - difference.count(0)
    return "script" if differing_regions >= _SCRIPT_THRESHOLD else "majority"
