"""Verifies that the training steps repeated after a restart produce the same weights as before the failure."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reknit.runtime.formatting import format_count


class Comparison(msgspec.Struct):
    """Compares a rank's weights after each step that is repeated after a restart with those from before the failure."""

    expected: dict[int, int]  # Step -> digest of the weights, recorded before the failure.
    equal: list[int] = []
    differing: list[int] = []

    def add(self, step: int, digest: int | None) -> None:
        """Record whether the weights digest after a repeated step matches the one from before the failure."""
        (self.equal if digest == self.expected.pop(step) else self.differing).append(step)


def verdict(comparisons: Sequence[Comparison], *, deterministic_kernels: bool, ordered_reduction: bool) -> str:
    """Return the message that tells the user whether a resume was bitwise identical, given each rank's comparison."""
    differing = [(step, rank) for rank, one in enumerate(comparisons) for step in one.differing]
    if differing:
        step, rank = min(differing)
        causes = [
            "state that is not declared in State, such as an optimizer, a counter, a random generator or a scheduler"
        ]
        if not deterministic_kernels:
            causes.append("nondeterministic kernels (see torch.use_deterministic_algorithms)")
        if not ordered_reduction:
            causes.append("rounding, because ordered_reduction is off")
        return (
            f"warning: resume differs: after step {step}, the weights of rank {rank} are not the ones recorded before "
            f"the failure. Likely cause: {'; or '.join(causes)}."
        )
    steps = {step for one in comparisons for step in one.equal}
    if not steps:
        return "resume not compared: no recorded step was repeated"
    ranks = sum(bool(one.equal) for one in comparisons)
    return (
        f"resume verified: the weights are bitwise identical after {format_count(len(steps), 'repeated step')} "
        f"(up to step {max(steps)}) on {ranks} of {format_count(len(comparisons), 'rank')}"
    )
