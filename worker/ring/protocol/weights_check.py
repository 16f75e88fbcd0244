"""Stores the latest digest of a worker's weights, and the outcomes of comparing it with peers."""

from __future__ import annotations

import dataclasses

from .verification import NO_DIGEST, Mismatch

ABSTENTION = NO_DIGEST
"""The vote of a worker that takes no part in a comparison of the weights."""


@dataclasses.dataclass(slots=True)
class WeightsCheck:
    """What one worker knows about the correctness of its weights.

    Suppose that a bit flips in this worker's weights. The peers outvote its digest, so the weights
    are `corrupted` until a peer's state arrives. That state is not `verified` until its digest has
    matched the agreed digest of a step. The two mismatch counters are never reset, because they
    must reveal a worker whose weights keep diverging after each sync.

    Other classes only read the attributes. These vary independently, through the following methods:

        attribute        set by                                 cleared by
        the digests      record                                 invalidate, reset_for_sync
        requested        request_digest                         withdraw_request
        verified         mark_verified_if_equal                 reset_for_sync
        corrupted        record_corruption, record_lost_vote    record_replacement
        mismatch_reason  record_corruption                      reset_for_sync

    Attributes:
        enabled: Whether the workers of this run compare their weights.
        step: The step that the digest belongs to, if there is a valid digest.
        digest: The digest of the parameters and buffers.
        sketch: Hashes of eight small regions of the weights. See `Ballot.sketch`.
        optimizer_digest: The digest of the optimizer state, at checkpoints and after the last step.
        verified: False from a sync until the weights have matched those of the peers.
        requested: The handshake waits for a digest, which must be taken before the next slot.
        mismatch_reason: Describes a mismatch that this worker has detected itself, until it starts
            to resync.
        corrupted: The weights are known to be wrong, and no state was received since.
        num_self_detected: How often this worker has itself found that its weights are wrong.
        mismatches_toward_eviction: The mismatches that were attributed to this worker's script, and
            the self-detected ones after the first.
    """

    enabled: bool = False
    step: int | None = None
    digest: int = NO_DIGEST
    sketch: int = NO_DIGEST
    optimizer_digest: int = NO_DIGEST
    verified: bool = True
    requested: bool = False
    mismatch_reason: str = ""
    corrupted: bool = False
    num_self_detected: int = 0
    mismatches_toward_eviction: int = 0

    def digest_of(self, step: int) -> int:
        """Return the digest of the weights in `step`, or `NO_DIGEST` if there is none."""
        return self.digest if step == self.step else NO_DIGEST

    def vote(self, step: int, *, training_at_step: bool) -> int | None:
        """Return the digest that this worker contributes to the comparison in `step`.

        Returns:
            The digest, or `ABSTENTION` if the run does not compare weights. None is not a vote: the
            caller must wait until the training thread has reached the step and hashed its weights.
        """
        if not self.enabled:
            return ABSTENTION
        if training_at_step and self.step == step:
            return self.digest
        return None

    def record(self, step: int, digest: int, *, optimizer_digest: int, sketch: int) -> None:
        """Store the digests of the weights and of the optimizer state in `step`."""
        self.step = step
        self.digest = digest
        self.optimizer_digest = optimizer_digest
        self.sketch = sketch

    def invalidate(self) -> None:
        """Discard the stored digests, so that the training thread computes them again."""
        self.step = None
        self.digest = NO_DIGEST
        self.optimizer_digest = NO_DIGEST
        self.sketch = NO_DIGEST

    def request_digest(self) -> None:
        """Make the training thread hash the weights before its next slot."""
        self.requested = True

    def withdraw_request(self) -> None:
        """Let the training thread compute slots again."""
        self.requested = False

    def reset_for_sync(self) -> None:
        """Discard the digest and mark the weights as unverified, before a sync replaces them."""
        self.invalidate()
        self.verified = False
        self.mismatch_reason = ""

    def record_corruption(self, reason: str, mismatch: Mismatch) -> None:
        """Record that this worker has found corruption in its weights or in a stored result."""
        self.mismatch_reason = reason
        self.corrupted = True
        if mismatch.what == "weights":
            # Without a vote, a bit flip cannot be distinguished from a script that changes the
            # weights on this worker only. The first mismatch is therefore tolerated, and only its
            # repetitions count toward an eviction.
            self.num_self_detected += 1
            if self.num_self_detected > 1:
                self.mismatches_toward_eviction += 1

    def record_lost_vote(self, mismatch: Mismatch) -> None:
        """Record that the majority has outvoted this worker."""
        self.corrupted = True
        if mismatch.by == "script":
            self.mismatches_toward_eviction += 1

    def record_replacement(self) -> None:
        """Record that a peer's state has arrived, which replaces any corrupted weights."""
        self.corrupted = False

    def differs_from(self, step: int, agreed: int) -> bool:
        """Return whether this worker's digest and the agreed one both exist, and differ."""
        own = self.digest_of(step)
        return own != agreed and NO_DIGEST not in (own, agreed)

    def mark_verified_if_equal(self, step: int, agreed: int) -> None:
        """Count the weights as verified if their digest in `step` is the agreed one."""
        if agreed != NO_DIGEST and self.digest_of(step) == agreed:
            self.verified = True
