"""What the ledger proves about one run, as data, as words for a person and as a dict for machines.

Made by `ledger.exactly_once`; printed by `reknit ledger verify` and at the end of `reknit run`.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.runtime.formatting import counted


@dataclasses.dataclass(frozen=True, slots=True)
class EpochProof:
    """One epoch of a run."""

    epoch: int  # number, from 0
    steps: int  # committed steps of this epoch on the run's final line
    of: int  # steps that the epoch has
    samples: int  # samples in these steps
    once: bool  # True if all steps are there and each id of the dataset was met exactly once
    # `counted` (every id of the epoch was generated and counted) or `order` (the data set is too large to count here;
    # the order is a bijection by construction). Where a sampler draws the order: `drawn` (the workers counted that it
    # gave each sample once), `repeated` (it gave some several times, as it may), `untold` (nobody told what it gave).
    how: str = "counted"


@dataclasses.dataclass(frozen=True, slots=True)
class Proof:
    """The verdict on one run."""

    run: str = ""  # id of the run; empty when the log holds none
    outcome: str = ""  # `completed`, `failed`, `stopped`, or empty while the run goes on
    epochs: tuple[EpochProof, ...] = ()  # one entry an epoch that has at least one committed step
    steps: int = 0  # committed steps on the final line
    steps_in_all: int = 0  # steps of the whole course, 0 if unknown
    samples: int = 0  # samples in the committed steps
    rollbacks: int = 0  # restores after the run had committed steps
    lost_steps: int = 0  # recorded steps so given up, summed; what was lost before it was recorded is not in it
    generations: int = 0  # how many generations committed steps of the final line
    computed_again: int = 0  # slots that were computed a second time because their first worker was lost
    compared: int = 0  # slots that two workers computed from their own data, with equal content and gradients
    duplicates: int = 0  # steps that were told twice, in agreement
    problems: tuple[str, ...] = ()  # what contradicts the claim, one sentence each; empty: `ok`
    missing: str = ""  # what is simply not there yet, in words
    claim: str = "every sample"  # what is in exactly one committed step an epoch

    @property
    def ok(self) -> bool:
        """True if nothing speaks against the claim: every sample in exactly one committed step, once an epoch."""
        return not self.problems

    def to_dict(self) -> dict[str, Any]:
        """Return plain values for JSON; `ok` included."""
        plain: dict[str, Any] = {"ok": self.ok}
        plain.update(dataclasses.asdict(self))
        plain["epochs"] = [dataclasses.asdict(epoch) for epoch in self.epochs]
        plain["problems"] = list(self.problems)
        return plain

    def text(self) -> str:
        """Return the proof in words, some lines, the verdict first."""
        if not self.run:
            return "the log holds no run"
        lines = [f"run {self.run}: {self._verdict()}"]
        lines += [f"  {line}" for line in _epoch_lines(self.epochs)]
        if self.steps:
            of = f" of {self.steps_in_all}" if self.steps_in_all else ""
            samples = f"{self.samples} samples, " if self.samples else ""  # else nobody knows how many there were
            lines.append(
                f"  {self.steps}{of} steps, {samples}"
                f"{counted(self.generations, 'generation')}, {counted(self.computed_again, 'slot')} computed again"
            )
        if self.rollbacks and not self.lost_steps:
            lines.append(f"  resumed from a checkpoint {counted(self.rollbacks, 'time')}, no recorded step was lost")
        elif self.rollbacks:
            lines.append(
                f"  {counted(self.rollbacks, 'rollback')} to a checkpoint: "
                f"{counted(self.lost_steps, 'recorded step')} done a second time, the first time does not count"
            )
        if self.missing:
            lines.append(f"  {self.missing}")
        lines += [f"  PROBLEM: {problem}" for problem in self.problems]
        return "\n".join(lines)

    def _verdict(self) -> str:
        if self.problems:
            return f"NOT PROVED, {counted(len(self.problems), 'problem')}"
        if not self.steps and not self.rollbacks:
            return "no step was committed, there is nothing to prove"
        # the log has numbers of samples; what is behind them on each worker it knows only where two have compared it
        compared = f"on {counted(self.compared, 'slot')}" if self.compared else "nowhere"
        content = f"content compared {compared}"
        if self.steps and self.steps == self.steps_in_all and all(epoch.steps == epoch.of for epoch in self.epochs):
            return f"{self.claim} in exactly one committed step, once an epoch (by number; {content})"
        if not self.steps_in_all and self.outcome == "completed":  # the end of a stream
            return f"{self.claim} in exactly one committed step (by number; {content})"
        return f"{self.claim} so far in exactly one committed step (by number; {content})"


_HOW = {
    "counted": "each id exactly once",
    "order": "once each by the order's construction",
    "drawn": "each id exactly once, as the workers counted in the sampler's order",
    "repeated": "some of them several times, as the sampler gave them; each of its micro-batches once",
    "untold": "no worker has told what the sampler gave; each of its micro-batches once",
}


def _epoch_lines(epochs: tuple[EpochProof, ...]) -> list[str]:
    whole = [epoch for epoch in epochs if epoch.once]
    lines = []
    if len(whole) > 5:  # a hundred equal lines say less than one
        first, last = whole[0], whole[-1]
        lines.append(
            f"epochs {first.epoch + 1}..{last.epoch + 1}: {len(whole)} proved, {first.samples} samples each, once"
        )
        epochs = tuple(epoch for epoch in epochs if not epoch.once)
    for epoch in epochs:
        state = _HOW[epoch.how] if epoch.once or epoch.steps == epoch.of else "not complete"
        lines.append(f"epoch {epoch.epoch + 1}: {epoch.steps} of {epoch.of} steps, {epoch.samples} samples, {state}")
    return lines
