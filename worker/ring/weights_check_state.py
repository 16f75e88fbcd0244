"""What a worker knows of its own weights, and what the ring agreed on about them; guarded by the exchange's condition.

Every active takes a digest of the weights after its last slot of a step, and none of that step is committed before all
actives have compared theirs (`ring.reduction`). Who computes nothing compares before it applies the step's result.
"""

from __future__ import annotations

import dataclasses

from .majority_vote import Wrong


@dataclasses.dataclass(slots=True)
class Held:
    """The digest of one step's weights."""

    verify: bool = False  # weights are compared at all; equal on all workers of a run
    step: int = -1  # whose weights the digest is of, -1: none was taken, or slots were computed since
    digest: int = 0  # of parameters and buffers
    sketch: int = 0  # of the trained parameters, see `WeightsDigest.sketch`
    state: int = 0  # of the optimizers' tensors, in a step before which a checkpoint is taken, and after the last one
    vouched: bool = True  # they were compared equal since this worker last received a state, or it never received one
    asked: bool = False  # the ring waits for a digest: it comes before the next slot
    stray: Wrong | None = None  # in what this worker is known to be wrong, None if it is not
    why: str = ""  # the same in words
    spoilt: bool = False  # they are known to have been wrong, and no state was received since
    strays: int = 0  # How often this worker has found by itself that its weights differ from the agreed ones.
    otherwise: int = 0  # how often this worker's script has changed them otherwise than the others'

    def of(self, step: int) -> int:
        """The digest of this step's weights, 0 if it was not taken."""
        return self.digest if step == self.step else 0

    def take(self, step: int, digest: int, *, state: int = 0, sketch: int = 0) -> None:
        """A digest was taken."""
        self.step, self.digest, self.state, self.sketch = step, digest, state, sketch

    def touch(self) -> None:
        """A slot is being computed: the digest is taken (again) after it."""
        self.step, self.digest, self.state = -1, 0, 0

    def replace(self) -> None:
        """Other weights are coming, from a peer: nobody has compared them yet."""
        self.touch()
        self.vouched = False
        self.stray, self.why = None, ""

    def compare(self, step: int, agreed: int) -> bool:
        """Compare with what the ring agreed on for this step; False if both are known and differ."""
        mine = self.of(step)
        if not agreed or not mine:
            return True
        self.vouched = self.vouched or mine == agreed
        return mine == agreed
