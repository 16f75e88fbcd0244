"""Collects what a snapshot needs to return the open loops to their current position."""

from __future__ import annotations

import dataclasses
from typing import Any

import torch

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit.worker.state.checks.changes import ScriptChanges
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.session import Session

from .frames import LoopPosition
from .iterable_saver import IterableSaver
from .iterators import LoopIterators
from .loop_stack import LoopStack
from .saved_values import LoopValues
from .skipped_steps import SkippedSteps


@dataclasses.dataclass(frozen=True, slots=True)
class PositionCapture:
    """Reads the position from the objects that track the loops. ``LoopResume`` restores it.

    Attributes:
        session: Provides the history of the batch size, and the order of DDP's buckets.
        stack: The open loops.
        iterators: Tracks the *idle* loaders, whose persistent workers no open loop uses.
        iterable_saver: Saves the ``state_dict()`` of the innermost loop's iterable.
        changes: Records the script, so that a resume can report how it has changed.
    """

    session: Session
    stack: LoopStack
    iterators: LoopIterators
    iterable_saver: IterableSaver
    changes: ScriptChanges

    def drain_and_capture(
        self,
        items: Items,
        device: torch.device | None,
        skipped_steps: SkippedSteps,
        *,
        collective: bool,
    ) -> tuple[bytes, LoopValues]:
        """Bring the loaders and DDP to a state that can be saved, and return the loops' position.

        Call this on the training thread between two steps, while at least one loop is open.

        Args:
            items: The objects that the script has passed to ``State()``.
            device: The accelerator whose generator is saved, or ``None`` on the CPU.
            skipped_steps: The training's record for ``--skip-steps``.
            collective: Whether all ranks make this call. If not, it does not communicate.

        Returns:
            The encoded ``LoopPosition``, and the values that may contain tensors or objects of the
            script. Those are not all copies, so serialize them before training continues.

        Raises:
            UsageError: If an iterable with ``resizable=True`` differs between the ranks.
        """
        loops = self.stack.loops
        frames = [loop.frame for loop in loops]
        generators = random_state.capture(device)
        position = LoopPosition(frames, generators, torch_internals.has_rng_tracker())
        active = [loop.active_loader_iterator for loop in loops]
        loaders = [_state_of(batches) for batches in active]
        accelerate_states = [_state_of(loop.accelerate_iterator) for loop in loops]
        sampler_states = [
            loop.order.state_dict(loop.frame.started, ended=loop.frame.ended) for loop in loops
        ]

        # This blocks until the idle workers have loaded their prefetched batches, which advance
        # their generators. It does not affect the active loaders that were read above.
        idle_loaders = self.iterators.opener.drain_and_save_idle_workers(active)

        # Only these two calls communicate. DDP's pending rebuild changes the order in which it adds
        # gradients, so it must precede the reading of that order below.
        if collective:
            self.session.bucket_orders.rebuild_buckets()
        saved_iterable = self.iterable_saver.save(items.values, collective=collective)

        # `LoopValues` documents these keys, which are part of the checkpoint format.
        values: LoopValues = {
            "loaders": loaders,
            "prefetching": accelerate_states,
            "orders": sampler_states,
            "idle_loaders": idle_loaders,
            # A resume repeats the current iteration of every loop except the innermost one.
            "iterations": [loop.iteration_start for loop in loops[:-1]],
            "siblings": self.stack.sibling_ends(),
            "script": self.changes.record(items),
            "batches": self.session.batches.state_dict(),
            "skips": skipped_steps.state_dict(),
            "buckets": self.session.bucket_orders.read(),
            **saved_iterable,
        }
        return msgpack_codec.encode(position), values


def _state_of(iterator: Any) -> Any:
    return None if iterator is None else iterator.state_dict()
