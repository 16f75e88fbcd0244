"""The result of verifying a run's sample ledger, as printed by `reknit ledger verify`."""

from __future__ import annotations

import dataclasses
import enum
from typing import Any

from reknit._utils.formatting import format_count

_MAX_LISTED_EPOCHS = 5  # More verified epochs are summarized in one line.


class Method(enum.StrEnum):
    """How an epoch was verified. The values appear in the JSON output."""

    # Every sample index was regenerated and counted.
    COUNTED = "counted"
    # The dataset is too large to count, but the order is a permutation by construction.
    BY_CONSTRUCTION = "order"
    # The workers counted that the script's sampler yielded each sample once.
    SAMPLER_DISTINCT = "drawn"
    # The script's sampler yielded some samples more than once, which is allowed.
    SAMPLER_REPEATS = "repeated"
    # No worker reported the sampler's order.
    SAMPLER_UNREPORTED = "unreported"


@dataclasses.dataclass(frozen=True, slots=True)
class EpochProof:
    """The result of checking that one epoch used each sample exactly once."""

    # Zero-based epoch number.
    epoch: int
    # Number of committed steps in this epoch, after rollbacks.
    steps: int
    # Total number of steps in the epoch.
    total_steps: int
    # Number of samples in the committed steps.
    samples: int
    # True if the epoch is complete and used each sample exactly once.
    is_exactly_once: bool
    method: Method = Method.COUNTED

    @property
    def is_complete(self) -> bool:
        """Whether all steps of the epoch are committed."""
        return self.steps == self.total_steps

    @property
    def has_faulty_order(self) -> bool:
        """Whether the order repeats a sample, although no custom sampler determines it."""
        is_indexed = self.method in (Method.COUNTED, Method.BY_CONSTRUCTION)
        return is_indexed and self.is_complete and not self.is_exactly_once

    def to_dict(self) -> dict[str, Any]:
        """Return the epoch's entry in the JSON output."""
        return {
            "epoch": self.epoch,
            "steps": self.steps,
            "of": self.total_steps,
            "samples": self.samples,
            "once": self.is_exactly_once,
            "how": self.method.value,
        }


@dataclasses.dataclass(frozen=True, slots=True)
class Proof:
    """The result of verifying that a run used each sample exactly once per epoch."""

    # ID of the run, or empty if the event log has no runs.
    run: str = ""
    # `completed`, `failed` or `stopped`, or empty if the run has not finished.
    outcome: str = ""
    # One entry for each epoch with at least one committed step.
    epochs: tuple[EpochProof, ...] = ()
    # Number of committed steps, after rollbacks.
    steps: int = 0
    # Those of the steps that a checkpoint records as verified, and the event log lacks.
    from_checkpoint: int = 0
    # Total number of steps in the run's schedule, or 0 if unknown.
    steps_in_all: int = 0
    # Number of samples in the committed steps.
    samples: int = 0
    # Number of restores after the run had committed steps.
    rollbacks: int = 0
    # Recorded steps that rollbacks discarded. Steps lost before being recorded are not counted.
    lost_steps: int = 0
    # Number of generations that contributed committed steps.
    generations: int = 0
    # Micro-batches that were recomputed because their worker failed.
    computed_again: int = 0
    # Micro-batches that two workers computed redundantly, and that passed the comparison.
    compared: int = 0
    # Steps that were recorded twice with identical contents.
    duplicates: int = 0
    # One sentence for each violation that was found.
    problems: tuple[str, ...] = ()
    # The steps whose records were lost with the start of the ledger, such as "steps 0..57".
    unverified: str = ""
    # Description of the steps that have not run, if any.
    missing: str = ""
    # Phrase for the data that was used exactly once per epoch.
    claim: str = "every sample"
    # The number of violations, if `problems` was truncated. It appears only in the text.
    untruncated_problem_count: int | None = None

    @property
    def ok(self) -> bool:
        """Whether the verification found no violations and lacks no records."""
        return not self.problems and not self.unverified

    def to_dict(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict, including `ok`."""
        plain: dict[str, Any] = {"ok": self.ok}
        plain.update(dataclasses.asdict(self))
        plain["epochs"] = [epoch.to_dict() for epoch in self.epochs]
        plain["problems"] = list(self.problems)
        del plain["untruncated_problem_count"]
        return plain

    def text(self) -> str:
        """Format the result as a readable report, with the verdict first."""
        if not self.run:
            return "the event log has no runs"
        lines = [f"run {self.run}: {self._verdict()}"]
        lines += [f"  {line}" for line in _epoch_lines(self.epochs)]
        if self.steps:
            steps = format_count(self.steps, "step")
            if self.steps_in_all:
                steps = f"{self.steps} of {format_count(self.steps_in_all, 'step')}"
            # The count may be unknown.
            samples = f"{format_count(self.samples, 'sample')}, " if self.samples else ""
            lines.append(
                f"  {steps}, {samples}"
                f"{format_count(self.generations, 'generation')}, "
                f"{format_count(self.computed_again, 'micro-batch', 'micro-batches')} recomputed"
            )
        if self.from_checkpoint:
            earlier = format_count(self.from_checkpoint, "earlier step")
            lines.append(f"  {earlier} verified when the restored checkpoint was saved")
        if self.rollbacks and not self.lost_steps:
            lines.append(
                f"  resumed from a checkpoint {format_count(self.rollbacks, 'time')}; no recorded "
                "step was lost"
            )
        elif self.rollbacks:
            lines.append(
                f"  {format_count(self.rollbacks, 'rollback')} to a checkpoint: "
                f"{format_count(self.lost_steps, 'recorded step')} discarded and repeated"
            )
        if self.missing:
            lines.append(f"  {self.missing}")
        lines += [f"  PROBLEM: {problem}" for problem in self.problems]
        return "\n".join(lines)

    def _verdict(self) -> str:
        if self.problems:
            count = self.untruncated_problem_count or len(self.problems)
            return f"VERIFICATION FAILED, {format_count(count, 'problem')}"
        if self.unverified:
            return (
                f"{self.unverified} not verified, because the oldest records were lost or the "
                f"sample ledger is full; {format_count(self.steps, 'other step')} verified"
            )
        if not self.steps and not self.rollbacks:
            return "no step was committed, so there is nothing to verify"
        # The event log has only sample indices. Contents are checked only where two workers
        # computed the same slot.
        contents = "not compared"
        if self.compared:
            contents = f"compared on {format_count(self.compared, 'micro-batch', 'micro-batches')}"
        method = f"(checked by index; contents {contents})"

        has_all_steps = 0 < self.steps == self.steps_in_all
        if has_all_steps and all(epoch.is_complete for epoch in self.epochs):
            return f"{self.claim} was used in exactly one committed step per epoch {method}"
        if not self.steps_in_all and self.outcome == "completed":  # A stream that has ended.
            return f"{self.claim} was used in exactly one committed step {method}"
        return f"{self.claim} so far was used in exactly one committed step {method}"


_METHOD_DESCRIPTIONS = {
    Method.COUNTED: "each sample exactly once",
    Method.BY_CONSTRUCTION: "each sample exactly once (by construction)",
    Method.SAMPLER_DISTINCT: "each sample exactly once (counted by the workers)",
    Method.SAMPLER_REPEATS: "each micro-batch once (the sampler repeats some samples)",
    Method.SAMPLER_UNREPORTED: "each micro-batch once (the sampler's order was not reported)",
}


def _describe_epoch(epoch: EpochProof) -> str:
    if not epoch.is_complete:
        return "not complete"
    if epoch.has_faulty_order:
        return "the order repeats a sample"
    return _METHOD_DESCRIPTIONS[epoch.method]


def _epoch_lines(epochs: tuple[EpochProof, ...]) -> list[str]:
    verified = [epoch for epoch in epochs if epoch.is_exactly_once]
    lines = []
    if len(verified) > _MAX_LISTED_EPOCHS:
        first = verified[0]
        last = verified[-1]
        lines.append(
            f"epochs {first.epoch + 1}..{last.epoch + 1}: {len(verified)} verified, "
            f"{format_count(first.samples, 'sample')} each"
        )
        epochs = tuple(epoch for epoch in epochs if not epoch.is_exactly_once)
    for epoch in epochs:
        state = _describe_epoch(epoch)
        lines.append(
            f"epoch {epoch.epoch + 1}: {epoch.steps} of {format_count(epoch.total_steps, 'step')}, "
            f"{format_count(epoch.samples, 'sample')}, {state}"
        )
    return lines
