"""Runs the nested ``state.loop()`` calls of a script, and reports their steps to the session."""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, TypedDict
from weakref import WeakValueDictionary

import torch
from msgspec import msgpack
from torch.utils.data import DataLoader

from reknit._compat.torch_internals import has_rng_tracker, joins_uneven_inputs
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.description import Condition
from reknit.worker.restart import resuming
from reknit.worker.restart.checks.edits import TrainingSettings, undeclared_accelerator
from reknit.worker.restart.checks.rank_inputs import RankInputs
from reknit.worker.restart.checks.restore_check import ScriptChanges
from reknit.worker.restart.checks.step_digests import of_value
from reknit.worker.restart.results import Results
from reknit.worker.restart.schedule import ResizeWindow
from reknit.worker.restart.session import Session
from reknit.worker.state.checks.settings import LIMIT
from reknit.worker.state.items import random_state, recurrent_dropout
from reknit.worker.state.items.items import Items, Options, sample_tensors
from reknit.worker.state.items.modules import ddp_models
from reknit.worker.state.loaders import (
    END,
    Resizable,
    WrappedLoader,
    find_wrapped,
    fingerprint,
    is_stateful_stream,
    length,
    samples_per_step,
    saves_position,
    source_of,
)

from .data_order import Context, DataOrder
from .open_loop import Frame, Moment, OpenLoop
from .repeated_writes import refusing_model_files
from .resume import REMOVE_OWN_RESUME_HINT, LoopPosition, LoopResume, LoopValues

# After this many consecutive steps, a loop stops recording the start of each iteration, to keep
# short steps fast. If an inner loop starts nevertheless, saves wait until that iteration has ended.
_STEPS_UNTIL_INNERMOST = 100


class Loops:
    """The open loops of a process, which runs its trainings one after the other.

    A training lasts from :meth:`start_training` to :meth:`end_training`. Within it, :meth:`run`
    makes these calls for each ``state.loop()``, and ``TrainerLoops`` makes them for a framework::

        loop = enter(iterable)
        while advance(loop) is not END:
            start_step()
            ...  # The body, which may run inner loops.
            complete_step()  # Only if the body had no inner loop.
        save_end(loop) or hold_end(loop)  # Only for the outermost loop.
        leave(loop)

    All ranks must run the same iterations, because these calls can run collectives. The exceptions
    are :meth:`hold_end` and :meth:`leave`, which a single rank may call after an error.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self._group = group = session.group
        self.context = Context(session)
        self._results = Results(session, self._hold_open_loop)
        self._stack: list[OpenLoop] = []  # Outermost first.
        self.resume: LoopResume | None = None  # Set until the innermost saved loop is open.
        self._changes = ScriptChanges(group.rank, group.report, session.resume_check.note_change)
        self.settings = self._create_settings()
        self._repeated_code = ExitStack()  # Open while a resume runs the code before an inner loop.
        self._inputs: RankInputs | None = None  # Until the first training is restored.
        # Enclosing loops receive only `GeneratorExit` when an inner loop itself raises an error.
        self._has_loop_error = False
        self._started_step = 0  # The latest step whose body has started.
        # The stateful streams that a loop has left early, by ID. The next loop may continue there,
        # so its start does not permit a resize. Deleting a loader must still stop its workers.
        self._unfinished_streams: WeakValueDictionary[int, Any] = WeakValueDictionary()
        session.resize_window = self._resize_window
        session.stops.next_batch_digest = self._next_batch_digest
        session.resume_check.read_samples = self._sample_digests

    def is_looping_over(self, items: Items) -> bool:
        """Return whether a loop of the ``State`` with these items is running."""
        return bool(self._stack) and items is self.context.items

    def start_training(self, items: Items, options: Options, outermost: object = None) -> None:
        """Look for the saved state of the next training, before its outermost loop starts."""
        if self._stack:
            raise UsageError(
                "a Trainer or the loop of another State cannot start inside a running "
                "state.loop() or Trainer",
                hint="use a plain loop over the folds or stages, such as `for fold in range(5)`; "
                "a restart skips the finished ones",
            )
        if items.lacks_optimizer():
            self._group.report(
                "warning: State has a trainable model but no optimizer, whose state would be lost"
            )
        session = self.session
        self.context.items = items
        self.context.device = items.device()
        self._skips = _SkippedSteps(session)
        self.resume = None
        saved = resuming.start_training(session, self._results, items, options)
        if session.trainings.number == 1 and not session.agent.has_stopped:
            self._inputs = RankInputs(
                session.context, self._group, session.socket, session.resume_check, outermost
            )
            seed = session.attached.setup_seed
            self._inputs.compare(resumes=saved is not None, setup_seed=seed)
            if saved is None:
                self._confirm_inputs()
        self.resume = resume = None if saved is None else LoopResume(self.context, saved, options)
        self.settings = self._create_settings()
        if saved is None or resume is None:
            return
        self._results.set_unfinished(not resume.frames[0].ended)
        if not session.trainings.is_skipped:
            self._changes.compare_sources(resume.values["script"])
            self._skips.resume(*resume.values["skips"])
            session.batches.resume(saved, resume.values["batches"])

    def _create_settings(self) -> TrainingSettings:
        session, resume = self.session, self.resume
        return TrainingSettings(
            self.context.items,
            self._group,
            session.resume_check,
            session.context,
            training=session.trainings.number,
            saved_explicit_run=resume.values.get("explicit_run", "") if resume else None,
        )

    def _confirm_inputs(self) -> None:
        if inputs := self._inputs:
            self._inputs = None
            inputs.confirm()

    def check_settings(
        self,
        further: Mapping[str, Any],
        *,
        schedulers: Mapping[str, Any] | None = None,
        is_trial: bool = False,
        is_tuned: bool = False,
    ) -> None:
        """Add to the settings of the training, and compare them before the restore. Collective.

        A framework names its ``schedulers`` in the first call.
        """
        self.settings.add(further, schedulers)
        if resume := self.resume:
            self.settings.compare(
                self._changes.saved_settings(resume.values["script"]),
                is_skipped=self.session.trainings.is_skipped,
                has_ended=resume.frames[0].ended and not resume.frames[0].was_left,
                is_resized=resume.saved.resized,
                is_trial=is_trial,
                is_tuned=is_tuned,
            )

    def _restore_schedulers(self) -> None:
        assert self.resume
        self.settings.schedulers.load_state_dict(self.resume.values.get("schedulers", {}))

    def end_training(self) -> None:
        """Release the objects of the training, so that the script can free their memory."""
        self.context.clear_training()
        self.resume = None
        self.settings = self._create_settings()
        self.session.end_training()

    # The loop of a script

    def run(
        self, iterable: Iterable[Any], *, replay: bool = False, resizable: Resizable = False
    ) -> Iterator[Any]:
        """Iterate over ``iterable``, from the saved position if there is one."""
        self._repeated_code.close()
        depth = len(self._stack)
        if depth == 0:
            limit = iterable.stop if isinstance(iterable, range) else None
            # A wrapper may inherit from DataLoader without calling its constructor.
            is_loader = isinstance(iterable, DataLoader)
            batch_size = getattr(iterable, "batch_size", None) if is_loader else None
            self.check_settings({LIMIT: {"stop": limit}, "batch_size": batch_size})
            self.context.workers.watch_unstarted_loaders()
            if self.resume:  # This reveals a scheduler that has no saved state.
                self._restore_schedulers()
            schedulers = self.settings.schedulers
            if error := undeclared_accelerator(self.context.items) or schedulers.problem:
                if self.session.resume_check.stops_job:
                    raise error
                self._group.report_once(f"warning: {error}")
        ordinal = self._next_ordinal()
        if ordinal:
            self._group.report_once(
                "an iteration contains several state.loop() calls; after a restart in a later one, "
                "the code between them runs again with later weights, so if that code saves or "
                "evaluates the model, make the enclosing loop a plain loop"
            )
        if self.resume and ordinal < self.resume.frames[depth].ordinal:
            self._skip_finished(iterable, self.resume)
            return

        self._note_weights(ordinal)
        loop = self.enter(iterable, find_wrapped(iterable), replay=replay, resizable=resizable)
        try:
            if not self.session.trainings.is_skipped and not loop.frame.was_left:
                yield from self._iterate(loop, depth)
            if depth == 0:
                # The code after the loop may use variables that its last iteration assigns.
                self.save_end(loop, resumable=loop.frame.was_left)
        except GeneratorExit:
            # Both `break` and an exception in the body arrive here, maybe on one rank only. After
            # an error of an inner loop, the copy would wait for a loader that may have failed.
            if depth == 0 and not self._has_loop_error:
                self.hold_end(loop, on_all_ranks=False)
            raise
        except Exception:
            self._has_loop_error = True
            raise
        finally:
            self._repeated_code.close()
            self.leave(loop)

    def _skip_finished(self, iterable: Iterable[Any], resume: LoopResume) -> None:
        """Pass over an inner loop that had ended before the saved one."""
        enclosing, depth, ordinal = self._stack[-1], len(self._stack), self._next_ordinal()
        order = DataOrder(self.context, iterable, enclosing.order, ordinal)
        enclosing.inner_loop_ends.append(resume.skip_loop(order, depth, ordinal))
        if self._guard_repeated_code(enclosing):
            self.session.resume_check.note_caveat(
                "the code after a finished inner state.loop() ran again with the restored weights",
                "Any score that it computed may be wrong. If it computes one, make the enclosing "
                "loop a plain loop.",
            )

    def _note_weights(self, ordinal: int) -> None:
        """Record the weights that the code before an inner loop has left."""
        if self.resume or not self._stack:
            return
        enclosing, weights = self._stack[-1], self._weights_digest()
        if not ordinal or weights != enclosing.weights_at_inner_loop:
            enclosing.frame.outdated_starts = ordinal
        enclosing.weights_at_inner_loop = weights

    def _guard_repeated_code(self, loop: OpenLoop) -> bool:
        """Protect the model files if a resume runs the following code with later weights."""
        if not self.resume:
            return False
        saved = self.resume.frames[self._stack.index(loop)]
        is_outdated = len(loop.inner_loop_ends) < saved.outdated_starts
        if is_outdated and self.session.resume_check.stops_job:
            self._repeated_code.enter_context(refusing_model_files(self.resume.saved.step))
        return is_outdated

    def _weights_digest(self) -> int:
        """Hash a sample of the trained parameters, or of all tensors. This waits for a GPU."""
        items = self.context.items
        trained = [weight for weight in items.parameters() if weight.requires_grad]
        return of_value(sample_tensors(trained or list(items.tensors())))

    def _iterate(self, loop: OpenLoop, depth: int) -> Iterator[Any]:
        """Yield the items, and report each iteration as a step unless it had an inner loop."""
        session, skips, frame = self.session, self._skips, loop.frame
        if not self.resume:
            session.batches.loop_starts(session.step, is_inside_epoch=frame.is_inside_epoch)
        history = skips.enter_loop(self._stack)
        self._check_join(frame, history)
        # A resize, or a save that needed the end of an accumulation, may be waiting for this point.
        if not frame.started and not self.resume:
            session.offer_resize(self._locate, resumable=self._can_save())
        if not frame.started and history["has_steps"]:
            # Until its first item, a stream's position may be the end of the previous epoch.
            resumable = self._can_reenter() and not is_stateful_stream(loop.iterable)
            session.inner_loop_starts(self._locate, resumable=resumable)

        is_irregular = True  # Earlier steps do not predict the first, which may start the loader.
        steps_in_a_row = 0
        while (item := self.advance(loop)) is not END:
            if steps_in_a_row < _STEPS_UNTIL_INNERMOST:
                self.mark_iteration(loop)
            self.start_step()
            self._has_loop_error = False  # The script has handled any error, since it continues.
            if session.guard.replay:
                first = session.step + 2 - frame.started  # The step of the loop's first item.
                steps = range(first, first + (frame.length or frame.started))
                session.guard.update = session.batches.expected_update(session.step + 1, steps)
            is_skipped = not self.resume and skips.try_skip(history, loop)
            self._guard_repeated_code(loop)
            if not is_skipped:
                yield item

            if loop not in self._stack:
                raise UsageError(
                    "two state.loop() iterators are interleaved, but they must be nested or "
                    "consecutive",
                    hint="wrap only one of them, or combine them in one dataset",
                )
            # An inner loop is still open after a `break` if the script holds its iterator.
            del self._stack[depth + 1 :]
            if self.resume:
                break
            if loop.inner_loop_ends:
                steps_in_a_row = 0
            else:
                steps_in_a_row += 1
                self._complete_iteration(
                    frame, history, is_irregular=is_irregular, is_skipped=is_skipped
                )
            is_irregular = is_skipped

        if self.resume:
            raise StateError(
                f"cannot resume at step {self.resume.saved.step}: the script did not return to "
                "the loop that saved it",
                hint=f"{REMOVE_OWN_RESUME_HINT}; otherwise, pass any variable that controls a "
                "loop to reknit.State, so that the same loops run with the same lengths",
            )

    def _check_join(self, frame: Frame, history: _Iterations) -> None:
        """Reject uneven inputs in DDP's ``join()``, whose joined ranks cannot save. Collective.

        Without ``join()``, different lengths are valid if the script leaves the loop in time.
        """
        group = self._group
        # A model remains configured after a `join()` that has only enclosed an evaluation, so later
        # epochs are not checked.
        if group.size == 1 or history["has_steps"] or history["has_inner_loop"]:
            return
        # All ranks of a model's process group enter its `join()`, so they agree on this condition.
        if not any(
            joins_uneven_inputs(model) and model.process_group.size() == group.size
            for model in ddp_models(self.context.items.modules()).values()
        ):
            return
        problem = "state.loop() does not support uneven inputs, even inside DDP's join()"
        hint = (
            "give each rank the same number of batches, or pass only the loop over epochs to "
            "state.loop(), with join() and a plain loop over the batches inside it"
        )
        lengths = group.all_gather(frame.length, int | None)
        if None in lengths:
            group.report_once(
                f"warning: {problem}, so the job will fail or hang if this loop ends earlier on "
                f"one rank; {hint}"
            )
        elif min(lengths) != max(lengths):
            raise UsageError(
                f"the ranks have between {min(lengths)} and {max(lengths)} batches, but {problem}",
                hint=hint,
            )

    def _complete_iteration(
        self, frame: Frame, history: _Iterations, *, is_irregular: bool, is_skipped: bool
    ) -> None:
        step = self.session.step + 1
        history["has_steps"] = True
        if step in self._skips.steps and not is_skipped:
            self._group.report(
                f"warning: step {step} was not skipped, because state.loop() could not distinguish "
                "it from an epoch before it ran; to omit this step, use `continue` in the script"
            )
        is_last = frame.started == frame.length
        self.session.batches.iteration_completed(
            step, frame.samples_per_step, is_last=is_last, is_skipped=is_skipped
        )
        if self.session.optimizer_steps.update_step == step:
            self.session.guard.end_update(step)
        # The code after a loop may use the variables of its last iteration, so one must remain
        # after a resume. A loop of one iteration is exempt, because it could otherwise never save.
        is_last_to_run = is_last or self._skips.covers_rest(frame, after=step)
        self.complete_step(
            irregular=is_irregular or is_skipped, resumable=not is_last_to_run or frame.length == 1
        )

    # The parts of a loop

    def _next_ordinal(self) -> int:
        return len(self._stack[-1].inner_loop_ends) if self._stack else 0

    def enter(
        self,
        iterable: Iterable[Any],
        wrapped: WrappedLoader | None = None,
        *,
        replay: bool = False,
        resizable: Resizable = False,
    ) -> OpenLoop:
        """Start a loop inside the open ones. The innermost saved loop restores the whole state."""
        context, resume = self.context, self.resume
        depth = len(self._stack)
        ordinal = self._next_ordinal()
        enclosing = self._stack[-1] if depth else None
        order = DataOrder(context, iterable, enclosing.order if enclosing else None, ordinal)
        context.items.start_loop(depth)
        if resume:
            resume.prepare_loop(order, depth)
        else:
            order.start()
        frame = Frame(
            ordinal,
            random_state.capture(context.device),
            fingerprint(iterable),
            wrapped.samples_per_step if wrapped else samples_per_step(iterable),
            continues_stream=id(iterable) in self._unfinished_streams,
        )
        loop = OpenLoop(context, iterable, frame, order, wrapped, replay, resizable)
        self._stack.append(loop)
        try:
            if enclosing:
                enclosing.frame.encloses_loops = True
                enclosing.inner_loop_ends.append(None)
            else:
                self.session.set_looping(looping=True)
            loop.check_iterable()
            source: object = iterable
            with (
                self.session.agent.signals.protecting_workers(iterable),
                order.protecting_workers(),
            ):
                if resume:
                    source = resume.open_loop(loop, depth)
                    if len(self._stack) == len(resume.frames):
                        self._finish_resume(resume)
                else:
                    loop.open(source_of(iterable))
            frame.length = wrapped.length if wrapped else length(source)
        except BaseException:
            self.leave(loop)
            raise
        return loop

    def _finish_resume(self, resume: LoopResume) -> None:
        self._restore_schedulers()  # The code around an inner loop may have stepped them again.
        resume.restore_all(self._stack)
        self._confirm_inputs()
        self.resume = None
        for loop, frame in zip(self._stack[:-1], resume.frames, strict=False):
            loop.frame.outdated_starts = frame.outdated_starts
            loop.weights_at_inner_loop = self._weights_digest()
        saved = resume.saved
        saved.close()
        if saved.resized:
            self._group.report(
                f"the world size changed from {saved.world_size} to {self._group.size}"
            )
        on_resize = None
        if saved.resized and resume.options.on_resize is not None:
            on_resize = partial(resume.options.on_resize, saved.world_size, self._group.size)
        if not self.session.trainings.is_skipped:
            self.settings.restored(on_resize)
        elif on_resize:
            on_resize()

    def advance(self, loop: OpenLoop) -> Any:
        """Start the next iteration and return its item, or ``END``."""
        session, frame = self.session, loop.frame
        if frame.fetches_ahead and loop.resizable is True:
            # A resize discards the prefetched batch, so the stream must return to this position.
            loop.before_fetch = copy.deepcopy(loop.iterable.state_dict())
        item = loop.fetch()
        if item is END:
            loop.is_exhausted = True
            if not frame.is_estimated:
                loop.order.check_exhausted(frame.started, frame.length, self._epoch())
            return END

        frame.started += 1
        loop.order.watch()
        loop.iteration_start = None
        loop.inner_loop_ends = []
        if self.resume:
            self.resume.enter_iteration(loop, self._stack.index(loop))
        else:
            session.restored()
            session.resume_check.compare_next_batch(item)
        session.iteration_starts(item)
        if session.guard.replay is not None:  # The ranks repeat a step that was not finite.
            session.guard.record_batch(item, loop.order.digest.samples(frame.started))
        return item

    def mark_iteration(self, loop: OpenLoop) -> None:
        """Record the moment from which a resume in an inner loop repeats the current iteration."""
        loop.iteration_start = self._capture_moment()

    def start_step(self) -> None:
        """Prepare for a body that may change the weights."""
        if self.session.trainings.is_skipped:
            raise UsageError(
                "a finished training cannot be extended, because the saved run has already "
                "started a later one",
                hint="restore its previous number of steps or epochs, or start a new run with "
                "--resume never",
            )
        self._results.set_unfinished(True)
        self._started_step = self.session.step + 1
        if not self.resume:
            self.settings.step_starts()
            self.session.step_starts()

    def complete_step(self, *, irregular: bool, resumable: bool) -> None:
        """Count a step, and save the state if that is due. See ``Session.step_completed``."""
        session = self.session
        self.settings.step_completed()
        if session.step_work is None:
            session.step_work = step_work(self._stack[-1].iterable, self._group.size)
        session.step_completed(
            self._locate,
            irregular=irregular,
            resumable=resumable and self._can_save(),
            is_later_epoch=self._epoch() > 1,
        )

    def _epoch(self) -> int:
        if len(self._stack) > 1:
            return self._stack[-2].frame.started
        # Without an enclosing `state.loop()`, each epoch is a further outermost loop.
        return self.session.trainings.number

    def save_end(self, loop: OpenLoop, *, resumable: bool) -> None:
        """Write a checkpoint after the outermost loop has ended. See ``Results.loop_ended``."""
        loop.frame.ended = True
        self._results.loop_ended(self._locate, resumable=resumable)

    def hold_end(self, loop: OpenLoop, *, on_all_ranks: bool) -> None:
        """Copy the state with which the script leaves the outermost loop early, as by ``break``."""
        if not self.resume and loop in self._stack:
            del self._stack[1:]
            loop.frame.ended = loop.frame.was_left = True
            self._results.hold_final_state(
                lambda: self._locate(collective=False),
                self._started_step,
                on_all_ranks=on_all_ranks,
            )

    def leave(self, loop: OpenLoop) -> None:
        """Close a loop, and drop the loops inside it. Call this once."""
        if loop in self._stack:
            frame = loop.frame
            del self._stack[self._stack.index(loop) :]
            if loop.is_exhausted or frame.started == frame.length:
                self._unfinished_streams.pop(id(loop.iterable), None)
            elif frame.consumed and is_stateful_stream(loop.iterable):
                with suppress(TypeError):  # A class with `__slots__` may reject weak references.
                    self._unfinished_streams[id(loop.iterable)] = loop.iterable
            if self._stack:
                # If a device error is ending the loop, reading its generator raises it again.
                with suppress(torch.AcceleratorError):
                    self._stack[-1].inner_loop_ends[frame.ordinal] = self._capture_moment()
                    loop.order.end(frame.started, frame.length)
            else:
                self.session.set_looping(looping=False)
        loop.close()

    # Saving the position

    def _capture_moment(self) -> Moment:
        generators = msgpack.encode(random_state.capture(self.context.device))
        return generators, self.context.items.small_values()

    def _can_reenter(self) -> bool:
        return all(outer.iteration_start for outer in self._stack[:-1])

    def _can_save(self) -> bool:
        loop = self._stack[-1]
        # A resizable stream may be at the end of its previous epoch until it has yielded a batch.
        # A loop over a single batch has no later point at which it could save.
        has_position = (
            loop.resizable is not True or loop.frame.consumed > 0 or loop.frame.length == 1
        )
        return has_position and self._can_reenter()

    def _next_batch_digest(self) -> int:
        return self._stack[-1].next_batch_digest()

    def _hold_open_loop(self) -> None:
        """Copy the state of a loop that never ends, because the script has kept its iterator."""
        if self._stack and not self._has_loop_error:
            self.hold_end(self._stack[0], on_all_ranks=False)

    def _sample_digests(self) -> dict[str, int]:
        return self._stack[-1].order.sample_digests() if self._stack else {}

    def _resize_window(self) -> ResizeWindow:
        restricting = [loop.frame for loop in self._stack if not loop.transfer_method(loop.frame)]
        if any(frame.is_inside_epoch for frame in restricting):
            return ResizeWindow.LATER
        return ResizeWindow.NOW if restricting else ResizeWindow.ALWAYS

    def _locate(self, *, collective: bool = True) -> tuple[bytes, LoopValues]:
        """Return the position of the open loops. Serialize it before training continues."""
        session, context, stack = self.session, self.context, self._stack
        innermost = stack[-1]
        for loop in stack[:-1]:
            if loop.weights_at_inner_loop not in (0, self._weights_digest()):
                loop.frame.outdated_starts = len(loop.inner_loop_ends)
        frames = [loop.frame for loop in stack]
        position = LoopPosition(
            frames,
            random_state.capture(context.device),
            has_rng_tracker(),
            recurrent_dropout.capture(context.items.modules().values()),
        )
        if collective:  # DDP's pending rebuild changes the order in which it adds gradients.
            session.bucket_orders.rebuild_buckets()
        active = [loop.loader_iterator for loop in stack if not loop.frame.ended]
        settings, explicit_run = self.settings.to_save()
        values = LoopValues(
            loops=[loop.state_dict(is_innermost=loop is innermost) for loop in stack],
            idle_loaders=context.workers.drain_and_save_idle_workers(active),
            position=None,
            before_fetch=innermost.before_fetch,
            iterable_names=[],
            script=self._changes.record(settings),
            explicit_run=explicit_run,
            schedulers=self.settings.schedulers.state_dict(),
            batches=session.batches.state_dict(),
            skips=(str(self._skips.steps), self._skips.loops),
            buckets=session.bucket_orders.read(),
        )
        iterable = innermost.iterable
        if saves_position(iterable):
            values["iterable_names"] = sorted(context.names_of(iterable))
            # A stream's position would be invalid at the new size, where a new epoch starts.
            resizes_now = session.epoch_restriction.is_resizing and not innermost.frame.started
            if not (resizes_now and is_stateful_stream(iterable)):
                values["position"] = iterable.state_dict()
                if collective and innermost.resizable is True and not innermost.frame.ended:
                    innermost.check_global_position(values["position"])
        return msgpack.encode(position), values


class _Iterations(TypedDict):
    """What is known about one ``state.loop()`` call, over all iterations of the loops around it."""

    has_steps: bool
    has_inner_loop: bool
    skipped_step: int | None  # The first step that this loop has skipped.


class _SkippedSteps:
    """Applies ``--skip-steps`` to the loops of one training. See docs/design/state.md.

    An iteration is a step only if it has no inner loop, which is unknown before it runs. To never
    omit a whole epoch, a loop skips only if it has had no inner loop so far, and either iterates
    over a ``DataLoader`` or has already completed a step.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.steps = session.attached.history.skipped_steps
        self.loops: dict[str, _Iterations] = {}  # By the ordinals of a loop and those around it.
        self._last_skipped: int | None = None

    def resume(self, steps: str, loops: dict[str, _Iterations]) -> None:
        self.loops = loops
        if steps != str(self.steps):
            self._session.resume_check.note_change(Condition.SKIPPED_STEPS)

    def _history(self, stack: list[OpenLoop]) -> _Iterations:
        unknown = _Iterations(has_steps=False, has_inner_loop=False, skipped_step=None)
        return self.loops.setdefault(str([loop.frame.ordinal for loop in stack]), unknown)

    def enter_loop(self, stack: list[OpenLoop]) -> _Iterations:
        """Return the history of the innermost loop, which has just started."""
        enclosing = self._history(stack[:-1])
        if (step := enclosing["skipped_step"]) and step in self.steps:
            raise UsageError(
                f"--skip-steps may have omitted a whole epoch as step {step}, because the loop "
                "that skipped it now contains another state.loop()",
                hint="resume with --skip-steps none and --rollback-to a checkpoint before step "
                f"{step}, and use `continue` in the script; do not pass evaluation loops to "
                "state.loop()",
            )
        enclosing["has_inner_loop"] = True
        history = self._history(stack)
        frame = stack[-1].frame
        resumes_steps = frame.started and history["has_steps"] and not history["has_inner_loop"]
        if resumes_steps and self.covers_rest(frame, after=self._session.step):
            self._session.group.report(
                "warning: all remaining steps of the resumed loop are skipped, so the variables "
                "that its body assigns are not set; if later code needs them, initialize them "
                "before the loop, or use --rollback-to"
            )
        return history

    def covers_rest(self, frame: Frame, *, after: int) -> bool:
        """Return whether a loop is known to have further steps, all of which are to be skipped."""
        end = after + (frame.length or 0) - frame.started
        return any(first <= after + 1 <= end <= last for first, last in self.steps.ranges)

    def try_skip(self, history: _Iterations, loop: OpenLoop) -> bool:
        """Return whether to omit the body of a starting iteration. The step is still counted."""
        step = self._session.step + 1
        if step not in self.steps:
            return False
        group = self._session.group
        has_steps = history["has_steps"] or isinstance(loop.iterable, DataLoader)
        # The ranks may have different types of iterables, but must skip the same iterations.
        if not group.is_true_on_all(has_steps and not history["has_inner_loop"]):
            return False
        if self._last_skipped != step - 1:
            group.report(
                f"skipping from step {step}, which is iteration {loop.frame.started} of the loop "
                f"over a {type(loop.iterable).__name__} (--skip-steps {self.steps})"
            )
        history["skipped_step"] = history["skipped_step"] or step
        self._last_skipped = step
        return True


def step_work(iterable: object, world_size: int) -> float:
    """Return the work of one step, in a unit with which the autoscaler can compare world sizes."""
    total = length(iterable)
    if total and total != sys.maxsize:  # An endless loop iterates over `range(sys.maxsize)`.
        # With more ranks, a loader has fewer batches, but a range of steps keeps its length.
        return 1 / total
    # Each rank takes one batch from a stream.
    return 1.0 if isinstance(iterable, itertools.count) else world_size
