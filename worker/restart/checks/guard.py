"""Reports numerical faults and loss spikes to the agent, and traces a fault to its origin.

See docs/design/state.md.
"""

from __future__ import annotations

import math
import socket
import traceback
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any, NoReturn

import msgspec
import torch
from msgspec.structs import replace
from torch.utils.hooks import RemovableHandle, unserializable_hook

from reknit._utils.errors import ReknitError
from reknit.checkpoint.description import Description
from reknit.checkpoint.storage import LISTING_TIMEOUT, in_background
from reknit.events import FaultKind, FaultOutcome, LossSpike, LossSpikesChanged, NumericalFault
from reknit.job.run.history import may_skip
from reknit.worker.device.streams import is_capturing
from reknit.worker.process.agent_channel import (
    Attached,
    FaultFound,
    SpikesChanged,
    flush_output,
    notify,
    receive,
)
from reknit.worker.process.metrics import recorder
from reknit.worker.restart.checks.flips import FlipCheck
from reknit.worker.state.checks.levels import Level, readable_shard, worst_level
from reknit.worker.state.group import Group, report
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.items.modules import ddp_models
from reknit.worker.state.items.optimizers import parameters_of
from reknit.worker.state.items.quantized import broadcast_scales
from reknit.worker.state.loss_history import LossHistory
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.dtensors import is_dtensor

from .numerics import FiniteCheck, ReplicaCheck

_MAX_SAMPLES = 1024  # Limits the sample indices in the evidence, which all ranks exchange.
_Finding = tuple[str | None, str | None, int]  # A non-finite tensor, a flipped one, and their rank.


class NumericalGuard:
    """Checks a state for non-finite values, diverged replicas and flipped bits before it is saved.

    To roll back, a rank reports the fault and blocks until its agent kills it. With
    ``--on-numerical-fault alert``, the ``roll_back_*`` methods only report the fault and return.

    The next attempt is a replay, which checks every step. Either the fault recurs, or it was
    transient. A fault that was found after step 50 may stem from the code between steps 50 and 51.
    Its replay therefore ends only when step 51 ends, when the script leaves its loop in that step,
    or when the final state of a training of 50 steps has passed the checks.

    Args:
        group: The ranks.
        agent: The socket to the agent.
        attached: The agent's settings for this attempt.
        confirm_reads: Raises an error if a collective has failed. That leaves arbitrary values,
            which must not be reported as a fault.
        before_rollback: A collective that waits for the pending saves of the latest good state.

    Attributes:
        replay: The fault whose replay is in progress, if any.
        good_step: The step of the latest saved state, which the caller sets.
        update: The steps between two optimizer steps that are in progress, which a skip must omit
            together. The loops set it in a replay. It is empty if its end is unknown, and starts at
            0 if no skip is possible.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        attached: Attached,
        *,
        confirm_reads: Callable[[], None],
        before_rollback: Callable[[], None],
    ) -> None:
        self._group = group
        self._agent = agent
        self._confirm_reads = confirm_reads
        self._before_rollback = before_rollback
        self._attached = attached
        self._alerted_kinds: set[FaultKind] = set()
        self.replay = attached.numerical_checks.replay
        # A flip that recurs before a state of this step is saved is an edit by the script.
        is_flip = self.replay and self.replay.kind == "flipped-bit"
        self._replayed_flip_step = self.replay.step if self.replay and is_flip else -1
        self.good_step = 0
        self._good_step_at_early_check: int | None = None
        self._tracer: _OriginTracer | None = None
        self._samples: Sequence[int] = ()  # In a replay, those of the step in progress.
        self._suspect: str | None = None  # This rank's result of the latest `scan_tensors`.
        self._flipped: str | None = None  # The same for the frozen base.
        self._is_finite = True  # All ranks' result of the latest `roll_back_if_faulty`.
        self.start_training(Items({}))

    def start_training(self, items: Items, *, replicas_may_differ: bool = False) -> None:
        """Continue with the items of another training."""
        self._items = items
        self._finite = FiniteCheck()
        self._replicas = ReplicaCheck()
        self._compares_replicas = not replicas_may_differ
        for model in ddp_models(items.modules()).values():
            broadcast_scales(model)
        self._flips: FlipCheck | None = None
        self._has_baseline = False
        self.update = range(0)
        self._is_resized = self._starts_inside_update = False
        if self.replay and self.replay.kind in ("non-finite", "out-of-memory"):
            self._tracer = _OriginTracer(items)

    def resume(self, saved: SavedState) -> None:
        """Continue the checks of a saved state."""
        self._finite = FiniteCheck(saved.description)
        self._is_resized = saved.resized
        self._starts_inside_update = saved.header.inside_accumulation

    def end_training(self) -> None:
        """Release the items, but keep the findings of the latest :meth:`scan_tensors`."""
        self._stop_tracing()
        self._items = Items({})
        self._flips = None

    # Steps

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """In a replay, examine a batch before the script can modify it."""
        if self._tracer:
            self._tracer.record_batch(batch, samples)
            self._samples = self._tracer.samples

    def step_starts(self) -> None:
        """Prepare the checks of a step, after any saved state has been restored."""
        self._ensure_baseline()
        if self._tracer:
            self._tracer.watch()

    def end_update(self, step: int) -> None:
        """Record that an optimizer has stepped in ``step``, which ends :attr:`update`."""
        self.update = range(self.update.start, step + 1)

    def check_replayed_step(self, step: int) -> None:
        """In a replay, check a step for the replayed kind of fault. This is collective."""
        if self.replay and self.replay.kind == "flipped-bit" and step >= self.replay.step:
            self._compare_suspects(step, self._find_suspect(), self._find_flip({}))
        self.end_replay(step - 1)  # The code that followed that step has now been repeated too.
        if self.replay is None:
            return
        if self.replay.kind == "replicas-differ":
            self._replicas.read(self._items, {})
            self._compare_replicas(step)
        elif self.replay.kind != "flipped-bit":
            self._compare_suspects(step, self._find_suspect())

    def is_replaying(self, step: int) -> bool:
        """Return whether a replay has further steps to repeat after ``step``."""
        return self.replay is not None and step < self.replay.step

    def end_replay(self, passed_step: float = math.inf) -> None:
        """Report a replayed fault as transient if its step is at most ``passed_step``."""
        if self.replay and self.replay.step <= passed_step:
            self._send("transient", self.replay)
            self._stop_tracing()
            self.replay = None

    def needs_early_check(self) -> bool:
        """Return whether a non-finite logged loss calls for :meth:`roll_back_if_non_finite`.

        Such a loss can be harmless, as when a gradient scaler skips the step. To limit the cost, it
        causes at most one check between two snapshots.
        """
        loss = recorder.latest().get("loss")
        if loss is None or math.isfinite(loss.value):
            return False
        return self._good_step_at_early_check != self.good_step

    def roll_back_if_non_finite(self, step: int) -> None:
        """Check for non-finite values between two snapshots. This is collective."""
        self._good_step_at_early_check = self.good_step
        self._compare_suspects(step, self._find_suspect())

    def roll_back_if_skip_may_help(self, step: int, error: BaseException) -> None:
        """Handle an out-of-memory error as a fault, or return to let it fail the rank."""
        # After a resize, the job should return to its previous size instead.
        if not self._attached.max_skipped_steps or self._is_resized:
            return
        samples = tuple(self._samples[:_MAX_SAMPLES]) if self.replay else ()
        fault = NumericalFault(
            "out-of-memory", step, self.good_step, "", self._group.rank, samples=samples
        )
        if not self.replay:
            traceback.print_exception(error)
            self._end_attempt("detected", fault, on_all_ranks=False)
        elif (self.replay.kind, self.replay.step) == (fault.kind, step):
            self._skip_if_permitted(fault, on_all_ranks=False)

    # Snapshots

    def has_finite_gradients(self) -> bool:
        """Return whether the accumulated gradients are finite on all ranks. This is collective."""
        return self._group.is_true_on_all(_has_finite_gradients(self._items))

    def scan_tensors(self, cached_checksums: Mapping[Any, int]) -> None:
        """Examine this rank's tensors, reusing any checksums by tensor identity.

        This is a separate call, because the ranks cannot communicate after a ``break``.
        """
        self._suspect = self._find_suspect()
        self._flipped = self._find_flip(cached_checksums)
        if self._compares_replicas:
            self._replicas.read(self._items, cached_checksums)

    def roll_back_if_faulty(self, step: int) -> None:
        """Act on the latest :meth:`scan_tensors` of all ranks. This is collective."""
        self._is_finite = self._compare_suspects(step, self._suspect, self._flipped)
        if self._compares_replicas:
            self._compare_replicas(step)

    def roll_back_if_locally_faulty(self, step: int) -> None:
        """Act on this rank's :meth:`scan_tensors`, after it has left its loop within ``step``."""
        self._confirm_reads()
        self.end_replay(step - 1)
        if self._suspect:
            fault = NumericalFault("non-finite", step, self.good_step, self._suspect)
            self._handle(fault, on_all_ranks=False)
        elif self._flipped:
            fault = NumericalFault("flipped-bit", step, self.good_step, self._flipped)
            self._handle(fault, on_all_ranks=False)

    def annotate(self, description: Description) -> Description:
        """Add what :meth:`resume` needs to a snapshot's description."""
        tolerated = dict(self._finite.tolerated)
        return replace(description, tolerated=tolerated, is_finite=self._is_finite)

    def _ensure_baseline(self) -> None:
        if not self._has_baseline:
            self._has_baseline = True
            self._finite.record_baseline(self._items)
            if self._compares_replicas:
                self._replicas.read(self._items, {})
            # The comparison of replicas finds any flip, and also names its rank.
            has_replicas = self._group.size > 1 and ddp_models(self._items.modules())
            if not (has_replicas and self._compares_replicas):
                self._flips = FlipCheck(self._items)

    def _find_flip(self, cached_checksums: Mapping[Any, int]) -> str | None:
        return self._flips.find_flip(cached_checksums) if self._flips else None

    def _find_suspect(self) -> str | None:
        self._ensure_baseline()
        return self._finite.find_suspect(self._items)

    def _compare_suspects(self, step: int, suspect: str | None, flipped: str | None = None) -> bool:
        """Handle the first suspect tensor of any rank, and return whether the state is finite."""
        self._confirm_reads()
        own = (suspect, flipped, self._group.rank) if suspect or flipped else None
        tensor, flipped, rank = self._group.first(own, _Finding) or (None, None, 0)
        if flipped and not tensor:
            self._handle(NumericalFault("flipped-bit", step, self.good_step, flipped, rank=rank))
            tensor = self._group.first(suspect, str)
        if self._tracer:
            self._tracer.step_completed(step, is_state_good=tensor is None)
        if tensor is None:
            return True
        fault = NumericalFault("non-finite", step, self.good_step, tensor)
        if self._tracer:
            evidence = self._group.all_gather(self._tracer.evidence, Evidence | None)
            fault = with_origin(fault, evidence)
        self._handle(fault)
        return False

    def _compare_replicas(self, step: int) -> None:
        self._confirm_reads()
        if difference := self._replicas.compare(self._group):
            tensor, rank = difference
            self._handle(NumericalFault("replicas-differ", step, self.good_step, tensor, rank=rank))

    def _handle(self, fault: NumericalFault, *, on_all_ranks: bool = True) -> None:
        """Report a fault, and block until the agent kills this rank, unless training continues."""
        has_recurred = self.replay is not None and self.replay.kind == fault.kind
        if self._attached.on_numerical_fault == "alert":
            if fault.kind not in self._alerted_kinds:
                self._alerted_kinds.add(fault.kind)
                self._send("ignored", fault)
            return
        if fault.kind == "flipped-bit" and self.good_step < self._replayed_flip_step:
            if has_recurred:
                self.replay = None
                self._send("recurred", fault)
            return
        if has_recurred and fault.kind == "non-finite":
            fault = self._skip_if_permitted(fault, on_all_ranks=on_all_ranks)
        outcome: FaultOutcome = "recurred" if has_recurred else "detected"
        self._end_attempt(outcome, fault, on_all_ranks=on_all_ranks)

    def _skip_if_permitted(self, fault: NumericalFault, *, on_all_ranks: bool) -> NumericalFault:
        """End the attempt to skip a fault that has recurred, or return it with any known steps."""
        limit = self._attached.max_skipped_steps
        # A rollback could not undo the part of an update that a saved state contains.
        is_saved = self._starts_inside_update or self.update.start <= self.good_step
        if fault.step not in self.update or is_saved:
            reason = "reknit cannot determine all steps between its two optimizer steps"
            if self.update.start:  # The user may know that this step suffices.
                fault = replace(fault, skip_steps=(fault.step, fault.step))
        else:
            steps = self.update.start, self.update[-1]
            fault = replace(fault, skip_steps=steps)
            if may_skip(steps, self._attached.history.skipped_steps, limit):
                self._end_attempt("skippable", fault, on_all_ranks=on_all_ranks)
            reason = "it adjoins a skipped step, or --max-skipped-steps is used up"
        if limit and (self._group.rank == 0 or not on_all_ranks):
            report(f"step {fault.step} is not skipped, because {reason}")
        return fault

    def _end_attempt(
        self, outcome: FaultOutcome, fault: NumericalFault, *, on_all_ranks: bool
    ) -> NoReturn:
        flush_output()
        if on_all_ranks:
            self._before_rollback()  # After the report, the agent may kill the rank at any time.
        self._send(outcome, fault)
        # Returning or raising would let the script save the suspect state, for example in a
        # `finally` block. Unlike a sleep, discarding messages also notices if the agent exits.
        while True:
            receive(self._agent)

    def _send(self, outcome: FaultOutcome, fault: NumericalFault) -> None:
        notify(self._agent, FaultFound(outcome, fault))

    def _stop_tracing(self) -> None:
        if self._tracer:
            self._tracer.close()
            self._tracer = None


def _has_finite_gradients(items: Items) -> bool:
    gradients = (
        parameter.grad
        for item in items.values.values()
        # An optimizer with a stand-in belongs to a DeepSpeed engine, which manages the gradients.
        if isinstance(item, torch.optim.Optimizer) and items.stand_in(item) is item
        for parameter in parameters_of(item)
    )
    return worst_level(gradients) is Level.FINITE


class Evidence(msgspec.Struct):
    """Which of a rank's own values were not finite in a step."""

    step: int
    symptoms: set[str]  # Any of "gradients" (before their reduction), "loss" and "batch".
    samples: tuple[int, ...] = ()  # Dataset indices, which a stream lacks.


def with_origin(fault: NumericalFault, evidence: Sequence[Evidence | None]) -> NumericalFault:
    """Name the first step with non-finite values, and the rank and samples that stand out in it."""
    step = min((seen.step for seen in evidence if seen), default=fault.step)
    earliest = {rank: seen for rank, seen in enumerate(evidence) if seen and seen.step == step}
    for symptom in ("gradients", "loss", "batch"):  # A script may mask the NaN in a batch.
        ranks = [rank for rank, seen in earliest.items() if symptom in seen.symptoms]
        # A symptom on all ranks may have spread through a collective, or be caused by the model.
        if ranks and (len(ranks) < len(evidence) or len(evidence) == 1):
            return replace(fault, step=step, rank=ranks[0], samples=earliest[ranks[0]].samples)
    return replace(fault, step=step)


class _OriginTracer:
    """Examines the values of a replay before DDP's all-reduce spreads NaN to all ranks.

    For example, rank 2 reads a corrupt sample in step 41, and the optimizer applies the accumulated
    gradients in step 44. The weights fail the check only then, but the evidence names step 41.

    Attributes:
        samples: The dataset indices of the step in progress.
        evidence: Describes the earliest step whose non-finite values can still reach the weights.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self.evidence: Evidence | None = None
        self._clear_step()

    def _clear_step(self) -> None:
        # Autograd's threads append to this list, which is read only after the backward pass.
        self._gradient_sums: list[torch.Tensor] = []
        self._symptoms: set[str] = set()
        self.samples: list[int] = []
        self._bad_samples: list[int] = []

    def watch(self) -> None:
        """Observe the logged loss, and the local gradients of any new or unfrozen parameters."""

        def record_loss(loss: float) -> None:
            if not math.isfinite(loss):
                self._symptoms.add("loss")

        @unserializable_hook  # type: ignore[untyped-decorator]
        def record_gradient(gradient: torch.Tensor | None) -> None:
            if torch.compiler.is_compiling() or (shard := readable_shard(gradient)) is None:
                return
            # During the capture of a CUDA graph, the sum would be recorded but not computed.
            if shard.is_floating_point() and not is_capturing(shard.device):
                self._gradient_sums.append(shard.detach().sum(dtype=torch.float32))

        recorder.on_replayed_loss = record_loss
        for parameter in self._items.parameters():
            if parameter in self._hooks or is_dtensor(parameter):  # FSDP2 hides local gradients.
                continue
            if parameter.requires_grad and readable_shard(parameter) is not None:
                self._hooks[parameter] = parameter.register_hook(record_gradient)

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        self.samples += samples
        if worst_level(tensor for _, tensor in nested_tensors(batch, "batch")) > Level.FINITE:
            self._symptoms.add("batch")
            self._bad_samples += samples

    def step_completed(self, step: int, *, is_state_good: bool) -> None:
        # `.grad` may include the values of earlier steps and other ranks.
        is_accumulation_good = _has_finite_gradients(self._items)
        if is_state_good and is_accumulation_good and not self._items.has_unreduced_gradients():
            self.evidence = None  # For example, a gradient scaler has skipped the optimizer step.
        elif self.evidence is None:
            if worst_level(self._gradient_sums) > Level.FINITE:
                self._symptoms.add("gradients")
            # A batch may use NaN for missing values that the script masks. While the state is good,
            # the local gradients therefore decide instead, if the hooks have seen any.
            is_masked = is_state_good and self._gradient_sums and self._symptoms == {"batch"}
            if (self._symptoms and not is_masked) or not is_accumulation_good:
                samples = self._bad_samples or self.samples
                self.evidence = Evidence(step, self._symptoms, tuple(samples[:_MAX_SAMPLES]))
        self._clear_step()

    def close(self) -> None:
        recorder.on_replayed_loss = None
        for handle in self._hooks.values():
            handle.remove()


class LossWatcher:
    """Receives the losses that this process logs, and reports their spikes.

    Only the lowest rank that logs a loss saves and reports its history. Each report runs on a
    background thread, because it lists the checkpoints, and waits for the previous report.

    Args:
        group: The ranks.
        agent: The socket to the agent.
        run: The ID of the run.
        find_checkpoint: Returns the step of the latest checkpoint up to a step. It may block.

    Attributes:
        priority: A number that is highest on the lowest rank that has logged a loss, or else on
            rank 0.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        run: str,
        find_checkpoint: Callable[[int], int | None],
    ) -> None:
        self._group = group
        self._agent = agent
        self._run = run
        self._find_checkpoint = find_checkpoint
        self._history = LossHistory()
        self.priority = -group.rank
        self._is_selected = False
        self._reported_spikes: tuple[LossSpike, ...] = ()
        self._latest_report: list[Future[None]] = []
        # The checkpoint that was reported for each spike, by the step of the spike. A reporting
        # thread writes nothing else, and replaces the whole dictionary.
        self._checkpoints: dict[int, int] = {}
        recorder.on_sampled_loss = self._observe

    def start_training(self, step: int) -> None:
        """Forget the losses of the previous training, whose level is unrelated."""
        self._history = LossHistory(first_step=step, spikes=self._history.spikes)

    def restore(self, saved: LossHistory | None) -> None:
        """Continue with a copy of the history of a saved state."""
        self._history = replace(saved or LossHistory())

    def select(self, highest_priority: float) -> None:
        """Determine whether this rank reports, given the highest priority of any rank."""
        self._is_selected = highest_priority == self.priority
        self._report_changes()

    def history_to_save(self) -> LossHistory | None:
        """Return the history for a snapshot, or None if another rank saves its history."""
        if not self._is_selected:
            return None
        return replace(self._history, spikes=tuple(map(self._as_reported, self._history.spikes)))

    def flush(self) -> None:
        """Wait for a limited time until the latest report has been sent."""
        wait(self._latest_report, LISTING_TIMEOUT)

    def _observe(self, step: int, loss: float) -> None:
        self.priority = self._group.size - self._group.rank
        self._history.observe(step, loss)
        self._report_changes()

    def _as_reported(self, spike: LossSpike) -> LossSpike:
        # Suppose that the loss was normal at step 105, and the report named checkpoint 50 while
        # checkpoint 100 was still being written. Retention must then keep checkpoint 50.
        return replace(spike, good_step=self._checkpoints.get(spike.step, spike.good_step))

    def _report_changes(self) -> None:
        spikes = self._history.spikes
        if not self._is_selected or spikes == self._reported_spikes:
            return
        self._reported_spikes = spikes
        previous = self._latest_report

        def report() -> None:
            wait(previous)
            located = tuple(self._locate(self._as_reported(spike)) for spike in spikes)
            self._checkpoints = {
                spike.step: spike.good_step for spike in located if spike.has_checkpoint
            }
            notify(self._agent, SpikesChanged(LossSpikesChanged(self._run, located)))

        self._latest_report = [in_background(report)]

    def _locate(self, spike: LossSpike) -> LossSpike:
        """Lower a spike's ``good_step`` from the last normal loss to a checkpoint."""
        try:
            step = self._find_checkpoint(spike.good_step)
        except (ReknitError, OSError):
            return spike  # `has_checkpoint` remains None, which the report shows as unknown.
        if step is None:
            return replace(spike, has_checkpoint=False)
        return replace(spike, has_checkpoint=True, good_step=step)
