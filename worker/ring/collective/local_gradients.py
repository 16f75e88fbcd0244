"""Gives an all-reduce this worker's gradients, which the backward pass may still be computing."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Protocol

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction.flat_layout import Shape

ALL_BYTES = sys.maxsize
"""A byte offset beyond the end of any buffer."""


class GradientChunkSource(Protocol):
    """Provides this worker's gradients chunk by chunk, as the backward pass finishes them.

    `end` is the number of leading bytes that the all-reduce needs. A value beyond the buffer
    requests all of them.
    """

    @property
    def partial(self) -> bool:
        """Whether some chunks may become ready before the whole micro-batch is done."""

    def take_ready_sums(self, end: int, /) -> Sequence[SlotSum] | None:
        """Return the sums of this worker's micro-batches, or None if these bytes are not ready yet.

        Raises:
            ReknitError: The membership has changed, or chunks that were returned earlier were
                wrong.
        """

    def wait(self, end: int, /) -> None:
        """Block until these bytes are ready or `partial` changes.

        Raises the same errors as `take_ready_sums`.
        """

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when more gradient chunks may be ready."""


@dataclasses.dataclass(slots=True)
class LocalGradients:
    """The summed gradients of this worker's slots (micro-batches) in one attempt at a step.

    With ``--overlap``, the all-reduce starts while the last backward pass is still filling the
    buffers. `local_sums(4096)` then returns the whole buffers as soon as their first 4096 bytes are
    final, and the caller must not read further. Without a `chunk_source`, every method waits for
    the complete gradients.
    """

    # Blocks until this worker's nonempty slots are computed, and returns their sums in order.
    wait_for_sums: Callable[[], Sequence[SlotSum]]
    # If None, only complete slots are used.
    chunk_source: GradientChunkSource | None = None
    # Returns the shape of this worker's slots. By default they have that of the all-reduce.
    own_shape: Callable[[], Shape] | None = None
    # This worker's sums, once all of their bytes are ready.
    _complete_sums: Sequence[SlotSum] | None = dataclasses.field(default=None, init=False)

    def wait_for_first_chunk(self) -> Sequence[SlotSum]:
        """Wait until the start of this worker's sums is ready, and return them."""
        return self.local_sums(end=1)

    def complete_sums(self) -> Sequence[SlotSum]:
        """Wait until all of this worker's slots are computed, and return their sums."""
        return self.local_sums(ALL_BYTES)

    def local_sums(self, end: int) -> Sequence[SlotSum]:
        """Wait until the first `end` bytes of this worker's sums are ready, and return them."""
        sums = self.ready_sums(end, wait_for_chunk=True)
        assert sums is not None
        return sums

    def ready_sums(self, end: int, *, wait_for_chunk: bool) -> Sequence[SlotSum] | None:
        """Return this worker's sums once `end` bytes are ready.

        Args:
            end: The number of leading bytes that the caller needs.
            wait_for_chunk: If False, return None instead of waiting for a running backward pass to
                produce these bytes. The call still blocks unless `chunk_source.partial` is true.
        """
        if self._complete_sums is not None:
            return self._complete_sums
        chunk_source = self.chunk_source
        if chunk_source is None:
            self._complete_sums = self.wait_for_sums()
            return self._complete_sums

        while (complete := chunk_source.take_ready_sums(ALL_BYTES)) is None:
            if chunk_source.partial:
                sums = chunk_source.take_ready_sums(end)
                if sums is not None or not wait_for_chunk:
                    return sums
            chunk_source.wait(end)
        self._complete_sums = complete
        return complete
