"""Returns the loops to their saved position, possibly at another world size."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import nullcontext
from typing import Any, NotRequired, TypedDict

import msgspec
from torch import nn
from torch.optim import Optimizer

from reknit._compat.torch_features import RNG_TRACKER
from reknit._compat.torch_internals import create_rng_tracker
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.description import LOOP_STATE_KEY, Condition
from reknit.worker.restart.checks.restore_check import check_restored
from reknit.worker.restart.resizing import require_size, resize_schedulers
from reknit.worker.state.items import _compat, random_state, recurrent_dropout
from reknit.worker.state.items.capture import capture, describe_unsaved
from reknit.worker.state.items.items import Options, has_state_dict, walk
from reknit.worker.state.items.optimizers import empty_undeclared_optimizers, undeclared_parameters
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.loaders import (
    GlobalPosition,
    fingerprint,
    has_workers,
    is_enumeration,
    is_indexed,
    is_out_of_order,
    is_stateful_stream,
    length,
    loses_shuffle_buffer,
    rest_of_epoch,
    saves_position,
    source_of,
)
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.dtensors import is_dtensor

from .data_order import Context, DataOrder
from .iterators import LoaderState, PrefetchState, WorkerLoaders, fresh_state
from .open_loop import Frame, Moment, OpenLoop, SavedLoop, TransferMethod

REMOVE_OWN_RESUME_HINT = (
    "if the script also resumes from its own checkpoint, as with range(first_epoch, epochs), "
    "remove that code, because state.loop() skips the completed iterations itself"
)
_ESTIMATED_POSITION = (
    'with resizable="approximate", the rest of this epoch may repeat some samples and omit others'
)


class LoopPosition(msgspec.Struct):
    """The frames of the open loops, outermost first, with the global generators."""

    frames: list[Frame]
    random: RandomState
    has_rng_tracker: bool  # Whether DTensor has already synchronized the generators of the ranks.
    recurrent_dropout: bytes | None = None


class LoopValues(TypedDict):
    """The saved values that may contain tensors or objects of the script."""

    loops: list[SavedLoop]
    idle_loaders: dict[str, LoaderState]
    position: Any  # The `state_dict()` of the innermost iterable, if a resume must load it.
    before_fetch: Any  # The same, before a batch that a framework has fetched ahead.
    iterable_names: list[str]  # The items that are this iterable, if it saves its position.
    # The states of `ScriptChanges`, `BatchWatcher`, `_SkippedSteps` and `BucketOrders`.
    script: Any
    batches: Any
    skips: Any
    buckets: Any
    # Those of `TrainingSettings` and `Schedulers`, which version 0.7.0 did not save.
    explicit_run: NotRequired[str]
    schedulers: NotRequired[dict[str, Any]]


class LoopResume:
    """A resume that has not reached the innermost saved loop yet. All methods are collective.

    The restarted script enters each enclosing loop at its saved iteration, and runs the code that
    precedes the inner loop again. The items are therefore restored twice::

        for epoch in state.loop(range(10)):  # `prepare_loop`, `open_loop`, `enter_iteration`
            print(scheduler.get_last_lr())  # This needs the restored scheduler.
            scheduler.step()  # This had already run before the snapshot, and must be undone.
            for batch in state.loop(first_loader):  # `skip_loop`, because it had finished.
                ...
            for batch in state.loop(second_loader):  # `prepare_loop`, `open_loop`, `restore_all`
                ...
    """

    def __init__(self, context: Context, saved: SavedState, options: Options) -> None:
        self._context = context
        self._session = context.session
        self._group = context.session.group
        self._items = context.items
        self.saved = saved
        self.options = options  # A Trainer may change these during the resume.
        # All restores share this object, so that a later one does not read unchanged tensors again.
        self._restorer = Restorer(self._items, saved, options.skip_restore_check)
        self._shared_generators: set[str] = set()

        self._items.check_saved(saved.description.items)
        self._names = saved.description.items.keys() - {LOOP_STATE_KEY}
        self._position = msgspec.msgpack.decode(saved.description.position, type=LoopPosition)
        self.frames = self._position.frames
        self.values: LoopValues = self._restorer.decode_item(LOOP_STATE_KEY)
        self._loops = self.values["loops"]
        # After a resize, the workers load other samples, and DTensor must synchronize the new mesh.
        idle = {} if saved.resized else self.values["idle_loaders"]
        context.workers = WorkerLoaders(idle, context.warn, context.report_difference)
        if self._position.has_rng_tracker and not saved.resized:
            self._create_rng_tracker()

    def _create_rng_tracker(self) -> None:
        # Otherwise, DTensor's first random operator would create it. That broadcasts the generator
        # of rank 0, and would overwrite the restored generators of the other ranks.
        sharded: Iterable[Any] = filter(is_dtensor, self._items.parameters())
        meshes = [one.device_mesh for one in sharded if one.device_mesh.device_type != "cpu"]
        if not meshes:
            return
        if problem := RNG_TRACKER.problem():
            self._group.report(
                f"warning: {RNG_TRACKER.name} failed ({problem}), so {RNG_TRACKER.without_it}"
            )
        else:
            create_rng_tracker(meshes[0])

    def restore_before_loops(self, names: Collection[str]) -> None:
        """Restore the named items before the first loop starts."""
        self._items.check_saved(self.saved.description.items, names)
        self._restorer.restore(names)

    def skip_loop(self, order: DataOrder, depth: int, ordinal: int) -> Moment | None:
        """Restore and return the moment at which an earlier inner loop had ended."""
        order.skip_finished(rank_is_new=self.saved.rank_is_new)
        moment: Moment | None = self._loops[depth - 1]["inner_loop_ends"][ordinal]
        self._return_to(moment)
        return moment

    def prepare_loop(self, order: DataOrder, depth: int) -> None:
        """Return the pipeline and the generators to the start of a saved loop."""
        if self._group.size > self.saved.world_size:
            # This is repeated for each loop, because an enclosing iteration may seed them again.
            current = random_state.capture(self._context.device)
            digests = random_state.digests(current, self._position.random)
            by_rank = self._group.all_gather(digests, dict[str, int])
            self._shared_generators = random_state.shared_generators(by_rank)
        order.resume(self._loops[depth]["order"], rank_is_new=self.saved.rank_is_new)
        self._restore_random(self.frames[depth].at_start)

    def open_loop(self, loop: OpenLoop, depth: int) -> object:
        """Move a new loop to its saved position, and return the source of its items.

        If the loop cannot continue at this world size, the ranks request a restart at the saved
        size, and this call does not return.
        """
        saved = self.saved
        values = self._loops[depth]
        frame, old = loop.frame, self.frames[depth]
        is_innermost = old is self.frames[-1]
        # An enclosing loop starts its saved iteration again.
        frame.started = old.started if is_innermost else old.started - 1
        frame.was_left = old.was_left
        frame.encloses_loops = old.encloses_loops
        frame.continues_stream = old.continues_stream
        frame.is_estimated = old.is_estimated
        if old.at_first_item:
            frame.at_first_item = self._for_this_rank(old.at_first_item)

        if not self._group.is_true_on_all(
            not old.is_inside_epoch or bool(loop.transfer_method(old))
        ):
            self._session.epoch_restriction.require(saved.world_size)
        checks_data = is_innermost and not old.ended
        if checks_data:
            may_be_sharded = saved.resized and not frame.samples_per_step
            loop.order.check_lengths(values["order"], saved.step, may_be_sharded=may_be_sharded)
        source = self._convert_position(loop, old)
        # A finished sequence is opened again, because the user may have extended the run.
        if old.ended and not isinstance(source, Sequence):
            return source

        has_other_samples = saved.resized or loop.order.has_dataset_length_changed
        has_other_batches = has_other_samples or frame.samples_per_step != old.samples_per_step
        prefetching = values["prefetching"]
        if prefetching and has_other_samples:
            prefetching = PrefetchState(
                epoch=prefetching["epoch"], before_fetch=None, exhausted=False
            )
        workers = values["workers"]
        if has_workers(loop.iterable) and (
            has_other_batches or _has_other_workers(loop.iterable, workers)
        ):
            # A replay would not be exact either, and new seeds avoid loading the consumed batches.
            workers = fresh_state(loop.iterable, frame.started)
        position = self._position_to_load(loop, old) if is_innermost else None
        compares = checks_data and not has_other_batches
        with loop.order.comparing(values["order"], old.started) if compares else nullcontext():
            loop.open(source, position, workers, prefetching)
        loop.order.watch()
        if checks_data and old.consumed and loop.loader_iterator is None:
            self._check_timing(loop)
        return source

    def _check_timing(self, loop: OpenLoop) -> None:
        loaders = source_of(loop.iterable), *loop.order.wrapped_loaders.values()
        if any(map(is_out_of_order, loaders)):
            self._context.report_difference(
                "with in_order=False, the skipped batches need not be the consumed ones; set "
                "in_order=True",
                "This epoch may repeat some samples and omit others.",
            )

    def _replays(self, iterable: object) -> bool:
        """Return whether to read a stream again, because its position would omit samples."""
        return not self._session.attached.allow_dataset_change and loses_shuffle_buffer(iterable)

    def _report_lost_buffer(self, name: str, advice: str) -> None:
        problem = f"{name} has skipped the samples that were in its shuffle buffer"
        if self._session.attached.allow_dataset_change:
            self._session.resume_check.note_change(Condition.DATASET)
            self._session.resume_check.note_caveat(problem)
        else:
            self._context.report_difference(
                f"{problem}; {advice}, or accept the loss with --allow-dataset-change"
            )

    def _convert_position(self, loop: OpenLoop, old: Frame) -> Any:
        """Adapt the frame to the current world size and batch size, and return the source."""
        frame = loop.frame
        resized = self.saved.resized
        source = source_of(loop.iterable)
        if not frame.samples_per_step or not old.samples_per_step:
            if resized:
                self._convert_count(loop, old)
            return source

        frame.samples_before = old.samples_before
        if resized or frame.samples_per_step != old.samples_per_step:
            frame.samples_before += frame.started * old.samples_per_step
            frame.started = 0
        if not frame.samples_before:
            return source
        if is_indexed(source):
            return rest_of_epoch(loop.iterable, frame.samples_before)

        # A stream or a wrapper has no indices to divide, so it skips whole batches of the new size.
        frame.started, repeated_samples = divmod(frame.samples_before, frame.samples_per_step)
        frame.samples_before = 0
        if loop.wrapped and resized and not old.ended:
            if repeated_samples and loop.resizable != "approximate":
                # Only this position is unusable, so later resizes need not wait for the next epoch.
                require_size(
                    self.saved.world_size,
                    "a wrapped loader would have to continue in the middle of a batch; pass the "
                    "loader itself to state.loop(), keep the global batch size with "
                    'reknit.accumulation_steps(), or pass resizable="approximate" to repeat a few '
                    "samples",
                    self._group,
                )
            if repeated_samples or loop.wrapped.may_reorder:
                loop.context.warn_inexact(loop.iterable, _ESTIMATED_POSITION)
        return source

    def _convert_count(self, loop: OpenLoop, old: Frame) -> None:
        """After a resize, adapt the number of iterations of a loop that is not redistributed."""
        frame = loop.frame
        if old.fetches_ahead:  # The framework discards the batch that it has not trained on.
            frame.started = old.consumed
        if not frame.started or old.ended:
            return
        method = loop.transfer_method(old)
        new_length = length(loop.iterable)
        if method is TransferMethod.COUNT:
            self._check_kept_count(loop, old)
            return
        # If the stream loads its position, this count only tracks the progress.
        frame.started = convert_count(
            frame.started, (old.length, new_length), (self.saved.world_size, self._group.size)
        )
        frame.is_estimated = True
        if method is TransferMethod.ESTIMATE:
            loop.context.warn_inexact(loop.iterable, _ESTIMATED_POSITION)

    def _check_kept_count(self, loop: OpenLoop, old: Frame) -> None:
        """Reject a count as the position among items that depend on the world size."""
        iterable = loop.iterable
        is_extensible = old is self.frames[0] and isinstance(iterable, range)
        has_other_length = old.length not in (None, length(iterable)) and not is_extensible
        # A new rank has no saved items, and a declared list gets its saved ones only later.
        is_comparable = not (self.saved.rank_is_new or self._context.names_of(iterable))
        has_other_items = loop.frame.fingerprint != old.fingerprint
        is_accepted = loop.resizable == "approximate" or self.options.on_resize is not None
        if is_comparable and (has_other_length or has_other_items) and not is_accepted:
            self._context.report_difference(
                f"the {type(iterable).__name__} of a loop has other items at the new world size, "
                "so continuing after the same number of them repeats or omits samples; resume "
                f"with {self.saved.world_size} ranks, use a DataLoader with a DistributedSampler, "
                'or accept this with resizable="approximate"'
            )
        elif has_other_length or has_other_items or not is_enumeration(iterable):
            self._context.warn_inexact(
                iterable,
                "it continues after the same number of items at the new world size, which "
                "repeats or omits samples if the items are divided among the ranks",
            )

    def _position_to_load(self, loop: OpenLoop, old: Frame) -> Any:
        """Return the argument for the ``load_state_dict()`` of the innermost iterable, if any."""
        name = type(loop.iterable).__name__
        position = None
        if not self.saved.resized:
            if self._replays(loop.iterable):
                return None
            position = self.values["position"]
        elif old.is_inside_epoch and loop.transfer_method(old) is TransferMethod.STATE_DICT:
            position = self.values["before_fetch" if old.fetches_ahead else "position"]
            if position is None:
                raise UsageError(
                    f"the saved state has no position of the {name} that is valid at another world "
                    "size; no state was lost",
                    hint="resume once at the previous world size with resizable=True",
                )
            # The script may have added `resizable=True` after the save, which then had no check.
            loop.check_global_position(position)
        if position is not None and old.is_inside_epoch and loses_shuffle_buffer(loop.iterable):
            self._report_lost_buffer(f"the {name}", "resume at the previous world size")
        if position is None and not old.is_inside_epoch and is_stateful_stream(loop.iterable):
            self._group.report(
                f"the {name} starts a new epoch without load_state_dict(), so only its integer "
                "attributes and generators were restored"
            )
        return position

    def enter_iteration(self, loop: OpenLoop, depth: int) -> None:
        """Restore the state with which the saved iteration of an enclosing loop runs again."""
        self._check_fingerprint(loop, self.frames[depth])
        # The buckets precede the items, whose gradients may be views of them.
        self._session.bucket_orders.restore(self.values["buckets"], early=True)
        names = self._names
        # The innermost iterable may be an item, whose position `_position_to_load` may reject.
        iterated = self.values["iterable_names"]
        is_replayed = any(self._replays(self._items.values.get(name)) for name in iterated)
        if self.saved.resized or self.values["position"] is None or is_replayed:
            names = names.difference(iterated)
        # The script may still add objects or parameter groups before it reaches the inner loop.
        self._restorer.restore(names, depth=depth, ignore_errors=True)
        self._return_to(self._loops[depth]["iteration_start"])

    def restore_all(self, loops: Sequence[OpenLoop]) -> None:
        """Restore and verify the whole state, once the saved ``loops`` are open again."""
        session, group, items, saved = self._session, self._group, self._items, self.saved
        innermost, old = loops[-1], self.frames[-1]
        iterated = [self._context.names_of(loop.iterable) for loop in loops]
        not_iterated = self._names.difference(*iterated)
        # A loader applies a loaded state in its next `iter()`, so a second load would make the next
        # epoch start at the saved position too.
        names = self._names - iterated[-1] if saves_position(innermost.iterable) else self._names

        self._context.workers.restart_watched_loaders()
        if not session.bucket_orders.restore(self.values["buckets"], early=False):
            session.resume_check.note_caveat("DDP may round the gradients differently")
        self._restorer.restore(names, depth=len(loops) - 1, is_true_on_all=group.is_true_on_all)
        check_restored(
            items, saved, not_iterated - items.expand(self.options.skip_restore_check), group
        )
        if not old.ended:
            self._report_losses(not_iterated)
        self._restorer.restore_generators(names)  # Reading an item back may have drawn from them.
        self._restore_random(self._position.random)
        self._restore_recurrent_dropout()
        session.optimizer_steps.restored(
            items, inside_accumulation=saved.header.inside_accumulation
        )
        # A declared list has its saved contents only now, so it could not be compared earlier.
        innermost.frame.fingerprint = fingerprint(innermost.iterable)
        self._check_fingerprint(innermost, old)
        if not saved.resized or session.trainings.is_skipped:
            return

        samples = innermost.frame.samples_per_step
        has_same_batch_size = bool(samples) and samples == old.samples_per_step
        resize_schedulers(items, saved, group, has_same_batch_size=has_same_batch_size)
        for name in not_iterated:
            item = items.values.get(name)
            # A module such as `nn.Sequential` is also iterable and has a `state_dict()`.
            is_stream = isinstance(item, Iterable) and not isinstance(
                item, nn.Module | GlobalPosition
            )
            if is_stream and is_stateful_stream(item):
                group.report_once(
                    f"warning: {name} has loaded a position that one rank saved at another world "
                    "size; unless that position is valid at any size, samples may be repeated or "
                    "omitted"
                )
                session.resume_check.note_caveat(f"{name} may repeat or omit samples")

    def _report_losses(self, not_iterated: Collection[str]) -> None:
        """Report state that is known to be missing, even if no repeated step can show that."""
        items = self._items
        report = self._context.report_difference
        values = {name: items.values.get(name) for name in sorted(not_iterated)}
        for name, value in values.items():
            if loses_shuffle_buffer(value) and _compat.is_inside_stream(
                self._restorer.decode_item(name)
            ):
                self._report_lost_buffer(name, "in a new run, pass that loader to state.loop()")
        if self.options.skip_restore_check:
            return  # An item that is not read back, as a Trainer's are, may hold the following.
        if self.frames[-1].consumed and not items.engines():
            empty = empty_undeclared_optimizers(items.values, items.parameters())
            # An item may save an optimizer that has no state yet.
            if empty and not any(map(self._has_saved_optimizer, values)):
                report(f"the {type(empty[0]).__name__} has lost its state; pass it to State")
        if undeclared_parameters(items.values) and describe_unsaved(items, capture(items, values)):
            report("a trained parameter was reset; pass that parameter or its module to State")

    def _has_saved_optimizer(self, name: str) -> bool:
        """Return whether an item, such as a custom trainer, has saved an optimizer inside it."""
        item = self._items.values.get(name)
        if not has_state_dict(item) or isinstance(item, nn.Module | Optimizer):
            return False
        return any("param_groups" in keys for keys, _ in walk(self._restorer.decode_item(name)))

    def _check_fingerprint(self, loop: OpenLoop, old: Frame) -> None:
        # A resize may change this rank's share of the iterable.
        if loop.frame.fingerprint != old.fingerprint and not self.saved.resized:
            raise StateError(
                f"the {type(loop.iterable).__name__} of the loop differs from the saved one",
                hint=f"{REMOVE_OWN_RESUME_HINT}; otherwise, compute the iterable only from "
                "constants, declared scalars and random generators that State saves",
            )

    def _return_to(self, moment: Moment | None) -> None:
        if moment:
            generators, small_values = moment
            self._restore_random(msgspec.msgpack.decode(generators, type=RandomState))
            self._items.restore_small_values(small_values)

    def _restore_random(self, state: RandomState) -> None:
        random_state.restore(self._for_this_rank(state), self._context.device)

    def _restore_recurrent_dropout(self) -> None:
        device = recurrent_dropout.find_device(self._items.modules().values())
        if device is None or self.saved.rank_is_new:
            return
        if not recurrent_dropout.restore(self._position.recurrent_dropout, device):
            self._session.resume_check.note_change(Condition.DROPOUT_MASKS)
            self._session.resume_check.note_caveat("cuDNN's recurrent layers draw other masks")

    def _for_this_rank(self, state: RandomState) -> RandomState:
        if not self.saved.rank_is_new:
            return state
        # A rank that a resize has added reads the state of an existing rank. It adopts only the
        # generators that are equal on all ranks, so that it keeps a seed like `seed + rank`.
        current = random_state.capture(self._context.device)
        return random_state.merge(current, state, self._shared_generators)


def convert_count(
    count: int, lengths: tuple[int | None, int | None], world_sizes: tuple[int, int]
) -> int:
    """Return the count that covers the same fraction of an epoch. Each pair is old and new."""
    old_share, new_share = lengths
    if not old_share or not new_share:
        new_share, old_share = world_sizes  # A share is inversely proportional to the world size.
    return math.ceil(count * new_share / old_share)  # A started epoch never returns to position 0.


def _has_other_workers(loader: Any, saved: LoaderState | None) -> bool:
    if saved is None:
        return False
    # Only persistent workers can have been seeded in an earlier epoch.
    was_persistent = bool(saved["seed_source"])
    return len(saved["workers"]) != loader.num_workers or (
        was_persistent and not loader.persistent_workers
    )
