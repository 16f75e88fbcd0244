"""Collects what a snapshot needs to return the open loops to their current position."""

from __future__ import annotations

import dataclasses
from typing import Any

import torch

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit.worker.state.changes import ScriptChanges
from reknit.worker.state.coordinator import Coordinator
from reknit.worker.state.declared import random_state
from reknit.worker.state.declared.items import Items

from .frames import LoopPosition
from .iterators import LoopIterators
from .loop_stack import LoopStack
from .position_transfer import PositionTransfer
from .saved_values import LoopValues
from .skipped_steps import SkippedSteps


@dataclasses.dataclass(frozen=True, slots=True)
class PositionCapture:
    """Reads the position from the objects that track the loops. ``LoopResume`` restores it."""

    coordinator: Coordinator
    stack: LoopStack
    iterators: LoopIterators
    transfer: PositionTransfer
    changes: ScriptChanges

    def drain_and_capture(
        self,
        items: Items,
        device: torch.device | None,
        skipped_steps: SkippedSteps,
        *,
        collective: bool,
    ) -> tuple[bytes, LoopValues]:
        """Return the encoded position of the open loops, and the ``values`` of a later resume.

        This waits for the batches that the persistent workers of idle loaders have prefetched,
        because loading them advances the workers' generators.

        Args:
            items: The items of the training.
            device: The accelerator whose generator is saved.
            skipped_steps: The training's record for ``--skip-steps``.
            collective: Whether all ranks make this call. If so, they may communicate, and DDP
                performs any pending rebuild of its buckets before their order is saved.
        """
        loops = self.stack.loops
        frames = [loop.frame for loop in loops]
        generators = random_state.capture(device)
        position = LoopPosition(frames, generators, torch_internals.has_rng_tracker())
        active = [loop.active_loader_iterator for loop in loops]
        values: LoopValues = {
            "loaders": [_state_of(batches) for batches in active],
            "prefetching": [_state_of(loop.accelerate_iterator) for loop in loops],
            "orders": [
                loop.order.state_dict(loop.frame.started, ended=loop.frame.ended) for loop in loops
            ],
            "idle_loaders": self.iterators.worker_loaders.drain_and_save_idle_workers(active),
            "iterations": [loop.iteration_start for loop in loops[:-1]],
            "siblings": self.stack.sibling_ends(),
            "script": self.changes.record(items),
            "batches": self.coordinator.batches.state_dict(),
            "skips": skipped_steps.state_dict(),
            "buckets": self._save_bucket_orders(collective=collective),
            **self.transfer.save(items.values, collective=collective),
        }
        return msgpack_codec.encode(position), values

    def _save_bucket_orders(self, *, collective: bool) -> dict[str, tuple[str, str]]:
        orders = self.coordinator.bucket_orders
        if collective:
            orders.rebuild_buckets()
        return orders.read()


def _state_of(iterator: Any) -> Any:
    return None if iterator is None else iterator.state_dict()
