"""What a step of the script's is: so many rounds of its loop over batches, so many calls of backward in them. Pure.

Under torchrun a process goes through `rounds` batches for each optimizer step (several if it accumulates gradients),
and calls backward `calls` times. One slot of the ring is what one process does in a step.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence

from reknit.core.errors import UsageError


@dataclasses.dataclass(frozen=True, slots=True)
class Rounds:
    """A step of one process.

    Attributes:
        loop: id of the loop over the batches.
        rounds: batches that it works on one after the other.
        calls: of backward in all of them.
        drawn: the loop's items hold the batch; False: its body asks for it.
        ahead: an item is only given when the next one's batch is there.
    """

    loop: str
    rounds: int
    calls: int
    drawn: bool
    ahead: bool = False

    def calls_in(self, rounds: int) -> int:
        """Calls of backward in a step that has fewer rounds: the last one of an epoch."""
        return self.calls // self.rounds * rounds


def settled(loop: str, calls: Sequence[int], *, drawn: bool, ahead: bool = False) -> Rounds:
    """The script uses its gradients for the first time: what a step is is known.

    Args:
        loop: see `Rounds`.
        calls: for each call of backward the number of the batch that it was for.
        drawn, ahead: see `Rounds`.

    Raises:
        UsageError: its rounds are not alike.
    """
    each = Counter(calls)
    if len(set(each.values())) > 1:
        raise UsageError(
            f"loss.backward() is called {len(calls)} times for the {len(each)} batches of a step: not equally often",
            hint="reknit can't tell which calls belong together; write the loop with the ring's steps (docs/script.md)",
        )
    return Rounds(loop, len(each), len(calls), drawn, ahead)


def cut(samples: int, batch: int, rounds: int) -> list[tuple[int, int]]:
    """Where the batches of a slot begin and end among its samples.

    Args:
        samples: of the slot.
        batch: samples a round.
        rounds: of a full slot.
    """
    number = min(rounds, max(1, -(-samples // batch)))
    return [(n * batch, samples if n == number - 1 else (n + 1) * batch) for n in range(number)]
