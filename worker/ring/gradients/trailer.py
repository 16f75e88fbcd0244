"""The layout of the *trailer*, which follows the gradients in the buffer that is all-reduced.

It holds the loss and the module buffers, such as BatchNorm statistics, in three sections:

* ``f4``: the module buffers that are summed in fp32.
* ``f8``: the module buffers that need fp64, then one count per tensor, then three loss statistics.
  A count is the number of slots in which the parameter had a gradient or the buffer changed. The
  statistics are the weight of the slots that contributed, the weighted sum of the losses, and the
  weight of that sum.
* ``raw``: module buffers that cannot be summed. The result has the bytes of slot 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch

from reknit._utils.large_buffers import Buffer
from reknit.worker.reduction.flat_layout import Section

from .buffer_strategies import Cell
from .gradient_layout import aligned
from .module_buffers import ModuleBuffers

LOSS_STATS_BYTES = 24
"""The size of the three loss statistics at the end of the trailer's ``f8`` section."""


class LossStats(NamedTuple):
    """The loss statistics of a trailer, which the all-reduce sums over the slots."""

    contributed_weight: float = 0.0  # Of the slots that produced a loss or a gradient.
    loss_sum: float = 0.0  # The losses, each multiplied by its weight.
    loss_weight: float = 0.0  # Of the slots that reported a loss.


class Trailer:
    """The memory of a flat buffer's trailer, with views of its module buffers and statistics.

    Attributes:
        sections: The byte ranges in the flat buffer, in which the trailer starts at ``offset``.
        memory: The bytes of the trailer. The remaining attributes are views of them.
        counts: One count for each parameter, and then one for each module buffer.
        loss_stats: The fields of `LossStats`.
        summed: The values of all module buffers in ``f4`` and ``f8``, for scaling them together.
        buffers: For each module buffer, the views of its *cells*, which are slices of a section.
    """

    def __init__(self, buffers: ModuleBuffers, num_parameters: int, offset: int) -> None:
        cells = [cell for entry in buffers.entries for cell in entry.strategy.cells()]
        f4_elements = sum(_lengths(cells, "f4"))
        f8_elements = sum(_lengths(cells, "f8"))

        # Byte offsets within the trailer.
        f8_start = aligned(4 * f4_elements)
        counts_start = f8_start + 8 * f8_elements
        stats_start = counts_start + 8 * (num_parameters + len(buffers.entries))
        raw_start = stats_start + LOSS_STATS_BYTES
        end = raw_start + sum(aligned(length) for length in _lengths(cells, "raw"))

        self.sections = [
            Section("f4", offset, offset + f8_start),
            Section("f8", offset + f8_start, offset + raw_start),
            Section("raw", offset + raw_start, offset + end),
        ]
        self.memory: Buffer = np.zeros(end, np.uint8)
        self.counts = self.memory[counts_start:stats_start].view(np.float64)
        self.loss_stats = self.memory[stats_start:raw_start].view(np.float64)

        flat = torch.from_numpy(self.memory)
        parts = {
            "f4": flat[:f8_start].view(torch.float32),
            "f8": flat[f8_start:raw_start].view(torch.float64),
            "raw": flat[raw_start:],
        }
        summed = (parts["f4"][:f4_elements], parts["f8"][:f8_elements])
        self.summed = [values for values in summed if len(values)]
        used_elements = dict.fromkeys(parts, 0)

        def allocate(cell: Cell) -> torch.Tensor:
            start = used_elements[cell.section]
            used_elements[cell.section] += (
                aligned(cell.length) if cell.section == "raw" else cell.length
            )
            return parts[cell.section][start : start + cell.length]

        self.buffers = [
            entry.strategy.view([allocate(cell) for cell in entry.strategy.cells()])
            for entry in buffers.entries
        ]


def _lengths(cells: Iterable[Cell], section: str) -> list[int]:
    return [cell.length for cell in cells if cell.section == section]
