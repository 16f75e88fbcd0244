"""Tracks the position of nested ``state.loop()`` calls, and restores that position after a restart.

One iteration of an innermost ``state.loop()`` counts as a training step. Snapshots are taken
between steps.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import msgspec
import torch
from torch.utils.data import DataLoader

from reknit._compat import torch_internals
from reknit._compat.torch_features import RNG_TRACKER
from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.description import LOOPS
from reknit.worker.state import prepared_schedulers
from reknit.worker.state.changes import ScriptChanges
from reknit.worker.state.coordinator import Coordinator
from reknit.worker.state.declared import random_state
from reknit.worker.state.declared.items import Items
from reknit.worker.state.declared.random_state import RandomState
from reknit.worker.state.declared.restore import Restorer
from reknit.worker.state.options import Options
from reknit.worker.state.saved import SavedState
from reknit.worker.state.tensors import dtensors
from reknit.worker.state.tensors.load_history import LoadHistory
from reknit.worker.state.verification.restore_check import check_restored

from . import accelerate_loaders, skipping, workload, wrapped_loaders
from .accelerate_loaders import AccelerateIterator, PrefetchState
from .data_order import DRAWS_GLOBALLY, DataOrder, OrderContext
from .frames import Frame, Loop, Moment, Position
from .loader_iterator import LoaderState, fresh_state
from .pipeline_state import Histories
from .position_transfer import PositionTransfer
from .resizability import Resizable, is_stateful_stream
from .skipped_steps import SkippedSteps
from .worker_loaders import WorkerLoaders
from .wrapped_loaders import WrappedLoader

END = object()
"""The result of :meth:`Loops.advance` after the last item."""
_STEPS_UNTIL_INNERMOST = 100
"""Consecutive steps after which a loop stops recording the RNG state in each iteration, to keep
short steps fast.
"""

_REPLAYED_STREAM = (
    "a stream that was passed to state.loop() cannot save its position, so a resume must read all consumed items "
    'again; to avoid that, see "Resume a stream without reading it again" in docs/how-to/state-recipes.md'
)

_CONSECUTIVE_INNER_LOOPS = (
    "an iteration contains several state.loop() calls; after a restart in a later one, the code "
    "between them runs again with later weights, so if that code saves or evaluates the model, "
    "make the enclosing loop a plain loop"
)

_REPEATED_WITH_LATER_WEIGHTS = (
    "the code after a finished inner state.loop() ran again with the restored weights, so any "
    "model file or score that it wrote may be wrong; if it writes one, make the enclosing loop a "
    "plain loop"
)


@dataclasses.dataclass(frozen=True, slots=True)
class _Resume:
    """What was saved about the iterator of a loop.

    Everything is ``None`` for a loop that starts anew.
    """

    position: Any = None  # The `state_dict()` of an iterable that has one.
    workers: LoaderState | None = None
    prefetching: PrefetchState | None = None


class Loops:
    """Tracks the nested ``state.loop()`` calls of a script, and resumes them at the saved position.

    A process has one instance, which runs its trainings one after the other.

    Args:
        coordinator: Takes the snapshots.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._items = Items({})
        self._options = Options()
        self._saved: SavedState | None = None  # `None` once the saved position is reached.
        self._open: list[Loop] = []
        # Whether a loop has raised an exception since the latest iteration started.
        self._has_raised = False
        self._histories = Histories()
        self._loaders = WorkerLoaders({}, self._warn)
        self._transfer = PositionTransfer(coordinator, self._open, self._warn)
        self.group = coordinator.group
        self.report = coordinator.group.report
        self.report_difference = coordinator.report_difference
        self.prepare_trainer = coordinator.prepare_trainer
        self.batch_planner = coordinator.batch_planner
        self.guard = coordinator.guard
        self.milestones = coordinator.milestones
        self._changes = ScriptChanges(coordinator.group.rank, self.report, coordinator.note_change)

    def is_looping_over(self, items: Items) -> bool:
        """Return whether a loop of the ``State`` with these items is running."""
        return bool(self._open) and items is self._items

    @property
    def is_skipped(self) -> bool:
        """Whether the current training only restores its final state, because the saved run is in a later one."""
        return self._coordinator.trainings.is_skipped

    def start_training(self, items: Items, options: Options) -> None:
        """Look for the saved state of the next training, before its outermost loop starts.

        This is collective.
        """
        if self._open:
            raise UsageError(
                "a Trainer or the loop of another State cannot start inside a running "
                "state.loop() or Trainer",
                hint=(
                    "use a plain loop over the folds or stages, such as `for fold in range(5)`; "
                    "a restart skips the finished ones"
                ),
            )
        coordinator = self._coordinator
        self._items = items
        self._options = options
        self._device = items.accelerator()
        if items.lacks_optimizer():
            coordinator.group.report(
                "warning: State has a trainable model but no optimizer, whose state would be lost"
            )
        if items.lacks_accelerator():
            coordinator.group.report(
                "warning: State has an optimizer of Accelerate but not the Accelerator, so the "
                "accumulation counter, the gradient scaler and the epochs of the loaders would "
                "be lost; add accelerator=accelerator"
            )
        self.skipped_steps = SkippedSteps(coordinator)
        self._saved = coordinator.start_training(items, options)
        self._load_history = LoadHistory()
        self._target = Position([], random_state.capture(self._device))
        self._values: dict[str, Any] = {}
        self._shared_generators: set[str] = set()
        if self._saved is not None:
            description = self._saved.description
            items.check_saved(description.items)
            self._target = msgpack_codec.decode(description.position, Position)
            self._values = Restorer(items, self._saved).decode(description.items[LOOPS][1])
            if not self.is_skipped:
                self._changes.compare_sources(self._values.get("script"))
                self.skipped_steps.resume(self._values.get("skips"))
                coordinator.batches.resume(self._saved, self._values.get("batches", {}))
            self._find_shared_generators()
            self._restore_rng_tracker()
            self._loaders = WorkerLoaders(
                {} if self._saved.resized else self._values["idle_loaders"], self._warn
            )

    def end_training(self) -> None:
        """Release the objects of the training, so that the script can free their memory."""
        self._items = Items({})
        self._options = Options()
        self._saved = None
        self._coordinator.end_training()

    def run(
        self, iterable: Iterable[Any], *, replay: bool = False, resizable: Resizable = False
    ) -> Iterator[Any]:
        """Iterate over ``iterable``, from the saved position if there is one."""
        depth = len(self._open)
        siblings = self._siblings(depth)
        ordinal = len(siblings)
        if ordinal:
            self.group.report_once(_CONSECUTIVE_INNER_LOOPS)
        if self._saved is not None and ordinal < self._target.frames[depth].ordinal:
            siblings.append(self._values["siblings"][depth][ordinal])
            self._return_to(siblings[ordinal])
            self._coordinator.note_caveat(_REPEATED_WITH_LATER_WEIGHTS)
            return
        loop = self.enter(
            iterable, wrapped_loaders.find(iterable), replay=replay, resizable=resizable
        )
        try:
            if not self.is_skipped and not loop.frame.was_left:
                yield from self._iterate(loop, depth)
            if not depth:
                self.save_end(loop, resumable=loop.frame.was_left)
        except GeneratorExit:
            # The copy would wait for the prefetched batches of a loader that has failed or timed
            # out.
            if not depth and not self._has_raised:
                self.hold_end(loop, on_all_ranks=False)
            raise
        except Exception:
            self._has_raised = True
            raise
        finally:
            self.leave(loop)

    def enter(
        self,
        iterable: Iterable[Any],
        wrapped: WrappedLoader | None = None,
        *,
        replay: bool = False,
        resizable: Resizable = False,
    ) -> Loop:
        """Start a loop inside the open ones.

        If the saved state was taken in this loop, restore it.
        """
        depth = len(self._open)
        siblings = self._siblings(depth)
        context = OrderContext(self._items, self._coordinator, self._warn, self._histories)
        order = DataOrder(context, iterable, self._open[-1].order if depth else None, len(siblings))
        loop = Loop(
            iterable,
            self._begin_frame(iterable, order, depth, len(siblings)),
            order,
            replay,
            resizable,
        )
        if depth:
            self._open[-1].frame.encloses_loops = True
        if wrapped is not None:
            loop.wrapped = wrapped
            loop.frame.samples_per_step = wrapped.samples_per_step
        if self.guard.replay is not None:
            order.digest.keep_indices()
        siblings.append(None)
        self._open.append(loop)
        try:
            if not depth:
                self._coordinator.set_looping(looping=True)
            self._check_iterable(loop)
            with self._coordinator.sigterm.protecting_workers(iterable), order.protecting_workers():
                loop.iterator, loop.frame.length = self._create_iterator(loop, depth)
            if wrapped is not None:
                loop.frame.length = wrapped.length  # `enumerate` has no length.
        except BaseException:
            self.leave(loop)
            raise
        return loop

    def advance(self, loop: Loop, *, encloses_loops: bool) -> Any:
        """Start the next iteration and return its item, or ``END``.

        ``encloses_loops`` is true if it may do so.
        """
        self._transfer.before_fetch(loop)
        if (item := self._next(loop)) is END:
            loop.is_exhausted = True
            loop.order.check_exhausted(
                loop.frame.started, None if loop.frame.is_converted else loop.total
            )
            return END
        loop.frame.started += 1
        if self._saved is not None:
            # The code of this iteration that precedes the saved inner loop runs again.
            depth = self._open.index(loop)
            if not self._saved.resized:
                self._check_fingerprint(loop, self._target.frames[depth])
            self._restore_early()
            self._return_to(self._values["iterations"][depth])
        else:
            self._coordinator.restored()
        loop.at_iteration = self._moment() if encloses_loops else None
        loop.inner_loops = []
        self._coordinator.iteration_starts(item)
        if self.guard.replay is not None:
            self.guard.record_batch(item, loop.order.digest.samples(loop.frame.started))
        return item

    def mark_iteration(self, loop: Loop) -> None:
        """Record that the body of the current iteration starts only now."""
        loop.at_iteration = self._moment()

    def mark_first_item(self, loop: Loop) -> None:
        """Record the generators with which the first item is about to be produced."""
        loop.frame.at_first_item = random_state.capture(self._device)

    def complete_step(self, *, first: bool, resumable: bool) -> None:
        """Count a step, and save the state if that is due.

        See :meth:`Coordinator.step_completed`.
        """
        self._changes.step_completed(self._items)
        if self.milestones.workload is None and self._open:
            positions = [(loop.iterable, loop.remaining) for loop in self._open]
            self.milestones.workload = workload.of_loops(positions, self.group.size)
        # Without an enclosing `state.loop()`, each epoch is a further outermost loop.
        earlier_epochs = (
            self._open[-2].frame.started - 1
            if len(self._open) > 1
            else len(self._coordinator.trainings.earlier)
        )
        self._coordinator.step_completed(
            self._locate,
            first=first,
            resumable=resumable and self._can_save(),
            is_later_epoch=earlier_epochs > 0,
        )

    def start_step(self) -> None:
        """Record that the weights are about to change, so that an earlier evaluation no longer describes them."""
        if self.is_skipped:
            raise UsageError(
                "a finished training cannot be extended, because the saved run has already "
                "started a later one",
                hint=(
                    "restore its previous number of steps or epochs, or start a new run with "
                    "--resume never"
                ),
            )
        self._coordinator.keep_best.discard()
        if self._saved is None:
            self.guard.step_starts()

    def save_end(self, loop: Loop, *, resumable: bool) -> None:
        """Write a checkpoint after an outermost loop has ended.

        See :meth:`Coordinator.loop_ended`.
        """
        loop.frame.ended = True
        self._coordinator.loop_ended(self._locate, resumable=resumable)

    def hold_end(self, loop: Loop, *, on_all_ranks: bool) -> None:
        """Copy the state with which an outermost loop is left.

        See :meth:`Coordinator.hold_final_state`.
        """
        if self._saved is None and loop in self._open:
            del self._open[1:]
            loop.frame.ended = True
            loop.frame.was_left = True
            self._coordinator.hold_final_state(
                lambda: self._locate(collective=False), on_all_ranks=on_all_ranks
            )

    def finish_saving(self) -> None:
        """Wait for the replication of the latest snapshot, and commit a checkpoint that is being written."""
        self._coordinator.finish_saving()

    def leave(self, loop: Loop) -> None:
        """Close a loop, and the loops inside it."""
        if loop in self._open:
            depth = self._open.index(loop)
            if depth:
                # If a device error is ending the loop, reading the device's generator raises that
                # error again.
                with suppress(torch.AcceleratorError):
                    self._siblings(depth)[loop.frame.ordinal] = self._moment()
                    loop.order.end(loop.frame.started, loop.total)
            self._transfer.loop_left(loop)
            del self._open[depth:]
            if not depth:
                self._coordinator.set_looping(looping=False)

    def restore_ahead(self, names: Collection[str]) -> bool:
        """Restore the named items before the first loop starts, and return whether there is a saved state."""
        if self._saved is not None:
            self._items.check_saved(self._saved.description.items, names)
            self._restorer(self._saved).restore(names, is_final=False)
        return self._saved is not None

    @property
    def is_resized(self) -> bool:
        """Whether the loops are returning to a position that was saved at another world size."""
        return self._saved is not None and self._saved.resized

    def can_change_batch_size(self, iterable: object) -> bool:
        """Return whether a loop over ``iterable`` would continue at the saved sample with another batch size."""
        if self._saved is None:
            return True
        target = self._target.frames[-1]
        return not target.started or bool(
            target.samples_per_step and accelerate_loaders.samples_per_step(iterable)
        )

    def _can_return(self) -> bool:
        """Return whether a resume could enter the current iterations of the enclosing loops again."""
        return all(outer.at_iteration is not None for outer in self._open[:-1])

    def _can_resume_before_first_item(self, loop: Loop) -> bool:
        return not is_stateful_stream(loop.iterable) and self._can_return()

    def _can_save(self) -> bool:
        return self._can_return() and self._transfer.can_save(self._open[-1])

    def _siblings(self, depth: int) -> list[Moment | None]:
        return self._open[depth - 1].inner_loops if depth else []

    def _iterate(self, loop: Loop, depth: int) -> Iterator[Any]:
        first = True
        steps_in_a_row = 0
        if self._saved is None:
            self._coordinator.batches.loop_starts(
                self._coordinator.step, is_inside_epoch=loop.frame.is_inside_epoch
            )
        iterations = self.skipped_steps.enter_loop([one.frame.ordinal for one in self._open])
        if not loop.frame.started and self._saved is None:
            self._coordinator.offer_resize(self._locate, resumable=self._can_save())
        if loop.frame.started and iterations["has_steps"] and not iterations["has_inner_loop"]:
            self.skipped_steps.warn_if_none_runs(loop.remaining)
        elif not loop.frame.started and iterations["has_steps"]:
            self._coordinator.inner_loop_starts(
                self._locate, resumable=self._can_resume_before_first_item(loop)
            )
        while (
            item := self.advance(loop, encloses_loops=steps_in_a_row < _STEPS_UNTIL_INNERMOST)
        ) is not END:
            self.start_step()
            self._has_raised = False
            skips = self._saved is None and self.skipped_steps.skips(
                iterations, loop.iterable, loop.frame.started
            )
            if not skips:
                yield item
            if loop not in self._open:
                raise UsageError(
                    "two state.loop() iterators are interleaved, but they must be nested or "
                    "consecutive",
                    hint="wrap only one of them, or combine them in one dataset",
                )
            del self._open[depth + 1 :]
            if self._saved is not None:
                break
            # The code after a loop may use the variables of its last iteration, so one iteration
            # must remain.
            last = loop.total == loop.frame.started
            if loop.inner_loops:
                self._coordinator.outer_iteration_completed(
                    self._locate, resumable=not last and self._can_return()
                )
            else:
                iterations["has_steps"] = True
                self.skipped_steps.warn_if_missed()
                is_last_to_run = last or self.skipped_steps.covers_rest(loop.remaining)
                self._coordinator.batches.iteration_completed(
                    self._coordinator.step + 1,
                    loop.frame.samples_per_step or None,
                    is_last=last,
                    is_skipped=skips,
                )
                self.complete_step(
                    first=first or skips, resumable=not is_last_to_run or loop.total == 1
                )
            steps_in_a_row = 0 if loop.inner_loops else steps_in_a_row + 1
            # The duration of a skipped step must not determine the next coordination point.
            first = skips
        if self._saved is not None:
            raise StateError(
                f"cannot resume at step {self._saved.step}: the script did not return to the loop "
                "that saved it",
                hint=(
                    "after a restart, the script must run the same loops with the same lengths; "
                    "pass any variable that controls a loop to reknit.State"
                ),
            )

    def _begin_frame(self, iterable: Any, order: DataOrder, depth: int, ordinal: int) -> Frame:
        if self._saved is None:
            order.start()
        else:
            # The enclosing iteration may have seeded the generators again.
            self._find_shared_generators()
            order.resume(self._values["orders"][depth], rank_is_new=self._saved.rank_is_new)
            self._restore_random(self._target.frames[depth].at_start)
        return Frame(
            ordinal=ordinal,
            at_start=random_state.capture(self._device),
            fingerprint=skipping.fingerprint(iterable),
            continues_stream=self._transfer.is_unfinished(iterable),
            samples_per_step=accelerate_loaders.samples_per_step(iterable),
        )

    def _create_iterator(self, loop: Loop, depth: int) -> tuple[Iterator[Any], int | None]:
        """Return the iterator and length for a ``state.loop()`` call, skipping ahead when resuming.

        For the innermost saved loop, this also restores the training state.
        """
        saved = self._saved
        frame = loop.frame
        source = accelerate_loaders.source(loop.iterable)
        if saved is None:
            return self._start(loop, source, _Resume()), skipping.length(loop.iterable)
        target = self._target.frames[depth]
        innermost = depth == len(self._target.frames) - 1
        frame.started = target.started if innermost else target.started - 1
        frame.at_first_item = target.at_first_item
        frame.was_left = target.was_left
        frame.encloses_loops = target.encloses_loops or not innermost
        frame.is_converted = target.is_converted
        self._transfer.require_saved_size(loop, target, saved)
        comparing = (
            self._check_data(loop, target) if innermost and not target.ended else nullcontext()
        )
        if frame.samples_per_step and target.samples_per_step:
            source = self._redistribute(loop, source, target)
        elif saved.resized:
            self._transfer.convert(loop, target, saved)
        iterator: Iterator[Any] = iter(())
        if not target.ended or isinstance(source, Sequence):
            position = None
            if innermost:
                position = self._transfer.position_to_load(
                    loop, target, self._values, resized=saved.resized
                )
            resume = _Resume(
                position, self._saved_loader(loop, depth), self._saved_prefetching(loop, depth)
            )
            with comparing:
                iterator = self._start(loop, source, resume)
        if innermost:
            self._finish_resume(loop)
            if not saved.resized:
                # A declared list has just been restored.
                frame.fingerprint = skipping.fingerprint(loop.iterable)
                self._check_fingerprint(loop, target)
        return iterator, skipping.length(source)

    def _check_data(self, loop: Loop, target: Frame) -> AbstractContextManager[None]:
        """Check the datasets of the innermost saved loop, and return a context that compares the skipped items."""
        saved = self._saved
        assert saved is not None
        order = self._values["orders"][-1]
        may_be_sharded = saved.resized and not loop.frame.samples_per_step
        loop.order.check_lengths(order, saved.step, may_depend_on_world_size=may_be_sharded)
        is_redistributed = saved.resized or loop.frame.samples_per_step != target.samples_per_step
        if is_redistributed or loop.order.has_other_dataset:
            return nullcontext()
        return loop.order.comparing(order, target.started)

    def _redistribute(self, loop: Loop, source: Any, target: Frame) -> Any:
        """Convert the saved position to the current global batch size, and return the loader that continues there."""
        assert self._saved is not None
        frame = loop.frame
        frame.samples_before = target.samples_before
        if self._saved.resized or frame.samples_per_step != target.samples_per_step:
            frame.samples_before += frame.started * target.samples_per_step
            frame.started = 0
        if not frame.samples_before:
            return source
        if self._saved.resized and not target.ended:
            self._transfer.check_wrapper(loop, self._saved)
        if not skipping.is_indexed(source):
            frame.started = frame.samples_before // frame.samples_per_step
            frame.samples_before = 0
            return source
        module = accelerate_loaders if accelerate_loaders.is_prepared(loop.iterable) else skipping
        return module.rest_of_epoch(source, frame.samples_before)

    def _saved_prefetching(self, loop: Loop, depth: int) -> PrefetchState | None:
        assert self._saved is not None
        state: PrefetchState | None = self._values["prefetching"][depth]
        if state is not None and (self._saved.resized or loop.order.has_other_dataset):
            return PrefetchState(epoch=state["epoch"], before_fetch=b"", exhausted=False)
        return state

    def _saved_loader(self, loop: Loop, depth: int) -> LoaderState | None:
        """Return the state from which a loader with worker processes resumes, or ``None`` if it must load again."""
        assert self._saved is not None
        loader = loop.iterable
        frame = loop.frame
        if not isinstance(loader, DataLoader) or not loader.num_workers:
            return None
        state: LoaderState | None = self._values["loaders"][depth]
        is_changed = frame.samples_per_step != self._target.frames[depth].samples_per_step or (
            state is not None
            and (
                len(state["workers"]) != loader.num_workers
                or (state["seed_source"] and not loader.persistent_workers)
            )
        )
        if self._saved.resized or is_changed or loop.order.has_other_dataset:
            return fresh_state(loader, frame.started)
        return state

    def _start(self, loop: Loop, source: Any, resume: _Resume) -> Iterator[Any]:
        """Return an iterator that has advanced past the iterations that have already started."""
        count = loop.frame.started
        if not accelerate_loaders.is_prepared(loop.iterable):
            return self._open_source(loop, source, resume, count)

        is_dispatched = source is loop.iterable
        base = loop.iterable.base_dataloader if is_dispatched else source

        def open_source(skipped: int) -> Iterator[Any]:
            with self._coordinator.sigterm.protecting_workers(base):
                if is_dispatched:
                    return loop.order.digest.items(iter(base))
                return self._open_source(loop, base, resume if skipped else _Resume(), skipped)

        loop.prefetching = AccelerateIterator(loop.iterable, open_source, resume.prefetching)
        can_skip = not is_dispatched and not loop.replay and skipping.is_indexed(source)
        if can_skip or resume.position is not None:
            loop.prefetching.skip(count)
        else:
            loop.prefetching.replay(count, self.report)
        return loop.prefetching

    def _open_source(self, loop: Loop, iterable: Any, resume: _Resume, count: int) -> Iterator[Any]:
        if resume.position is not None:
            iterable.load_state_dict(resume.position)
            return iter(iterable)
        saved = resume.workers
        digest = loop.order.digest
        loop.batches = (
            None if loop.replay else self._loaders.start_epoch(iterable, saved, digest.indices)
        )
        if loop.batches is not None and saved is not None:
            skipping.advance(loop.batches, count - loop.batches.position)
            if loop.batches.sampler_differs:
                self._warn(
                    iterable,
                    "its sampler yielded other indices after the restart; the prefetched batches "
                    "were restored, but later ones may differ; give the sampler its own "
                    "generator, seeded from the epoch",
                )
            return loop.batches

        def before_first_item() -> None:
            if loop.frame.at_first_item is not None:
                self._restore_random(loop.frame.at_first_item)

        if not loop.replay and skipping.skips_without_loading(iterable):
            observe = digest.indices if isinstance(iterable, DataLoader) else digest.items
            return skipping.start_at(iterable, count, before_first_item, observe)
        if not count and skipping.saves_position(loop.iterable):
            return iter(iterable)  # A resume skips nothing that it could compare.
        iterator = digest.items(iter(iterable)) if loop.batches is None else loop.batches
        before_first_item()
        skipping.discard(iterator, count, self.report)
        return iterator

    def _next(self, loop: Loop) -> Any:
        """Return the loop's next item.

        For one of the first items, warn if producing it consumed the global RNG.
        """
        iterable = loop.iterable
        iterator = loop.iterator
        loop.fetched += 1
        # A wrapper may start its loader, which draws the seed of its workers, when the first batch
        # is requested.
        is_wrapped = loop.prefetching is not None or bool(loop.order.wrapped_loaders)
        if is_wrapped and loop.fetched == 1:
            with loop.order.protecting_workers():
                return next(iterator, END)
        check = loop.fetched == (2 if is_wrapped else 1)
        loads_elsewhere = isinstance(iterable, DataLoader) and iterable.num_workers
        if (
            not check
            or loads_elsewhere
            or skipping.is_indexed(iterable)
            or skipping.saves_position(iterable)
        ):
            return next(iterator, END)
        before = random_state.capture(None)
        item = next(iterator, END)
        if random_state.capture(None) != before:
            self._warn(iterable, DRAWS_GLOBALLY)
        return item

    def _check_iterable(self, loop: Loop) -> None:
        if loop.wrapped is None or loop.wrapped.hides_workers:
            source = accelerate_loaders.source(loop.iterable)
            self._warn(loop.iterable, skipping.resume_warning(source, replay=loop.replay))
        if not loop.replay and skipping.is_replayed_stream(loop.iterable):
            self.group.report_once(_REPLAYED_STREAM)
        for loader in loop.order.wrapped_loaders.values():
            self._warn(loop.iterable, skipping.resume_warning(loader, replay=True))

    def _check_fingerprint(self, loop: Loop, target: Frame) -> None:
        if loop.frame.fingerprint != target.fingerprint:
            raise StateError(
                f"the {type(loop.iterable).__name__} that was passed to state.loop() differs from "
                "the saved one",
                hint=(
                    "compute it only from constants, declared scalars and random generators that "
                    "State saves"
                ),
            )

    def _moment(self) -> Moment:
        return msgspec.msgpack.encode(
            random_state.capture(self._device)
        ), self._items.small_values()

    def _return_to(self, moment: Moment | None) -> None:
        if moment is not None:
            self._restore_random(msgspec.msgpack.decode(moment[0], type=RandomState))
            self._items.restore_small_values(moment[1])

    def _finish_resume(self, loop: Loop) -> None:
        saved = self._saved
        group = self._coordinator.group
        assert saved is not None
        names = saved.description.items.keys() - {LOOPS}
        iterated = {
            name
            for name in names
            if any(self._items.values.get(name) is one.iterable for one in self._open)
        }
        if skipping.saves_position(
            loop.iterable
        ):  # It has been loaded already, and would resume in the next epoch again.
            names -= {name for name in iterated if self._items.values[name] is loop.iterable}
        self._coordinator.bucket_orders.restore(self._values.get("buckets", {}))
        restorer = self._restorer(saved)
        restorer.restore(names, is_true_on_all=group.is_true_on_all)
        check_restored(
            self._items, saved, names - iterated - self._options.skip_restore_check, group
        )
        restorer.restore_generators(names)  # Reading an item back may have drawn from them.
        self._restore_random(self._target.random)
        self._coordinator.optimizer_steps.restored(
            self._items, inside_accumulation=saved.header.inside_accumulation
        )
        if saved.resized and not self.is_skipped:
            has_same_iterations = (
                0 < loop.frame.samples_per_step == self._target.frames[-1].samples_per_step
            )
            prepared_schedulers.resize(
                self._items, saved, group, has_same_iterations=has_same_iterations
            )
        self._saved = None
        saved.close()
        if saved.resized and not self.is_skipped:
            self._transfer.warn_about_items(
                {name: self._items.values.get(name) for name in names - iterated}
            )
        is_adjusted = saved.resized and self._options.on_resize is not None
        if not self.is_skipped and not is_adjusted:
            self._changes.optimizers_restored(self._items, self._values.get("script"))
        if saved.resized:
            group.report(f"the world size changed from {saved.world_size} to {group.size}")
            if self._options.on_resize is not None:
                self._options.on_resize(saved.world_size, group.size)

    def _restore_early(self) -> None:
        """Restore the saved objects that can already be loaded, before the script reaches the saved loop position.

        Errors are ignored, because the script may still add objects or parameter groups on its way
        there.
        """
        assert self._saved is not None
        self._coordinator.bucket_orders.restore(self._values.get("buckets", {}), early=True)
        names = self._saved.description.items.keys() - {LOOPS}
        if self._saved.resized or self._values["iterable"] is None:
            # Its loop decides whether the position is valid.
            names -= set(self._values.get("iterable_names", ()))
        self._restorer(self._saved).restore(names, ignore_errors=True, is_final=False)

    def _restorer(self, saved: SavedState) -> Restorer:
        return Restorer(self._items, saved, self._options.skip_restore_check, self._load_history)

    def _restore_rng_tracker(self) -> None:
        """Keep DTensor's first random operator from overwriting the restored generator with that of rank 0."""
        assert self._saved is not None
        # After a resize, DTensor must synchronize the generators of the new mesh, as it does in a
        # new run.
        if self._saved.resized or not self._target.has_rng_tracker:
            return
        sharded: list[Any] = list(filter(dtensors.is_dtensor, self._items.parameters()))
        meshes = [
            tensor.device_mesh for tensor in sharded if tensor.device_mesh.device_type != "cpu"
        ]
        if not meshes:
            return
        if problem := RNG_TRACKER.problem():
            self.report(
                f"warning: {RNG_TRACKER.name} failed ({problem}), so {RNG_TRACKER.without_it}"
            )
        else:
            torch_internals.create_rng_tracker(meshes[0])

    def _find_shared_generators(self) -> None:
        """If the job has grown, find the generators that the script keeps equal on all ranks.

        This is collective.
        """
        assert self._saved is not None
        group = self._coordinator.group
        if group.size > self._saved.world_size:
            digests = random_state.digests(random_state.capture(self._device), self._target.random)
            self._shared_generators = random_state.shared_generators(
                group.all_gather(digests, dict[str, int])
            )

    def _restore_random(self, state: RandomState) -> None:
        if self._saved is None:
            return
        if self._saved.rank_is_new:
            # A new rank must draw the same numbers as an existing rank only where all ranks do so.
            state = random_state.merge(
                random_state.capture(self._device), state, self._shared_generators
            )
        random_state.restore(state, self._device)

    def _locate(self, *, collective: bool = True) -> tuple[bytes, Any]:
        frames = [loop.frame for loop in self._open]
        position = Position(
            frames, random_state.capture(self._device), torch_internals.has_rng_tracker()
        )
        active = [None if loop.frame.ended else loop.batches for loop in self._open]
        values = {
            "loaders": [None if batches is None else batches.state_dict() for batches in active],
            "prefetching": [
                loop.prefetching and loop.prefetching.state_dict() for loop in self._open
            ],
            "orders": [
                loop.order.state_dict(loop.frame.started, ended=loop.frame.ended)
                for loop in self._open
            ],
            "idle_loaders": self._loaders.idle_states(active),
            "iterations": [loop.at_iteration for loop in self._open[:-1]],
            "siblings": [self._siblings(depth) for depth in range(len(self._open))],
            "script": self._changes.record(self._items),
            "batches": self._coordinator.batches.state_dict(),
            "skips": self.skipped_steps.state_dict(),
            "buckets": self._coordinator.bucket_orders.read(rebuild=collective),
            **self._transfer.save(self._items.values, collective=collective),
        }
        return msgpack_codec.encode(position), values

    def _warn(self, iterable: object, reason: str) -> None:
        if reason:
            self.group.report_once(
                f"warning: a loop over a {type(iterable).__name__} may not resume exactly: {reason}"
            )
