"""Detects silent data corruption and identifies the faulty worker, using digests and redundant computation.

Each worker hashes its weights after its last micro-batch of a step, and the step is committed only
if all digests are equal. A worker that has no micro-batches compares its digest before it applies
the all-reduce result. After a mismatch, `majority_vote` determines the correct state during
recovery. For redundant computation, see ``collective.redundant_computation``.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, Protocol

from reknit._utils.errors import ReknitError
from reknit.events import Range
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import Attempt, Verdict
from reknit.worker.ring.collective.step_agreement import NEVER, Committed

# --------------------------------------------------------------------------------------------------- Majority vote

Subject = Literal["result", "weights", "state"]
"""What a digest covers: a step's result, the parameters and buffers, or the optimizer's tensors."""

# The number of differing sketch bytes, out of eight, that a bit flip cannot explain.
_SCRIPT_THRESHOLD = 5
_PLURAL: dict[Subject, str] = {"result": "results", "weights": "weights", "state": "states"}
_DIFFERENT: dict[Subject, str] = {
    "result": "a different result",
    "weights": "different weights",
    "state": "a different state",
}

UPDATE_HINT = (
    "the optimizer step and gradient clipping must give bitwise identical results on all "
    "workers; if the weights differ repeatedly, use a single GPU or CPU model and call "
    "torch.use_deterministic_algorithms(True)"
)
"""Explains the cause of different weights that neither a resync nor a restart removes."""


class Diverged(ReknitError):
    """Raised when the workers' training states differ and no majority identifies the correct state."""


@dataclasses.dataclass(frozen=True, slots=True)
class Ballot:
    """One worker's digest, which counts as its vote when the workers' states are compared."""

    worker: str
    digest: int  # 0 if the member has not computed it.
    # False if the member has received its state and has not compared it since.
    verified: bool = True
    sketch: int = 0  # One byte from each of eight regions of the data, or 0 if unknown.


@dataclasses.dataclass(frozen=True, slots=True)
class Mismatch:
    """Describes a worker whose state digest differs from the correct digest."""

    worker: str
    what: Subject
    digest: int
    right: int  # The correct digest.
    # The evidence. "majority": the member was outvoted. "script": it was outvoted, and its data
    # differs almost everywhere, which indicates the script. "own": it found that a result had
    # changed in its own memory.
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
    """The outcome of `majority_vote`."""

    right: int = 0  # The correct digest, or 0 if it is not known.
    wrong: tuple[Mismatch, ...] = ()
    # If not empty, the vote is undecided until these members have voted.
    need_digest: tuple[str, ...] = ()


def majority_vote(what: Subject, where: str, ballots: Sequence[Ballot]) -> VoteResult:
    """Find the state digest that more than half of the workers agree on, and the workers that disagree.

    A worker whose state was copied from a peer and not verified since is not an independent voter.
    Such workers with the same digest count as one voter, and they do not count at all if a verified
    worker has that digest. `what` and `where` describe the compared data in the results and in the
    error message.

    Raises:
        Diverged: The digests differ, all workers have voted, and there is no majority.
    """
    digests = {b.digest for b in ballots if b.digest}
    if len(digests) <= 1:
        return VoteResult(right=next(iter(digests), 0))
    missing = tuple(b.worker for b in ballots if not b.digest)
    counts = collections.Counter(b.digest for b in ballots if b.digest and b.verified)
    for digest in digests:
        counts[digest] = counts[digest] or 1
    right, count = max(counts.items(), key=lambda item: item[1])
    if 2 * count <= sum(counts.values()) + len(missing):
        if missing:
            return VoteResult(need_digest=missing)
        votes = ", ".join(f"{b.worker} {b.digest:016x}" for b in ballots if b.digest)
        raise Diverged(
            f"the workers have different {_PLURAL[what]} {where}, and there is no majority "
            f"({votes})",
            hint=(
                "the step was not committed, and the run resumes from its latest checkpoint; "
                f"{UPDATE_HINT}"
            ),
        )
    outvoted = [b for b in ballots if b.digest not in (0, right)]
    return VoteResult(
        right,
        tuple(
            Mismatch(b.worker, what, b.digest, right, _cause(b, right, ballots)) for b in outvoted
        ),
    )


def find_minority(what: Subject, where: str, ballots: Sequence[Ballot]) -> tuple[Mismatch, ...]:
    """Return the workers whose digests differ from the majority, or an empty tuple if there is no majority."""
    try:
        return majority_vote(what, where, ballots).wrong
    except Diverged:
        return ()


def _cause(wrong: Ballot, right: int, ballots: Sequence[Ballot]) -> Literal["majority", "script"]:
    expected = next((b.sketch for b in ballots if b.digest == right and b.sketch), 0)
    differing = sum(
        a != b for a, b in zip(wrong.sketch.to_bytes(8), expected.to_bytes(8), strict=True)
    )
    return "script" if wrong.sketch and expected and differing >= _SCRIPT_THRESHOLD else "majority"


# --------------------------------------------------------------------------------------------------- Weight digests


@dataclasses.dataclass(slots=True)
class WeightsCheck:
    """The latest digest of this worker's weights, and the outcomes of comparing it with other workers."""

    enabled: bool = False  # This is the same on all workers of a run.
    step: int = -1  # The step that the digest belongs to, or -1 if there is no valid digest.
    digest: int = 0  # The digest of the parameters and buffers.
    sketch: int = 0  # See `WeightsDigest.sketch`.
    # The digest of the optimizers' tensors. It is only taken at checkpoints and after the last
    # step.
    state: int = 0
    verified: bool = True  # See `Ballot`.
    # The handshake waits for a digest, which must be taken before the next slot.
    requested: bool = False
    # Describes a mismatch that this worker has detected itself, until it starts to resync.
    mismatch: str = ""
    corrupted: bool = False  # The weights are known to be wrong, and no state was received since.
    # How often this worker has found that its weights differ from the agreed ones.
    self_detected: int = 0
    script_mismatches: int = 0  # How often a mismatch was attributed to this worker's script.

    def digest_of(self, step: int) -> int:
        """Return the digest of this worker's weights in `step`, or 0 if it has not been computed."""
        return self.digest if step == self.step else 0

    def record(self, step: int, digest: int, *, state: int = 0, sketch: int = 0) -> None:
        """Store the digests of the weights and of the optimizer state that were computed in `step`."""
        self.step = step
        self.digest = digest
        self.state = state
        self.sketch = sketch

    def invalidate(self) -> None:
        """Discard the stored digest of the weights, so that the training thread computes a new one."""
        self.step = -1
        self.digest = 0
        self.state = 0

    def reset_for_sync(self) -> None:
        """Discard the digest and mark the weights as unverified, because a peer's weights will replace them."""
        self.invalidate()
        self.verified = False
        self.mismatch = ""

    def record_corruption(self, reason: str, mismatch: Mismatch) -> None:
        """Record that this worker has detected corruption in its own weights or in a stored all-reduce result."""
        self.mismatch = reason
        self.corrupted = True
        if mismatch.what == "weights":
            # No vote classifies this mismatch. If it recurs after a resync, the worker must be
            # evicted eventually.
            self.self_detected += 1
            self.script_mismatches += self.self_detected > 1

    def compare(self, step: int, agreed: int) -> bool:
        """Return False if this worker's weight digest differs from `agreed`.

        Unknown digests count as equal.
        """
        own = self.digest_of(step)
        if not agreed or not own:
            return True
        self.verified |= own == agreed
        return own == agreed


# -------------------------------------------------------------------------------------------- Redundant computation


class DataQueries(NamedTuple):
    """The callbacks through which the ring protocol obtains information about the training data."""

    used_slots: Callable[[int], int]  # The number of slots of a step that contain samples.
    # The sample IDs, for error messages.
    samples: Callable[[int, int], tuple[int, ...]] = lambda _step, _slot: ()
    # The epoch and its custom sampler's digest.
    order: Callable[[int], tuple[int, int] | None] = lambda _step: None
    # Whether other workers' slots of a step are cheap to fetch.
    auditable: Callable[[int], bool] = lambda _step: True


class StepView(Protocol):
    """The part of the ring protocol's state that determines which micro-batches are computed redundantly."""

    worker: str
    step: int
    total: int
    owners: tuple[Range, ...]

    @property
    def generation(self) -> int:
        """The generation in which the current step is computed."""

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step."""


class AuditState:
    """Tracks the micro-batches that this worker computes redundantly to detect corruption, and their digests."""

    def __init__(self, view: StepView, data: DataQueries, *, enabled: bool) -> None:
        self.enabled = enabled
        # This worker has received its state, and none of its slots was compared since.
        self.unproven = False
        # The first step of the worker that has computed slots for the shortest time.
        self.start_step = NEVER
        self.last_compared = -1  # The latest step in which slots were compared.
        # The latest error that the script has caught instead of producing a gradient.
        self.caught = ""
        # This worker has published that the run is not bitwise reproducible.
        self.reported_inexact = False
        self._view = view
        self._data = data
        # All workers have caught these errors, so the data causes them.
        self._common_errors: set[str] = set()
        self._agreed_order: tuple[int, int] | None = None  # The generation and the epoch.
        self._first_steps: dict[str, int] = {}  # The step since which each worker has had slots.
        self._owners: tuple[Range, ...] = ()  # The assignment that `_first_steps` reflects.
        self._step = -1  # The step that the next two attributes belong to.
        self._attempts: list[Attempt] = []
        self._contested: int | None = None
        self._checked_start = -1  # The value of `start_step` at the latest comparison.
        # The step before which this worker has last copied its state for a joining worker.
        self._copied_step = NEVER
        # This worker's latest reference, and its step.
        self._reference: tuple[int, Attempt] | None = None
        # The latest reference that this worker has recomputed.
        self._replay: tuple[int, Attempt] | None = None
        self._replayed_step = -1  # The latest step for which that computation has finished.
        # The step of the copy whose references this worker has reproduced.
        self._reproduced_since = -1
        self._replay_differed = False

    def covers(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is computed redundantly, so that this worker must report its digests."""
        if step != self._view.step:
            return self._replay is not None and (self._replay[0], self._replay[1].slot) == (
                step,
                slot,
            )
        return slot in self._required_attempts() or slot == self._reference_slot()

    def state_copied(self, step: int) -> None:
        """Start to provide references, because a joining worker continues from this worker's state before `step`."""
        self._copied_step = step

    def reference(self) -> Attempt | None:
        """Return the digests that this worker provides to joining workers in the current step, if any."""
        return (
            self._reference[1]
            if self._reference is not None and self._reference[0] == self._view.step
            else None
        )

    def next_replay(self, committed: Committed) -> int | None:
        """Return the slot of a committed step that this joining worker must recompute before it applies the result."""
        step = committed.step
        reference = committed.decision.reference
        wanted = (
            self.enabled
            and self.unproven
            and not self._replay_differed
            and step > self._replayed_step
        )
        # Once this worker has slots, the ring waits for it, and checks it in the same step.
        if reference is None or not wanted or self._view.own_slots():
            return None
        self._replay = step, reference
        return reference.slot

    def next_slot(self) -> int | None:
        """Return the next micro-batch that this worker must compute for comparison in this step, or None."""
        required = self._required_attempts()
        if not required:
            return None
        done = collections.Counter(attempt.slot for attempt in self._current_attempts())
        return next((slot for slot, times in required.items() if done[slot] < times), None)

    def record(self, step: int, slot: int, batch: int, gradient: int, caught: str = "") -> None:
        """Store the data and gradient digests of a micro-batch, for comparison with other workers."""
        skipped = bool(caught) and caught not in self._common_errors
        if skipped:
            self.caught = caught
        if step == self._view.step:
            self._move_to(step)
            attempt = Attempt(
                slot,
                self._view.worker,
                batch,
                gradient,
                skipped,
                self.unproven,
                self._checked_since(step),
            )
            self._attempts.append(attempt)
            if slot == self._reference_slot():
                self._reference = step, dataclasses.replace(attempt, since=self._copied_step)
        elif self._replay is not None and self._replay[0] == step:
            self._record_replay(step, self._replay[1], batch, gradient)

    def _record_replay(self, step: int, reference: Attempt, batch: int, gradient: int) -> None:
        self._replayed_step = step
        if (batch, gradient) != (reference.batch, reference.gradient):
            # Two workers cannot decide which of them is wrong, so the ring's own checks have to
            # find the cause.
            self._replay_differed = True
            self._reproduced_since = -1
        elif self._reproduced_since < 0:
            self._reproduced_since = reference.since

    def _checked_since(self, step: int) -> int:
        """Return the step from which this worker's checks count in `step`, or -1 if it has missed one since then."""
        since = self._reproduced_since
        # The check in `step` replaces one in the step before, whose result arrived together with
        # the first slots.
        unchecked = range(self._replayed_step + 1, step - 1) if since >= 0 and self.unproven else ()
        return (
            -1
            if any(redundant_computation.is_audit_due(other, since) for other in unchecked)
            else since
        )

    def contest(self, slot: int) -> None:
        """Make this worker recompute a micro-batch several times, because the workers' results for it differ."""
        self._move_to(self._view.step)
        self._contested = slot

    def report(self) -> tuple[Attempt, ...]:
        """Return this step's micro-batch digests for comparison, and the sample order's digest if it is unverified."""
        view = self._view
        order = self._data.order(self._view.step)
        if (
            order is None
            or not view.own_slots()
            or self._agreed_order == (view.generation, order[0])
        ):
            return tuple(self._current_attempts())
        drawn = Attempt(redundant_computation.ORDER, view.worker, order[1], 0, new=self.unproven)
        return *self._current_attempts(), drawn

    def committed(self, step: int, verdict: Verdict) -> None:
        """Record that a step passed its comparison, which also verifies the sample order of its epoch."""
        order = self._data.order(step)
        self._agreed_order = None if order is None else (self._view.generation, order[0])
        if self.caught and verdict.checked:
            self._common_errors.add(self.caught)
        self.caught = ""

    def follow(self, committed: Committed) -> None:
        """Update the redundant computation schedule after a committed step.

        New workers are checked more often.
        """
        step = committed.step
        owners = committed.owners
        if not self._owners == owners == committed.decision.owners:
            active = frozenset(r.worker for r in owners if r.end > r.first)
            if active - self._first_steps.keys():
                self.start_step = step
            if (since := committed.decision.audit.since) >= 0:
                self.start_step = max(since, self._checked_start)
            if {r.worker for r in committed.decision.owners} - active:
                self.start_step = step + 1
            self._first_steps = {worker: self._first_steps.get(worker, step) for worker in active}
            self._owners = owners
        if committed.decision.audit.checked:
            self.last_compared, self._checked_start = step, self.start_step
            self.unproven = self.unproven and not (self._step == step and self._attempts)
        self._move_to(step + 1)

    def reset_for_sync(self) -> None:
        """Discard the micro-batch digests, because they were computed with weights that will be replaced."""
        self._attempts = []
        self.unproven = True
        self._replay = None
        self._replayed_step = -1
        self._reproduced_since = -1
        self._replay_differed = False

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified redundantly or that `workers` did not compute."""
        return max(
            self.last_compared, min(self._first_steps.get(worker, step) for worker in workers) - 1
        )

    def _move_to(self, step: int) -> None:
        if self._step != step:
            self._step = step
            self._attempts = []
            self._contested = None

    def _current_attempts(self) -> list[Attempt]:
        return self._attempts if self._step == self._view.step else []

    def _reference_slot(self) -> int | None:
        step = self._view.step
        if not (
            self.enabled and 0 <= step - self._copied_step <= redundant_computation.REFERENCE_STEPS
        ):
            return None
        is_due = redundant_computation.is_audit_due(
            step, self._copied_step
        ) and self._data.auditable(step)
        return self._view.own_slots()[-1] if is_due and self._view.own_slots() else None

    def _required_attempts(self) -> dict[int, int]:
        """Return how often this worker must compute each micro-batch that is compared in the current step."""
        view = self._view
        step = self._view.step
        # A skipped slot is contested even without an audit.
        if self._step == step and self._contested is not None:
            return {self._contested: redundant_computation.ATTEMPTS} if view.own_slots() else {}
        due = (
            self.enabled
            and step < view.total
            and redundant_computation.is_audit_due(step, self.start_step)
        )
        if not due or not self._data.auditable(step):
            return {}
        checks = redundant_computation.select_checks(
            step, view.owners, self._data.used_slots(step), self.start_step
        )
        return collections.Counter(
            c.slot for c in checks for worker in (c.owner, c.checker) if worker == view.worker
        )
