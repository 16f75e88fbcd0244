"""Connects the script's two loops to the ring protocol.

::

    for step in ring.steps(dataset):  # StepLoop.steps
        for batch in step:  # StepLoop._micro_batches
            step.backward(loss(batch))
        optimizer.step()

`RingCore` decides which slots this worker computes, and when a step is committed. This module
yields their micro-batches, and writes the mean gradient to ``.grad``.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import inspect
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator, Hashable, Iterator
from typing import Any

from reknit._utils.errors import NotFinite, StateError, UsageError
from reknit.events import Event, OrderDrawn, WorkerFinished, WorldChanged
from reknit.network.links.listener import Listener
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction.block_sum import ANY_ORDER
from reknit.worker.device.copies import Downloads
from reknit.worker.leases.file_cache import FileServer
from reknit.worker.process import metrics, sigterm
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.agreement import Attempt, Commit, Digests, ordered_means
from reknit.worker.ring.audits import Audit
from reknit.worker.ring.between_steps import ensure_written
from reknit.worker.ring.core import RingCore
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import SQUARED_NORM, Accumulation
from reknit.worker.ring.gradients.buffers import MergeRules
from reknit.worker.ring.gradients.layout import Sum
from reknit.worker.ring.gradients.step_gradients import StepGradients
from reknit.worker.ring.job.job import Job
from reknit.worker.ring.job.ledger import Ledger
from reknit.worker.ring.job.membership import Membership
from reknit.worker.ring.preparation import is_ring_training, prepare_join
from reknit.worker.ring.replica.local_state import LocalState
from reknit.worker.ring.replica.replica import Replica
from reknit.worker.ring.replica.resume_check import StepRecord
from reknit.worker.ring.replica.saving import Saving
from reknit.worker.ring.tracked import Tracked
from reknit.worker.ring.transports import Transport
from reknit.worker.state.checks.inputs import InputCheck
from reknit.worker.state.checks.levels import worst_level
from reknit.worker.state.checks.projections import perturb
from reknit.worker.state.tensors import content_digest

from .checks import ScriptChecks
from .fault_injection import FaultInjector
from .numerics import describe_run, has_deterministic_kernels, numerics_digest
from .options import LoopOptions
from .step import SlotRecorder, Step
from .structure import Structure
from .timeline import StepTimeline

_PROGRESS_INTERVAL = 0.25  # Seconds between checks whether a stream is being read.


class StepLoop:
    """Runs the steps of one training. Call `register`, and then iterate over `steps`.

    Attributes:
        current: The step that the script has received last, or None outside the loop.
        was_left: Whether the script has left the loop with ``break`` or an exception.
        failure_context: The slot in progress and its samples, to which an exception is attributed.
        committed_effects: Each `SlotNote.effect` of the latest committed step, by slot.
        publish_result: Is called when this worker has finished the run. A caller whose run ends
            with its main process replaces it, in order to add the outcome of the script.
    """

    def __init__(
        self,
        job: Job,
        tracked: Tracked,
        batches: Batches,
        accumulation: Accumulation,
        *,
        merge_rules: MergeRules,
        block_size: int | None,
        done: int,
        options: LoopOptions,
    ) -> None:
        context = job.context
        schedule = batches.schedule
        self.tracked = tracked
        self.current: Step | None = None
        self.was_left = False
        self.failure_context: tuple[int | None, tuple[int, ...]] = None, ()
        self.committed_effects: dict[int, bytes] = {}
        self.publish_result: Callable[[WorkerFinished], None] = job.post
        self._job = job
        self._batches = batches
        self._accumulation = accumulation
        self._block_size = block_size or 1
        self._downloads = Downloads()
        self._thread = threading.current_thread()
        self._has_entered_step = False
        self._is_closed = False
        self._optimizers = list(tracked.optimizers().values())
        self._weights_before = 0  # Their digest in the latest step, without the frozen base.
        self._point = ""
        self._calls = collections.Counter[Hashable]()  # Those that the script has made at `_point`.
        self._recorded_order: tuple[int, int] | None = None
        self._structure: Structure | None = None
        self._inputs: InputCheck | None = None
        self._has_peers = False  # Whether the ring was training before this worker registered.
        self._listener: Listener | None = None
        self.file_server: FileServer | None = None

        accumulation.lr_scaler.register_hooks(tracked.optimizers().values())
        tracked.prepare(accumulation if accumulation.is_enabled else None)
        batches.declare_generators(tracked)
        parameters = [parameter for _, parameter in tracked.parameters()]
        is_deterministic = has_deterministic_kernels(parameters)
        has_one_sum = block_size is None and not is_deterministic
        trained = [parameter for _, parameter in tracked.trained()]
        transport = Transport(context, trained, job.bus, has_one_sum=has_one_sum)
        self._gradients = StepGradients(
            tracked,
            self._downloads,
            slots=schedule.slots,
            micro_batch=schedule.micro_batch,
            block_size=ANY_ORDER if has_one_sum else self._block_size,
            gradient_dtype=context.gradient_dtype,
            allocate=transport.allocate,
            uses_host=lambda: transport.uses_host,
            merge_rules=merge_rules,
            averages=options.averages,
        )
        self._replica = Replica(tracked, self._gradients, self._downloads, self._notify)
        self._ledger = Ledger(job, schedule.slots)
        is_strict = context.numerics == "strict"
        is_exact = is_strict and is_deterministic
        self._compares_projections = is_strict and not is_exact
        self._membership = Membership(
            job,
            lambda world: RingLinks(context, self._listener, world, job.incarnation),
            ends_with_main=options.ends_with_main,
        )
        self._saving = Saving(job, self._replica, batches, self._ledger, done)
        state = LocalState(
            job,
            self._membership,
            self._replica,
            batches,
            self._saving,
            self._ledger,
            reloads_after_start=options.reloads_after_start,
        )
        self.core = RingCore(
            state,
            transport,
            self._gradients,
            Audit(
                is_sparse=options.has_sparse_audits,
                is_exact=is_exact,
                numerics=numerics_digest(parameters) if self._compares_projections else 0,
            ),
            claims_main=options.claims_main,
            compares_objects=options.compares_objects,
            gathers_proposals=options.gathers_proposals,
        )
        batches.expected_slots = lambda step: self.core.position.slots_of(
            job.worker, schedule.used_slots(step)
        )
        self.checks = ScriptChecks(
            tracked,
            self._gradients,
            self._notify,
            slots=schedule.slots,
            stops_at_mismatch=context.on_resume_mismatch == "stop",
        )
        self.timeline = StepTimeline(context.run)
        self._faults = FaultInjector(context, tracked)

    def register(self, on_event: Callable[[Event], None]) -> None:
        """Finish the setup, and only then request admission, for which the ring pauses."""
        context = self._job.context
        terms = describe_run(
            context,
            self.tracked,
            self._batches,
            accumulate=self._accumulation.schedule,
            block_size=self._block_size,
            has_peers=self._job.bus is not None,
        )
        self._has_peers = is_ring_training(self._job)
        self._compare_inputs()
        if self._has_peers:
            prepare_join(self.core)
        address = ""
        if not context.alone:
            self._listener = Listener(context)
            address = self._listener.address
            if context.data_dir:
                self.file_server = FileServer(context, self._listener)
        self._job.start(terms, address, [self._on_event, on_event])
        if self._job.bus is not None:
            self._job.bus.every(_PROGRESS_INTERVAL, self._report_reading)

    def _compare_inputs(self) -> None:
        context = self._job.context
        if context.alone:
            return
        self._inputs = inputs = InputCheck(
            context,
            self.tracked.items,
            print_notice,
            limit=self._batches.schedule.steps,
            has_peers=self._has_peers,
        )
        dataset = self._batches.indexed_dataset
        samples = () if dataset is None or self._has_peers else inputs.sample([dataset])
        inputs.compare([samples], resumes=True)
        if error := inputs.error_before_restore():
            raise UsageError(str(error), hint=error.hint)
        self._job.input_versions = inputs.conditions()

    def _confirm_inputs(self) -> None:
        if self._inputs and (error := self._inputs.confirm()):
            if self._has_peers:
                self._job.refuse(str(error), "give this node the same files as the others")
            raise UsageError(str(error), hint=error.hint)

    def _report_reading(self) -> None:
        # Prefetching must not shorten the reported wait for a peer, which reveals that peer's hang.
        if self._batches.poll_progress() and self._job.phase in ("warmup", "compute", "evaluate"):
            self._job.on_progress()

    def _on_event(self, event: Event) -> None:
        self._membership.on_event(event)
        self._saving.on_event(event)
        self._faults.on_event(event)
        match event:
            case WorldChanged(status="running", run=self._job.context.run) if self.file_server:
                self.file_server.publish_members(event.members)

    def end_training(self) -> None:
        """Stop what only the steps need, if the script continues without closing this loop."""
        self.checks.close()
        self._batches.close()
        if self.file_server:
            self.file_server.close()

    def close(self) -> None:
        """Stop all threads, close all sockets and remove all hooks."""
        self._is_closed = True
        self.core.transport.close()
        self._membership.close()
        for server in (self.file_server, self._listener):
            if server is not None:
                server.close()
        self._batches.close()
        self.checks.close()
        self._accumulation.lr_scaler.close()
        self._saving.close()
        self._ledger.close()

    @property
    def is_main_process(self) -> bool:
        """See `Membership.is_main`."""
        return self._membership.is_main

    def _notify(self, text: str) -> None:
        if self.is_main_process:
            print_notice(text)

    # ------------------------------------------------------------------------------ The outer loop

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the run, and then finish it."""
        core = self.core
        core.start()
        self._confirm_inputs()
        if not self._batches.can_seek and not self._job.context.alone:
            self._notify(
                "the stream cannot be resumed exactly from a saved state. After a join or a "
                "failure, the ring waits while workers reread it from the start of the epoch, "
                "which can take as long as all loading in that epoch so far. Gradients are audited "
                "only in the first steps of an epoch. To avoid this, implement state_dict() and "
                "load_state_dict(), and include any shuffle buffer or shuffle the data in advance"
            )
        while not self._membership.has_finished:
            self._job.step = core.position.step
            if core.position.is_at_end:
                self.current = None
                self._finish(can_continue=True)
            else:
                yield from self._yield_step()

        position = core.position
        was_asked_to_leave = position.is_interrupted and not position.ended_by
        is_early = position.total < self._batches.schedule.steps
        if is_early and (self._membership.is_stopping or was_asked_to_leave):
            _interrupt_script()

    def _yield_step(self) -> Iterator[Step]:
        index = self.core.position.step
        self._job.set_phase("user")
        sigterm.reinstall_handler()
        self.checks.before_step(index)
        self._check_checkpoints()
        self._saving.begin_step(index)
        # A joining worker can start after some rounds of an accumulated step.
        first_round = index - self._accumulation.rounds_done
        step = Step(first_round, self._batches, self.timeline, self.checks, self._micro_batches)
        self._record_sample_order(index)
        self._batches.start(step.index)
        self.current = step
        self._has_entered_step = False
        try:
            yield step
        except GeneratorExit:  # Whether this was a `break` or an exception is only known later.
            self.was_left = True
            raise
        step.check_finished()
        self._accumulation.lr_scaler.check_and_reset()
        self.failure_context = None, ()
        self.checks.after_step(step.index)
        self._record_step(step, first_round)

    def _record_step(self, step: Step, first_round: int) -> None:
        """Compare a step that a restore repeats, and otherwise record it for such a comparison."""
        saving, check = self._saving, self._saving.resume_check
        if not step.complete or self._job.bus is None:
            return
        weights = 0
        needs_weights = saving.follows_copy(first_round) or check.needs_result(step.index)
        if needs_weights and self.core.audit.is_exact and self._job.context.verify_weights:
            self._replica.start_digest()
            self._downloads.wait()
            weights, _, _ = self._replica.weights_digest()
        groups = [group for each in self._optimizers for group in each.param_groups]
        # Reading a rate that is a tensor would wait for its device.
        rate = sum(group["lr"] for group in groups if isinstance(group.get("lr"), float))
        record = StepRecord(self._weights_before, weights, rate)
        if check.is_open:
            check.after_step(step.index, record)
        # A resume is expected to differ from a fault, and from the steps of a random script.
        if not (step.nonfinite or check.is_open) and self.core.position.is_deterministic:
            saving.record_step(step.index, record)

    def _check_checkpoints(self) -> None:
        """Fail now instead of training steps that no checkpoint could keep."""
        context = self._job.context
        if not (context.checkpoint_dir and context.checkpoints):
            return
        self._structure = self._structure or Structure(self.tracked)
        if change := self._structure.find_change():
            raise UsageError(
                f"{change} in step {self.core.position.step - 1}, so neither a joining worker nor "
                "a resumed run could load the state",
                hint="to continue this run, add --no-checkpoints; in a new run, create and "
                "parametrize all layers before the training, and to prune later, call "
                "torch.nn.utils.prune.identity there (see docs/how-to/ring-recipes.md)",
            )
        if self.current is None:  # A `state_dict()` may fail before the first step.
            return
        if self.checks.unsavable or self.tracked.unresumable_reason:
            try:
                self._replica.capture()
            except StateError as error:  # A `UsageError` is not retried.
                hint = "correct the State, or train without checkpoints by adding --no-checkpoints"
                raise UsageError(
                    f"no checkpoint can be written: {error}", hint=error.hint or hint
                ) from error

    def request_checkpoint(self, steps: int) -> None:
        """Make the ring save once it has completed this many steps, unless it has done so."""
        self._saving.request_checkpoint(steps)

    def expect_pause(self, seconds: float) -> None:
        """Announce that no step boundary follows the next step for so long, as in an evaluation."""
        self._saving.expect_pause(seconds)

    def restrict_saving(self, *, prefers_main: bool, is_partial: bool) -> None:
        """Let the main process write the first share, or keep this worker from writing that."""
        if prefers_main:
            main = self._membership.succession[0]
            self._saving.first_writer = main if main in self._membership.members else None
        self._saving.is_partial = is_partial

    def _record_sample_order(self, index: int) -> None:
        drawn = self._batches.epoch_order(index)
        if drawn is None:
            return
        epoch = self._batches.epoch_of(index)
        if (epoch, drawn.digest) != self._recorded_order:
            self._recorded_order = epoch, drawn.digest
            self._ledger.order = OrderDrawn(
                run=self._job.context.run,
                epoch=epoch,
                worker=self._job.worker,
                digest=drawn.digest,
                batches=len(drawn.batches),
                samples=drawn.samples,
                distinct=drawn.distinct,
            )

    def write_once(self, write: Callable[[Callable[[], None]], None]) -> None:
        """Call ``write`` on the main process, and on another worker if that one fails.

        Before ``write`` replaces its file, it must call its argument. That raises an exception if
        the ring may have continued without this worker, as after a suspension.
        """
        membership = self._membership
        phase = self._job.phase
        # The peers can be asked only where the script could also start an evaluation.
        is_between_steps = (
            phase in ("user", "finish")
            and (membership.has_finished if self.current is None else not self.current.recorder)
            and threading.current_thread() is self._thread
        )
        can_meet = is_between_steps and not (self._is_closed or membership.error or sys.exception())

        def confirm() -> None:
            # After the last step, all workers write the same contents.
            if can_meet and membership.links and not membership.has_finished:
                membership.links.check()

        def try_to_write() -> bool:
            self._job.set_phase(phase)
            try:
                write(confirm)
            except LinkBroken:  # A member of the next ring writes the file.
                return False
            return True

        has_written = (membership.is_main or membership.is_broken_permanently) and try_to_write()
        if not can_meet:
            return

        # The key omits the path, which may differ between workers, as with a timestamp.
        point, number = self.count_call(None)
        key = f"save/{point}/{number}/{self.core.position.chain}"
        ensure_written(self.core, key, try_to_write, has_written=has_written)
        self._job.set_phase(phase)

    def count_call(self, kind: Hashable) -> tuple[str, int]:
        """Return where the script is, and how many calls of this kind it has already made there."""
        point = f"{self._stage()}/{self.core.position.step}"
        if point != self._point:
            self._point = point
            self._calls.clear()
        self._calls[kind] += 1
        return point, self._calls[kind] - 1

    def _stage(self) -> str:
        """Return whether the script is "before" or "after" a micro-batch loop, or at the "end"."""
        if self._membership.has_finished:
            return "end"
        if self.current is None:
            raise UsageError(
                "ring.evaluate was called before the first step",
                hint="call it in or after the loop over the steps; before the loop, a joining "
                "worker does not have the current weights",
            )
        if self.current.recorder is not None:
            raise UsageError(
                "ring.evaluate was called inside the loop over the micro-batches of step "
                f"{self.current.index}",
                hint="call it between two steps or after the last one, because workers have "
                "different numbers of micro-batches",
            )
        return "after" if self.current.complete else "before"

    # ------------------------------------------------------------------------------ The inner loop

    def _micro_batches(self, step: Step) -> Generator[Any]:
        """Yield this worker's micro-batches until the step's gradient is in ``.grad``."""
        core = self.core
        self._check_thread()
        if step is not self.current:
            raise UsageError(
                f"cannot iterate over the micro-batches of step {step.index}, because that step "
                "has ended",
                hint="iterate over them before requesting the next step",
            )
        if step.complete:
            yield from self._further_pass(step)
            return

        self.checks.before_micro_batches(core.position.step)
        self.timeline.mark("step.script")
        while not step.complete:
            if not self._has_entered_step:  # Otherwise the script has abandoned a micro-batch.
                self._has_entered_step = True
                core.begin_step()
            result = yield from core.run_step(functools.partial(self._compute, step))
            if result is None:
                raise self._finish_with_peers()
            self._apply(step, *result)

    def _compute(self, step: Step, slot: int, is_redundant: bool) -> Generator[Any]:
        """Yield a micro-batch, and add its gradient to this worker's sums or only audit it."""
        core = self.core
        gradients = self._gradients
        started = time.monotonic()
        index = step.index = core.position.step
        self._job.on_slot()
        batch, recorder = self._fetch(step, slot)
        # The script may modify the batch.
        batch_digest = content_digest.digest(batch) if slot in core.audit.required else None

        self.timeline.on_fetched(slot)
        self.checks.before_slot(index)
        if self._job.context.chaos:
            self._faults.before_slot(index)
        if recorder.size:  # Collation may have dropped all samples.
            may_perturb = is_redundant and self._compares_projections
            with self._perturbing(core.audit.perturbation(slot) if may_perturb else 0):
                yield batch
        self._check_thread()
        self.checks.after_slot()
        if not self._end_slot(step, recorder):
            raise _unprocessed_slot_error(index)
        self.timeline.on_computed()

        # The peers must confirm that they cannot compute a skipped micro-batch either.
        is_accepted = is_redundant or recorder.error in core.audit.accepted_errors
        error = None if is_accepted or self._job.context.alone else recorder.error
        if error is not None and batch_digest is None:
            batch_digest = content_digest.digest(self._batches.fetch(index, slot).batch)
        if batch_digest is not None:
            digest = gradients.slot_digest(recorder.scale) if gradients.has_gradients() else None
            is_finite = not worst_level(parameter.grad for parameter in gradients.parameters)
            attempt = Attempt(slot, batch_digest, digest, error, is_finite)
            if self._compares_projections:
                attempt = attempt._replace(projection=gradients.slot_projection(recorder.scale))
            core.audit.attempts.append(attempt)

        if is_redundant:
            gradients.drop_gradients()
        else:
            self._add_slot(index, recorder, measures_noise=self._accumulation.measures_noise)
            if slot in core.reassigned:
                self._job.add_span("recompute a slot", started, step=index, slot=slot)
        self.failure_context = None, ()

    @contextlib.contextmanager
    def _perturbing(self, amount: int) -> Iterator[None]:
        """Let the script compute with weights that round differently, unless ``amount`` is 0."""
        parameters = list(self._gradients.parameters) if amount else []
        if amount:  # A snapshot's download would otherwise read the perturbed weights.
            self._saving.wait_for_download()
        perturb(parameters, amount)
        try:
            yield
        finally:
            perturb(parameters, -amount)

    def _fetch(self, step: Step, slot: int) -> tuple[Any, SlotRecorder]:
        """Reset the gradients and buffers, seed the generators, and load a micro-batch."""
        batches = self._batches
        if slot == self.core.position.contested_slot or self.core.is_repeating:
            batches.forget(slot)  # An augmentation may be unseeded.
        self._gradients.begin_slot()
        try:
            fetched = batches.fetch(step.index, slot)
        except BaseException:
            self.failure_context = slot, batches.samples(step.index, slot)
            raise
        self.failure_context = slot, fetched.samples
        step.recorder = SlotRecorder(slot, fetched, batches.schedule.micro_batch, self._downloads)
        return fetched.batch, step.recorder

    def _end_slot(self, step: Step, recorder: SlotRecorder) -> bool:
        """Take control back, and return whether the script has computed or skipped the slot."""
        step.recorder = None
        if recorder.is_skipped:
            # The layout still lacks a parameter that the script has unfrozen in this slot.
            for _, parameter in self.tracked.trained_or_frozen():
                parameter.grad = None
        self._gradients.end_slot()
        return recorder.is_processed or self._gradients.has_gradients()

    def _has_contributed(self, recorder: SlotRecorder) -> bool:
        return recorder.weight > 0 and (recorder.has_loss or self._gradients.has_gradients())

    def _add_slot(
        self, index: int, recorder: SlotRecorder, *, measures_noise: bool = False
    ) -> None:
        """Move a slot's gradients into the sums, without waiting for the device."""
        batches = self._batches
        note = self.core.notes[recorder.slot] = recorder.note
        note.accumulates = (
            self._accumulation.continues_after(index)
            and index + 1 < self.core.position.total
            and not batches.ends_epoch(index)
        )
        if measures_noise and self._has_contributed(recorder):
            # The scaled gradient is that of the mean loss, multiplied by `weight / micro_batch`.
            norm = self._gradients.slot_squared_norm(recorder.scale)
            factor = batches.schedule.micro_batch / recorder.weight
            self._downloads.then(
                lambda: note.metrics.update({SQUARED_NORM: (float(norm) * factor**2, 1.0)})
            )
        self._gradients.add(
            recorder.slot,
            scale=recorder.scale,
            samples=len(note.samples),
            weight=recorder.weight,
            loss=recorder.mean_loss,
        )
        self._downloads.then(lambda: note.metrics.update(recorder.metrics()))

    def _apply(self, step: Step, commit: Commit, work: Sum) -> None:
        """Write a committed sum to ``.grad``. The last round also completes the step."""
        job = self._job
        accumulation = self._accumulation
        index = step.index = commit.step
        self.committed_effects = dict(commit.proposal.effects)
        job.set_phase("user")
        # Exactly one worker must record the root span of the step's trace.
        is_last_owner = commit.owners[-1].worker == job.worker
        self.timeline.finish_step(index, commit.generation, records_root=is_last_owner)
        if job.context.chaos:
            self._faults.before_apply(index, work)

        samples = self._batches.count(index)
        accumulation.gradients.is_last_round = not commit.accumulates
        earlier_rounds = accumulation.gradients if accumulation.is_enabled else None
        summary = self._gradients.apply(samples, earlier_rounds)
        accumulation.add(commit.proposal.metrics, commit.proposal.nonfinite, samples)
        self._batches.seed_after_micro_batches(index)
        metrics.recorder.poll()
        job.on_applied(samples, summary.loss)
        self._ledger.add(commit, summary.loss)

        if commit.accumulates:
            job.step = index + 1
            self._saving.begin_step(index + 1)
            self._has_entered_step = False
            return
        digests = commit.proposal.digests or Digests()
        self._weights_before = digests.weights ^ digests.base
        step.summary = summary
        step.nonfinite = accumulation.nonfinite
        step.rounds = accumulation.rounds_done
        step.batch = accumulation.samples
        step.metrics, step.noise = accumulation.end()
        step.generation = commit.generation
        step.complete = True
        self.checks.after_micro_batches(
            index, summary, has_metrics=bool(step.metrics), is_finite=not step.nonfinite
        )

    def _further_pass(self, step: Step) -> Generator[Any]:
        """Yield a complete step's micro-batches again, as L-BFGS and SAM require.

        Only the script knows how many passes follow, and no worker can join between them. Each
        worker therefore computes all slots itself. A pass that only inspects the micro-batches
        leaves the step's gradient in place.
        """
        if step.rounds > 1:
            raise UsageError(
                f"cannot iterate over step {step.index} again, because it accumulated "
                f"{step.rounds} rounds",
                hint="do not use accumulate with optimizers that evaluate a step several times, "
                "such as L-BFGS or SAM",
            )
        gradients = self._gradients
        notes = self.core.notes
        slots = range(self._batches.schedule.used_slots(step.index))
        previous = [(parameter, parameter.grad) for parameter in gradients.parameters]
        has_contributed = False
        are_all_processed = True

        def restore_gradients() -> None:
            gradients.drop_gradients()
            for parameter, gradient in previous:
                parameter.grad = gradient

        step.broken = False
        gradients.begin_step(step.index, len(slots))
        try:
            for slot in slots:
                self._job.set_phase("evaluate")
                batch, recorder = self._fetch(step, slot)
                if recorder.size:
                    yield batch
                self._check_thread()
                are_all_processed &= self._end_slot(step, recorder)
                has_contributed |= self._has_contributed(recorder)
                if has_contributed and not are_all_processed:
                    raise _unprocessed_slot_error(step.index)
                self._add_slot(step.index, recorder)
        except BaseException:
            # An exception of the script arrives as `GeneratorExit`, so `failure_context` remains.
            step.broken = has_contributed or gradients.has_gradients()
            step.recorder = None
            restore_gradients()
            raise

        nonfinite = gradients.finish()
        summary = gradients.apply_locally(self._batches.count(step.index))
        step.metrics = ordered_means(notes[slot].metrics for slot in slots)
        if has_contributed:
            step.summary = summary
            step.nonfinite = tuple((slot, notes[slot].samples) for slot in nonfinite)
        else:
            restore_gradients()
        self.failure_context = None, ()
        self._job.set_phase("user")
        step.passes += 1
        self._batches.seed_after_micro_batches(step.index, step.passes)

    def _check_thread(self) -> None:
        thread = threading.current_thread()
        if thread is not self._thread:
            raise UsageError(
                f"a micro-batch was requested on the thread {thread.name}, but ring.steps was "
                f"called on {self._thread.name}",
                hint="ring mode cannot read ahead, so iterate over the step on the thread that "
                "called ring.steps; to load data in the background, pass a DataLoader with "
                "num_workers to ring.steps",
            )

    # -------------------------------------------------------------------------- The end of the run

    def leave(self) -> None:
        """After a ``break``, agree with the peers whether the run ends or continues without it."""
        membership = self._membership
        if membership.has_finished or isinstance(membership.error, Left):
            return
        if not self._job.is_up_to_date:
            self.core.request_leave("its script did not start a step")
            return
        if step := self.current:
            step.recorder = None
            if self._has_entered_step and not step.complete:
                self._gradients.restore_buffers()
        self._job.step = self.core.position.step
        try:
            self._finish(can_continue=False)
        except Left as left:
            if left.code:  # The worker restarts, and its state may be suspect.
                raise

    def _finish_with_peers(self) -> BaseException:
        """Finish a run that has ended before the script's step, and return what to raise."""
        self._finish(can_continue=False)
        position = self.core.position
        if name := self._replica.find_nonfinite_parameter(position):
            return NotFinite(
                f"training has stopped: {name} contains NaN or Inf before step {position.step}",
                hint="check the samples and the learning rate of the previous steps, or call "
                "optimizer.step() only if step.nonfinite is empty; fill masks before ring.steps",
            )
        if self._membership.is_stopping:
            return Interrupted("the run was stopped")
        if position.ended_by:
            workers = ", ".join(sorted(position.ended_by))
            detail = f"because the script left its training loop on {workers}"
        elif position.is_interrupted:
            return Interrupted("all workers were asked to leave")
        else:  # This worker was evicted, and has then received the final state.
            detail = "before this worker completed its current step"
        reason = (
            f"the run ended after step {position.total - 1}, {detail}. This worker exits without "
            "running the code after the loop"
        )
        print_notice(reason)
        return Left(reason)

    def _finish(self, *, can_continue: bool) -> None:
        membership = self._membership
        try:
            self.core.finish(can_continue=can_continue)
        except Left:
            if membership.has_peer_finished and self._job.is_up_to_date:
                self._job.post(self._describe_result())
            raise
        position = self.core.position
        if not membership.has_finished:
            return
        if position.is_interrupted and not (membership.leave_reason or membership.is_stopping):
            print_notice(
                f"the other workers left after step {position.total - 1}, before this worker "
                "could take over; it restarts to resume the run"
            )
            raise SystemExit(os.EX_TEMPFAIL)
        self.publish_result(self._describe_result())

    def retry_final_save(self) -> Callable[[], str | None]:
        """After a `RingCore.save_error`, see `Saving.retry_final`."""
        position = self.core.position
        return self._saving.retry_final(position.step, position.chain, self._job.generation)

    def _describe_result(self) -> WorkerFinished:
        position = self.core.position
        return WorkerFinished(
            worker=self._job.worker,
            incarnation=self._job.incarnation,
            generation=self._job.generation,
            step=position.total,
            state_hash=f"{self._replica.state_digest(only_trained=True):016x}",
            nan_parameter=self._replica.find_nonfinite_parameter(position),
            interrupted=position.is_interrupted,
            save_error=self.core.save_error,
            relies_on_main=not (self.is_main_process or self._membership.ends_with_main),
        )


def _unprocessed_slot_error(step: int) -> UsageError:
    # A script that reads ahead looks like one that leaves out a micro-batch. The message itself
    # names `step.skip`, because alerts and the run's outcome do not include the hint.
    return UsageError(
        f"the script requested the next micro-batch of step {step}, but an earlier one has no "
        "gradient; call step.skip() to leave out a micro-batch",
        hint="if you did not intend to leave one out, check that the model is tracked, and remove "
        "any code that reads ahead, such as list(step) or a prefetcher; to load data in the "
        "background, pass a DataLoader with num_workers to ring.steps",
    )


def _interrupt_script() -> None:
    """Emulate Ctrl-C: call the script's SIGINT handler, or raise `Interrupted` if it has none."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise Interrupted("the run was stopped")
    try:
        handler(signal.SIGINT, inspect.currentframe())
    except KeyboardInterrupt as error:
        raise Interrupted("the run was stopped") from error
