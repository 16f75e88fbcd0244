"""Divides a constant global batch among the ranks.

This module is pure; see docs/design/resizing.md.
"""

from __future__ import annotations

import dataclasses

from reknit._utils.errors import UsageError
from reknit.events import UsableSizes


@dataclasses.dataclass(frozen=True, slots=True)
class GlobalBatch:
    """The samples of one optimizer step.

    The constructor raises ``UsageError`` if no world size can divide them.
    """

    global_batch_size: int
    micro_batch_size: int
    model_parallel_size: int = 1  # The number of ranks that process the same micro-batch.

    def __post_init__(self) -> None:
        """Check the numbers."""
        for name, value in dataclasses.asdict(self).items():
            if type(value) is not int or value < 1:
                raise UsageError(f"{name} must be a positive integer, not {value!r}")
        if self.global_batch_size % self.micro_batch_size:
            raise UsageError(
                f"the global batch size {self.global_batch_size} is not a multiple of the "
                f"micro-batch size {self.micro_batch_size}",
                hint="change one of the two sizes",
            )

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches in an optimizer step, across all ranks."""
        return self.global_batch_size // self.micro_batch_size

    def world_sizes(self) -> tuple[int, ...]:
        """Return the world sizes that divide the micro-batches equally, in ascending order."""
        divisors = UsableSizes.divisors_of(self.micro_batches, self.reason).sizes
        return tuple(divisor * self.model_parallel_size for divisor in divisors)

    def accumulation_steps(self, world_size: int) -> int | None:
        """Return the micro-batches per rank and optimizer step, or None at an unusable size."""
        if world_size not in self.world_sizes():
            return None
        return self.micro_batches * self.model_parallel_size // world_size

    @property
    def reason(self) -> str:
        """A clause that explains :meth:`world_sizes` to the user."""
        holders = "ranks"
        if self.model_parallel_size > 1:
            holders = f"groups of {self.model_parallel_size} ranks"
        return (
            f"the {holders} must share a global batch of {self.global_batch_size} samples "
            f"equally, in micro-batches of {self.micro_batch_size}"
        )
