"""Restores the items and the generators while the loops return to their saved position."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import msgspec
import torch

from reknit._compat import torch_internals
from reknit._compat.torch_features import RNG_TRACKER
from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.checkpoint.description import LOOP_STATE_KEY
from reknit.worker.state import resizing
from reknit.worker.state.checks.restore_check import check_restored
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.options import Options
from reknit.worker.state.session import Session
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors import dtensors

from . import skipping
from .data_order import DataOrder
from .frames import Frame, LoopPosition, Moment, OpenLoop
from .saved_values import LoopValues


class LoopResume:
    """A resume that has not reached the innermost saved loop yet.

    The restarted script enters each enclosing loop at its saved iteration, and runs the code that
    precedes the inner loop again. The *items*, which are the objects declared in ``State``, are
    therefore restored twice::

        for epoch in state.loop(range(10)):  # `enter_iteration` restores the items.
            print(scheduler.get_last_lr())  # This needs the restored scheduler.
            scheduler.step()  # This had already run before the snapshot.
            for batch in state.loop(loader):  # `restore_all` undoes the repeated step.
                ...

    All ranks must make the same calls, in this order::

        prepare_generators()
        restore_before_loops()  # Only for a Trainer, which needs its counters early.
        for each saved loop, outermost first:
            skip_finished_loop()  # For each earlier loop in the same enclosing iteration.
            enter_loop()
            enter_iteration(), or restore_all() in the innermost loop

    The *depth* of a loop is the number of loops around it. A *moment* consists of the global RNG
    state and the small items, such as counters, at one point of the script.

    Args:
        saved: The snapshot or checkpoint. The caller closes it after :meth:`restore_all`.
        items: The items of the ``State``.
        session: The session of this rank.
        options: The options of the ``State``, which a Trainer may change during the resume.
        device: The accelerator whose generator is restored.

    Attributes:
        frames: The saved position of each loop, outermost first.
        values: Everything else that the loops have saved, such as the states of their iterators.
    """

    def __init__(
        self,
        saved: SavedState,
        items: Items,
        session: Session,
        options: Options,
        device: torch.device | None,
    ) -> None:
        self.saved = saved
        self.items = items
        self._session = session
        self.options = options
        self._device = device
        # All restores share this object, so that a later one does not read unchanged tensors again.
        self._restorer = Restorer(items, saved, options.skip_restore_check)
        # The global generators that are equal on all ranks. It stays empty unless the job has
        # grown.
        self._shared_generators: set[str] = set()

        description = saved.description
        items.check_saved(description.items)
        self._position: LoopPosition = msgpack_codec.decode(description.position, LoopPosition)
        self.frames: list[Frame] = self._position.frames
        self.values: LoopValues = self._restorer.decode_item(LOOP_STATE_KEY)

    def is_innermost(self, depth: int) -> bool:
        """Return whether the state was saved in the loop at this depth."""
        return depth == len(self.frames) - 1

    def prepare_generators(self) -> None:
        """Prepare to restore the generators, before the first loop starts. This is collective."""
        self._update_shared_generators()
        self._restore_rng_tracker()

    def restore_before_loops(self, names: Collection[str]) -> None:
        """Restore the named items before the first loop starts."""
        self.items.check_saved(self.saved.description.items, names)
        self._restorer.restore(names)

    def enter_loop(self, order: DataOrder, depth: int) -> None:
        """Return the data pipeline and the generators to the start of a saved loop.

        This is collective.
        """
        # The enclosing iteration may have seeded the generators again.
        self._update_shared_generators()
        order.resume(self.values["orders"][depth], rank_is_new=self.saved.rank_is_new)
        self.restore_random(self.frames[depth].at_start)

    def enter_iteration(self, loop: OpenLoop, depth: int) -> None:
        """Restore the state with which the saved iteration of an enclosing loop runs again."""
        if not self.saved.resized:  # A resize may change this rank's share of the iterable.
            self.check_fingerprint(loop, depth)
        self._restore_ddp_buckets(early=True)

        names = self._item_names()
        has_saved_position = self.values["iterable"] is not None
        if self.saved.resized or not has_saved_position:
            # The innermost iterable may also be a declared item. Restoring that item would load a
            # position that may be invalid at this world size, or that the loop has not saved for a
            # resume. Either could repeat or omit samples.
            # `PositionTransfer.position_to_load` decides what to load when its loop starts.
            names -= set(self.values.get("iterable_names", ()))
        # The script may still add objects or parameter groups before it reaches the inner loop.
        self._restorer.restore(names, ignore_errors=True)
        iteration_start = self.values["iterations"][depth]
        self._return_to(iteration_start)

    def skip_finished_loop(self, depth: int, ordinal: int) -> Moment | None:
        """Restore and return the moment at which an earlier inner loop had ended.

        ``ordinal`` is that loop's index among the loops of the enclosing iteration. If no moment
        was recorded for it, this restores nothing and returns ``None``.
        """
        finished_loop_ends = self.values["siblings"][depth]
        moment = finished_loop_ends[ordinal]
        self._return_to(moment)
        return moment

    def restore_all(self, loops: Sequence[OpenLoop]) -> set[str]:
        """Restore and verify the whole state, once the saved ``loops`` are open again.

        This is collective. After a resize, it also rescales the schedulers that Accelerate has
        prepared, whose step counts depend on the world size.

        Returns:
            The names of the restored items that no loop iterates over.
        """
        session = self._session
        group = session.group
        innermost = loops[-1]
        names = self._names_to_restore(innermost)
        not_iterated = self._item_names()
        for loop in loops:
            not_iterated -= self._names_of(loop.iterable)

        self._restore_ddp_buckets(early=False)
        restorer = self._restorer
        restorer.restore(names, is_true_on_all=group.is_true_on_all)
        check_restored(
            self.items,
            self.saved,
            not_iterated - self.items.expand(self.options.skip_restore_check),
            group,
        )
        restorer.restore_generators(names)  # Reading an item back may have drawn from them.
        self.restore_random(self._position.random)
        session.optimizer_steps.restored(
            self.items, inside_accumulation=self.saved.header.inside_accumulation
        )

        if self.saved.resized and not session.trainings.is_skipped:
            has_same_batch_size = innermost.frame.has_batch_size_of(self.frames[-1])
            resizing.resize_schedulers(
                self.items, self.saved, group, has_same_batch_size=has_same_batch_size
            )
        return not_iterated

    def restore_random(self, state: RandomState) -> None:
        """Restore the global generators to a saved state."""
        if self.saved.rank_is_new:
            # A rank that a resize has added reads the state of an existing rank. It adopts only the
            # generators that are equal on all ranks, so that it keeps a seed like `seed + rank`.
            current = random_state.capture(self._device)
            state = random_state.merge(current, state, self._shared_generators)
        random_state.restore(state, self._device)

    def check_fingerprint(self, loop: OpenLoop, depth: int) -> None:
        """Raise ``StateError`` if the iterable of a loop differs from the saved one."""
        if loop.frame.fingerprint != self.frames[depth].fingerprint:
            raise StateError(
                f"the {type(loop.iterable).__name__} that was passed to state.loop() differs from "
                "the saved one",
                hint=(
                    "compute it only from constants, declared scalars and random generators that "
                    "State saves"
                ),
            )

    def _item_names(self) -> set[str]:
        return self.saved.description.items.keys() - {LOOP_STATE_KEY}

    def _names_to_restore(self, innermost: OpenLoop) -> set[str]:
        """Return all items except an iterable that the innermost loop has already restored."""
        names = self._item_names()
        if skipping.saves_position(innermost.iterable):
            # Its iterator already continues at the saved position. A loader applies a loaded state
            # in its next `iter()`, so a second load would start the next epoch there too.
            names -= self._names_of(innermost.iterable)
        return names

    def _names_of(self, iterable: object) -> set[str]:
        return {name for name, item in self.items.values.items() if item is iterable}

    def _restore_ddp_buckets(self, *, early: bool) -> None:
        """Restore the layout of DDP's gradient buckets, which determines the rounding of sums.

        This must precede the restore of the items, whose gradients may be views of the buckets.
        An ``early`` call handles only the models that have such views.
        """
        self._session.bucket_orders.restore(self.values.get("buckets", {}), early=early)

    def _return_to(self, moment: Moment | None) -> None:
        if moment is None:
            return
        generators, small_values = moment
        self.restore_random(msgspec.msgpack.decode(generators, type=RandomState))
        self.items.restore_small_values(small_values)

    def _restore_rng_tracker(self) -> None:
        """Create DTensor's RNG tracker, if the process that saved the state had one.

        Otherwise, DTensor's first random operator would create it. That broadcasts the generator
        of rank 0, and would overwrite the restored generators of the other ranks.
        """
        # After a resize, DTensor must synchronize the generators of the new mesh, as in a new run.
        if self.saved.resized or not self._position.has_rng_tracker:
            return

        sharded: list[Any] = list(filter(dtensors.is_dtensor, self.items.parameters()))
        meshes = [
            tensor.device_mesh for tensor in sharded if tensor.device_mesh.device_type != "cpu"
        ]
        if not meshes:
            return

        if problem := RNG_TRACKER.problem():
            self._session.group.report(
                f"warning: {RNG_TRACKER.name} failed ({problem}), so {RNG_TRACKER.without_it}"
            )
        else:
            torch_internals.create_rng_tracker(meshes[0])

    def _update_shared_generators(self) -> None:
        """If the job has grown, record the generators that the script keeps equal on all ranks.

        This is collective.
        """
        group = self._session.group
        if group.size <= self.saved.world_size:
            return
        digests = random_state.digests(random_state.capture(self._device), self._position.random)
        by_rank = group.all_gather(digests, dict[str, int])
        self._shared_generators = random_state.shared_generators(by_rank)
