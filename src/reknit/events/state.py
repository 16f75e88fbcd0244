"""Events about the training state: its checkpoints, resumes, rollbacks and numerical checks.

All but those in the first section belong to restart mode. See docs/design/state.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal

from .common import Event, Record

_RANGE = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_NO_STEPS = "none"


# --- Checkpoints ---


class CheckpointRequested(Event, frozen=True, tag="checkpoint.requested"):
    """A user requested a checkpoint. The workers agree among themselves on the step to save."""

    at_step: int = 0  # Minimum number of committed steps that the checkpoint must contain.
    reason: str = ""


class CheckpointCommitted(Event, frozen=True, tag="checkpoint.committed"):
    """A checkpoint is complete: its manifest is stored durably, and a run can resume from it."""

    checkpoint: str  # Checkpoint ID, unique within the job.
    step: int  # Number of committed steps in the saved state, which is also the next step to run.
    path: str  # Path or object store URL of the checkpoint's directory.
    bytes: int  # Total size of the checkpoint's files in bytes.
    seconds: float  # Time taken to write the checkpoint.
    parent: str = ""  # ID of the preceding checkpoint, or empty if there is none.
    finite: bool = True  # False if any weight is NaN or Inf.
    cost: float = 0.0  # Ring mode: the seconds of training time that the copy of the state took.
    # Ring mode: the step to which a failed audit would return. Its checkpoint is kept.
    good_step: int | None = None


class CheckpointFailed(Event, frozen=True, tag="checkpoint.failed"):
    """A checkpoint was not saved. Earlier checkpoints are not affected."""

    checkpoint: str
    reason: str
    step: int = -1
    worker: str = ""
    # Set only before 0.7.0: the nodes of a ring did not share the directory.
    unshared: bool = False


class CheckpointRestored(Event, frozen=True, tag="checkpoint.restored"):
    """A run loaded its initial training state, because no running worker could provide it.

    If `checkpoint` is empty, the run started from step 0 or from an in-memory snapshot.
    """

    run: str
    checkpoint: str
    step: int
    worker: str
    generation: int
    chain: int = 0
    # Newer checkpoints that failed verification, each with the reason.
    skipped: tuple[str, ...] = ()
    # The checkpoint's original step count if it was written with a different batch size, and -1
    # otherwise.
    counted: int = -1
    # True if the state came from a worker's or node's memory instead of a checkpoint.
    memory: bool = False
    # The number of steps, from step 0 on, whose sample use the checkpoint records as verified.
    verified_steps: int = 0

    @property
    def original_step(self) -> int:
        """The checkpoint's step count in the numbering of the run that wrote it."""
        return self.counted if self.counted >= 0 else self.step


class RestoreFailed(Event, frozen=True, tag="job.restore_failed"):
    """A worker found a saved state unreadable after it had begun to overwrite the script's tensors.

    The worker is replaced, which is no failure of the script. The next restore verifies each state
    before it changes anything, so it can fall back to an older one.
    """

    run: str
    generation: int
    reason: str


class CheckpointDeleted(Event, frozen=True, tag="checkpoint.deleted"):
    """The retention policy deleted one of the job's checkpoints."""

    checkpoint: str
    reason: str = ""


class CleanupFailed(Event, frozen=True, tag="checkpoint.cleanup_failed"):
    """The checkpoint service failed to delete old checkpoints. It retries after the next save."""

    reason: str


class TrainerOutput(Event, frozen=True, tag="job.output"):
    """Reports where the main process of a Trainer writes its files, and when it will end."""

    run: str
    node: str
    directory: str  # The absolute path of `output_dir`.
    # The checkpoint whose weights `load_best_model_at_end` has loaded, or empty if there is none.
    best_checkpoint: str = ""
    # The run's step count at the planned end of this training, or 0 if it is not known yet.
    total_steps: int = 0
    # Whether the process copies `output_dir` to the job's directory.
    is_copied: bool = False


# --- The start and the end of an attempt ---


ResumeVerdict = Literal["verified", "differs", "nondeterministic", "inconclusive", "not compared"]


class ResumeChecked(Event, frozen=True, tag="job.resume_checked"):
    """Reports whether the steps that were repeated after a restart gave the same results."""

    run: str
    # The generation of the attempt that repeated the steps.
    generation: int
    # The step after which the ranks resumed.
    step: int
    # A difference is `nondeterministic` if the kernels explain it, and `inconclusive` if a changed
    # setup does.
    verdict: ResumeVerdict
    # The most serious difference, or what was compared, as a short clause.
    detail: str
    # Whether `--test-resume` restarted the ranks on purpose.
    test: bool = False
    compared_steps: int = 0
    # Whether a test has restored a step after the first epoch.
    tests_later_epoch: bool = False
    # A higher number marks a more serious verdict.
    severity: int = 0
    # All findings with their likely causes, starting with the most serious. A later finding causes
    # a further event for the same attempt.
    findings: tuple[str, ...] = ()


Milestone = Literal["setup", "restore", "first_step", "repeated_steps"]


class MilestoneReached(Event, frozen=True, tag="job.milestone"):
    """Reports that rank 0 has completed one part of a start or restart with `reknit.State`."""

    run: str
    # The generation of the attempt.
    generation: int
    # The part that is complete. `repeated_steps` is omitted if there are none.
    milestone: Milestone
    # The number of completed steps, once the state has been restored.
    step: int
    # With `restore`, the number of the following steps that an earlier attempt has completed.
    repeated_steps: int = 0
    # Seconds for which saving has blocked the rank in this attempt.
    saving_seconds: float = 0.0
    # The work of one step on all ranks, in a unit that does not depend on the world size. It is set
    # from `first_step` on.
    step_work: float | None = None
    # The seed from which the ranks' global generators started. Later attempts keep it.
    setup_seed: str = ""


class LastStepReported(Event, frozen=True, tag="job.last_step"):
    """Reports how far a rank had trained when it exited in restart mode.

    Ranks that stop after the same step share a message ID, so the broker stores only the first of
    their reports.
    """

    run: str
    generation: int  # The generation of the attempt.
    step: int | None = None  # The number of steps that `reknit.State` has counted.
    idle_seconds: float | None = None  # See `WorkerExited.idle_seconds`.
    saving_before: float = 0.0  # Seconds for which saving blocked the rank before its last step.
    saving_after: float = 0.0  # Seconds for which saving blocked the rank after its last step.


# --- An operator's restarts, rollbacks and skips ---


class StepRanges(Record, frozen=True):
    """A set of steps. Steps count from 1."""

    # Inclusive, ascending, and neither overlapping nor adjacent.
    ranges: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, ranges: Iterable[tuple[int, int]]) -> StepRanges:
        """Return the union of inclusive ranges."""
        merged: list[tuple[int, int]] = []
        for first, last in sorted(ranges):
            if merged and first <= merged[-1][1] + 1:
                merged[-1] = merged[-1][0], max(last, merged[-1][1])
            else:
                merged.append((first, last))
        return cls(ranges=tuple(merged))

    @classmethod
    def parse(cls, text: str) -> StepRanges:
        """Parse a value of `--skip-steps`, such as `121,200-250` or `none`.

        Raise `ValueError` if it is invalid.
        """
        if text == _NO_STEPS:
            return cls()
        ranges = []
        for item in text.split(","):
            match = _RANGE.fullmatch(item.strip())
            if match is None:
                raise ValueError(f"expected steps or ranges such as 121,200-250, or {_NO_STEPS}")
            first = int(match[1])
            last = int(match[2] or first)
            if not 1 <= first <= last:
                raise ValueError(
                    "expected steps that count from 1, and ranges that do not end before they start"
                )
            ranges.append((first, last))
        return cls.of(ranges)

    def __contains__(self, step: int) -> bool:
        return any(first <= step <= last for first, last in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __or__(self, other: StepRanges) -> StepRanges:
        return self.of(self.ranges + other.ranges)

    def __str__(self) -> str:
        items = (str(first) if first == last else f"{first}-{last}" for first, last in self.ranges)
        return ",".join(items) or _NO_STEPS


class HistoryRequest(Record, frozen=True):
    """A request to roll back or to skip steps, from an operator or `--max-skipped-steps`.

    The ranks apply it once, when they start.
    """

    id: str
    # The step of the checkpoint to return to.
    rollback_to: int | None = None
    # They are added to the skipped steps. An empty set clears those instead.
    skip_steps: StepRanges | None = None
    # The value of `--resume` in the command, which only `reknit run` has.
    resume: str | None = None

    @property
    def is_from_submission(self) -> bool:
        """Whether the request is part of a `reknit run` command, which cannot train without it."""
        return self.resume is not None


class RollbackPoint(Record, frozen=True):
    """The attempt that has applied a rollback, and the step to which it has returned."""

    generation: int
    step: int


class History(Record, frozen=True):
    """The rollbacks and skips that the ranks of a run must honor."""

    skipped_steps: StepRanges = StepRanges()
    # The latest rollback of this run.
    rollback: RollbackPoint | None = None
    # The requests that the ranks have neither applied nor refused.
    pending: tuple[HistoryRequest, ...] = ()
    # The event log was lost, so the checkpoint directory may record later changes.
    may_be_stale: bool = False
    # The steps to which any run of the lineage has rolled back.
    rollback_steps: tuple[int, ...] = ()

    def abandons(self, generation: int) -> bool:
        """Return whether a rollback has abandoned the snapshots of one of this run's attempts."""
        return self.rollback is not None and generation < self.rollback.generation


class JobRestartRequested(Event, frozen=True, tag="job.restart"):
    """A request to restart the ranks with the current code, as a planned change."""

    run: str
    reason: str
    request: HistoryRequest | None = None


class HistoryChanged(Event, frozen=True, tag="job.history_changed"):
    """Reports that the ranks have recorded a rollback or a skip in the checkpoint directory."""

    run: str
    generation: int  # The attempt that has applied the request.
    request: HistoryRequest
    skipped_steps: StepRanges  # All steps that the run skips from now on.
    previous_step: int  # The step of the latest saved state before the change.
    target: CheckpointCommitted | None = None  # The checkpoint to which a rollback returns.


class HistoryChangeRefused(Event, frozen=True, tag="job.history_refused"):
    """The ranks have refused a rollback or a skip, and continue from their latest state."""

    run: str
    request: HistoryRequest
    reason: str


# --- Numerical checks ---


FaultKind = Literal["non-finite", "replicas-differ", "out-of-memory", "flipped-bit"]
FaultOutcome = Literal["detected", "transient", "recurred", "skippable", "ignored"]


class NumericalFault(Record, frozen=True):
    """Describes a suspect training state, or a step that ran out of memory. Steps count from 1."""

    kind: FaultKind
    # The earliest step after which the state is known to be suspect.
    step: int
    # The step of the latest good snapshot or checkpoint, or 0 if the script would start again.
    good_step: int
    # The name of the first suspect tensor. Empty if the step ran out of memory.
    tensor: str
    # Set only if there is evidence against this rank.
    rank: int | None = None
    # The node on which that rank ran. The agent adds it.
    node: str | None = None
    # The dataset indices of that rank's batch, if they are known.
    samples: tuple[int, ...] = ()
    # The first and last step that `--skip-steps` must skip to avoid the fault, if they are known.
    skip_steps: tuple[int, int] | None = None


class NumericalChecks(Record, frozen=True):
    """Specifies how the ranks of an attempt check their state."""

    # If it is set, the ranks check each step up to the step of this fault.
    replay: NumericalFault | None = None
    # False only in the events of 0.6.0 and earlier, after the replicas had differed repeatedly.
    compare_replicas: bool = True


class NumericalFaultReported(Event, frozen=True, tag="job.numerical_fault"):
    """Reports a suspect state, or the result of the replay of its steps."""

    run: str
    # The generation of the attempt that reports.
    generation: int
    # A `detected` fault is replayed, and is then `transient` or has `recurred`. A `skippable` one
    # has recurred, and `--max-skipped-steps` permits its skip. An `ignored` one is not replayed.
    outcome: FaultOutcome
    fault: NumericalFault

    @property
    def blocks_training(self) -> bool:
        """Whether the fault has recurred, so that only a skip or another node can help."""
        if self.outcome == "skippable":
            return True
        # A change of the frozen base that recurs is no flip, but an edit by the script.
        return self.outcome == "recurred" and self.fault.kind != "flipped-bit"

    @property
    def ends_attempt(self) -> bool:
        """Whether the ranks have stopped training, and wait for their agents to kill them."""
        return self.outcome == "detected" or self.blocks_training

    def requires_health_check(self, node: str) -> bool:
        """Return whether a node must pass its health check before it runs ranks again."""
        if self.blocks_training:
            return True
        return self.outcome != "transient" and node == self.fault.node


class LossSpike(Record, frozen=True):
    """A sudden rise of the loss that a script logs."""

    # The first step in which an unusually high loss was observed.
    step: int
    # The highest loss until the spike was detected.
    loss: float
    # The last normal loss.
    normal_loss: float
    # Retention keeps the latest checkpoint up to this step, which precedes the last normal loss.
    good_step: int
    # The spike has ended when the mean of the recent losses is back at this value.
    recovery_level: float
    has_recovered: bool = False
    # Whether `good_step` has a checkpoint. None if the storage did not respond.
    has_checkpoint: bool | None = None


class LossSpikesChanged(Event, frozen=True, tag="job.loss_spikes"):
    """The loss has spiked or recovered, or the ranks have restored a state with earlier spikes."""

    run: str
    spikes: tuple[LossSpike, ...]  # All spikes for which a checkpoint is retained, oldest first.
