"""Restores the training state when no running worker has it.

The sources are, in order of preference: the latest in-memory snapshot, the latest checkpoint, the weights from
``--init-from``, and the initial state created by the script. One worker restores the state, and the other workers copy
it from that worker.
"""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping

import torch
from torch.optim.lr_scheduler import LRScheduler

from reknit.bus.bus_thread import BusThread
from reknit.checkpoint import restore
from reknit.checkpoint.formats.read_weights import read_weights
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.formats.weight_names import COUNT, Match, choose, match
from reknit.checkpoint.latest import candidates
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.restore import Restored
from reknit.events import CheckpointRestored
from reknit.runtime import log
from reknit.runtime.errors import CheckpointError, ControlPlaneUnreachable, StateError, StoreUnreachable, UsageError
from reknit.runtime.formatting import format_names
from reknit.sampling.sample_order import SampleSchedule, schedule_of
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import walk
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.snapshots.header import RingHeader

from . import serialization
from .flat_buffer import FlatLayout
from .memory_snapshots import MemorySnapshots
from .tracked import Tracked

_STORE_TIMEOUT = 3.0  # Seconds to wait for an object store while other workers may have the state.
_RETRY_PAUSE = 10.0  # Seconds between attempts to download a checkpoint.
_log = log.get("checkpoint")


class Restorer:
    """Restores the training state from the latest valid snapshot or checkpoint, and publishes which one it used.

    Args:
        driver: The interface to the ring protocol.
        tracked: The tracked objects.
        flat: The layout, whose module buffers are committed after a restore.
        schedule: The sample schedule of this run.
        memory_snapshots: The snapshots on this node.
        bus: The connection to the broker, or None without a launcher.
        done: The number of completed steps in a state that the script has loaded itself.

    Attributes:
        script: The serialized ``ScriptState`` that was saved with the restored state.
        store_error: The latest error of the object store while ``restore`` waits for a checkpoint, and otherwise empty.
    """

    def __init__(
        self,
        driver: RingDriver,
        tracked: Tracked,
        flat: FlatLayout,
        schedule: SampleSchedule,
        *,
        memory_snapshots: MemorySnapshots,
        bus: BusThread | None,
        done: int,
    ) -> None:
        self._memory_snapshots = memory_snapshots
        self._bus = bus
        self._driver = driver
        self._tracked = tracked
        self._flat = flat
        self._schedule = schedule
        self.script = b""
        self.store_error = ""
        self._done = done

    def restorable_step(self) -> int:
        """Return the step of the latest saved state that this worker can restore, or -1 if there is none.

        If the object store is unreachable, the result is at least 0. The run then waits for the store instead of
        starting from scratch.
        """
        try:
            saved = self._latest_checkpoint()
        except StoreUnreachable:
            snapshot = self._latest_snapshot(None)
            return snapshot.step if snapshot is not None else 0
        if (snapshot := self._latest_snapshot(saved)) is not None:
            return snapshot.step
        return saved.step if saved is not None else -1

    def _last_restore(self) -> CheckpointRestored | None:
        """Return the job's latest ``checkpoint.restored`` event."""
        if self._bus is None:
            return None
        last = self._bus.call(lambda bus: bus.last(self._driver.context.job, CheckpointRestored))
        return last.event if last is not None and isinstance(last.event, CheckpointRestored) else None

    def _latest_checkpoint(self) -> Manifest | None:
        context = self._driver.context
        if not context.checkpoint_dir:
            return None
        listed = list_checkpoints(context.checkpoint_dir, context.job, timeout=_STORE_TIMEOUT)
        lineage = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        return next((item.manifest for item in lineage if item.manifest is not None), None)

    def _latest_snapshot(self, saved: Manifest | None) -> RingHeader | None:
        """Return the latest in-memory snapshot, or None if it was rolled back or the checkpoint ``saved`` is newer."""
        snapshot = self._memory_snapshots.latest()
        if snapshot is None:
            return None
        try:
            last = self._last_restore()
        except ControlPlaneUnreachable:  # The run may have resumed from another state in the meantime.
            return None
        if not is_in_lineage(last, snapshot):
            return None
        newer = (
            saved is not None
            and saved.run == snapshot.run
            and is_in_lineage(last, saved)
            and saved.step > snapshot.step
        )
        return None if newer else snapshot

    def restore(self, position: int, ledger: LedgerQueue) -> tuple[int, int]:
        """Restore the latest valid training state, and return its step count and the rolling hash of its steps.

        Args:
            position: The number of committed steps in this worker's current weights.
            ledger: Receives the step records that were saved with a memory snapshot.

        Raises:
            CheckpointError: If all checkpoints are corrupt, or if the latest one has an incompatible sample schedule.
            StateError: If there is no saved state and this worker no longer has its initial weights, or if there is one
                and the script is already inside a step.
        """
        context, driver = self._driver.context, self._driver
        if driver.state.training_step is not None and self.restorable_step() >= 0:
            raise StateError(
                "no worker has the latest state, and this worker cannot load a saved state in the middle of step "
                f"{driver.state.training_step}",
                hint="this worker restarts, and the run resumes from the latest saved state",
            )
        found: Restored | None = None
        skipped: tuple[str, ...] = ()
        done = 0 if position > 0 or driver.state.weights.corrupted else self._done
        try:
            saved, store_error = self._latest_checkpoint(), ""
        except StoreUnreachable as error:  # A memory snapshot is sufficient. Without one, this worker waits below.
            saved, store_error = None, str(error)
        snapshot = self._latest_snapshot(saved)
        if snapshot is not None and snapshot.step >= done:
            try:
                return self._restore_snapshot(ledger)
            except LookupError as error:
                skipped = (str(error),)
        if context.checkpoint_dir:
            found, more_skipped = self._wait_for_checkpoint(store_error)
            skipped += more_skipped
        if found is not None and self._resume_step(found.manifest) < done:
            found = None
        if found is None and (position > 0 or driver.state.weights.corrupted):
            raise StateError(
                "no worker has the state of the run, and this worker no longer has its initial weights",
                hint="this worker restarts, and the run starts again at step 0; enable checkpoints to avoid this",
            )
        step, chain = done, 0
        if found is None and context.init_from:
            message = f"the script resumes from its own state at step {done}, so {context.init_from} is ignored"
            if not done:
                message = load_initial_weights(self._tracked, context.init_from, context.init_digest)
                self._flat.commit_buffers()
            script_misuse.print_notice(message)
        if found is not None:
            step, chain = self._resume_step(found.manifest), found.manifest.chain
            serialization.load(self._tracked, found.layout, found.memory)
            self.script = found.script
            self._warn_if_schedule_is_outdated(found.manifest, step)
            self._flat.commit_buffers()
        # A restart from step 0 is published too, because it voids the steps that earlier generations have committed.
        restarted = driver.state.world is None or driver.state.generation > driver.state.world.first_generation
        announcement = None
        if found is not None or done or restarted:
            announcement = CheckpointRestored(
                run=context.run,
                checkpoint=found.manifest.checkpoint if found is not None else "",
                step=step,
                worker=context.worker,
                generation=driver.state.generation,
                chain=chain,
                skipped=skipped,
                counted=found.manifest.step if found is not None and found.manifest.step != step else -1,
                verified_steps=found.manifest.verified_steps_for(driver.terms) if found is not None else 0,
            )
        driver.send(ev.StateRestored(step, chain, announcement=announcement))
        return step, chain

    def _wait_for_checkpoint(self, earlier_error: str) -> tuple[Restored | None, tuple[str, ...]]:
        """Call ``wait_for_latest_state``, and keep ``store_error`` up to date meanwhile.

        ``earlier_error`` is reported at once, because the first attempt can take minutes to fail.
        """

        def record(error: str) -> None:
            self.store_error = error

        context = self._driver.context
        record(earlier_error)
        try:
            return wait_for_latest_state(
                context.checkpoint_dir,
                context.job,
                run=context.run,
                resume=context.resume,
                after=context.resume_run,
                on_error=record,
            )
        finally:
            record("")

    def _warn_if_schedule_is_outdated(self, manifest: Manifest, step: int) -> None:
        """Warn if learning rate schedulers were restored from a run with a different length or batch size."""
        names = [name for name, value in self._tracked.others.items() if isinstance(value, LRScheduler)]
        saved_total = self._schedule.steps if manifest.terms is None else schedule_of(manifest.terms).steps
        if names and (manifest.step, saved_total) != (step, self._schedule.steps):
            script_misuse.warn_once(
                "outdated schedule",
                f"warning: the checkpoint was saved at step {manifest.step} of {saved_total}, and this run resumes at "
                f"step {step} of {self._schedule.steps}. load_state_dict() restored the saved position and settings "
                f"(such as T_max or total_steps) of {', '.join(names)}, so the schedule does not adapt to this run. "
                "To use another schedule, compute the learning rate from step.index, or start a new run with "
                "--init-from",
            )

    def _restore_snapshot(self, ledger: LedgerQueue) -> tuple[int, int]:
        """Load the memory snapshot, or raise a ``LookupError`` that explains why it is unusable."""
        context, driver = self._driver.context, self._driver
        snapshot, self.script, records = self._memory_snapshots.load()
        self._flat.commit_buffers()
        ledger.merge(records)  # The previous workers may have died before they published these records.
        announcement = CheckpointRestored(
            run=context.run,
            checkpoint="",
            step=snapshot.step,
            worker=context.worker,
            generation=driver.state.generation,
            chain=snapshot.chain,
            memory=True,
        )
        driver.send(ev.StateRestored(snapshot.step, snapshot.chain, saved=False, announcement=announcement))
        return snapshot.step, snapshot.chain

    def _resume_step(self, manifest: Manifest) -> int:
        """Return the step of this run's schedule at which training resumes from a checkpoint."""
        terms, schedule = manifest.terms, self._schedule
        try:
            # A checkpoint has no run configuration if the event log was lost. Only its seed is known then.
            earlier = schedule_of(terms) if terms is not None else dataclasses.replace(schedule, seed=manifest.seed)
            step = schedule.after(earlier, manifest.step)
        except UsageError as error:
            raise CheckpointError(
                f"cannot resume from checkpoint {manifest.checkpoint} (step {manifest.step}): {error}",
                hint=error.hint,
            ) from error
        if terms is not None and terms.block_size != (block_size := self._driver.state.config.block_size):
            script_misuse.warn_once(
                "block size",
                f"warning: the checkpoint was trained with a block size of {terms.block_size}, and this run uses "
                f"{block_size}, so later steps are rounded differently. To continue with bitwise identical results, "
                f"pass --block-size {terms.block_size}",
            )
        if terms is not None and terms.gradient_dtype != self._driver.context.gradient_dtype:
            script_misuse.warn_once(
                "gradient dtype",
                f"warning: the checkpoint was trained with {terms.gradient_dtype} gradients, and this run uses "
                f"{self._driver.context.gradient_dtype}. To continue with bitwise identical results, pass "
                f"--gradient-dtype {terms.gradient_dtype}",
            )
        if step > schedule.steps:
            raise CheckpointError(
                f"checkpoint {manifest.checkpoint} is at step {manifest.step}, but this run has only "
                f"{schedule.steps} steps in {schedule.epochs} epochs",
                hint="pass the total number of epochs to ring.steps, including the completed ones",
            )
        return step


def wait_for_latest_state(
    directory: str, job: str, *, run: str, resume: bool, after: str, on_error: Callable[[str], None]
) -> tuple[Restored | None, tuple[str, ...]]:
    """Like ``latest_state``, but retry for as long as the object store is unreachable or the local cache is full.

    An exception would reach the script and count as its failure, which can fail the run. ``on_error`` receives the
    message of each error.
    """
    while True:
        try:
            return restore.latest_state(directory, job, run=run, resume=resume, after=after)
        except StoreUnreachable as error:
            _log.warning("failed to restore the latest checkpoint; retrying", error=str(error), hint=error.hint)
            on_error(str(error))
        time.sleep(_RETRY_PAUSE)


def is_in_lineage(last: CheckpointRestored | None, state: RingHeader | Manifest) -> bool:
    """Return whether a checkpoint or snapshot is still valid after the run's most recent restore.

    A restore invalidates all steps after the restored step that were committed before the restore.
    """
    return last is None or last.run != state.run or state.generation >= last.generation or state.step <= last.step


Tensors = Mapping[str, torch.Tensor]
_MAX_LISTED = 20
_LOAD_IN_SCRIPT_HINT = "load the weights in the script before it copies the model: model.load_state_dict(…)"


def load_initial_weights(tracked: Tracked, path: str, digest: str) -> str:
    """Load the weights for ``--init-from`` into the trained models, and return a description of what was loaded.

    A tracked copy of such a model, such as a moving average or a teacher, receives the same weights. Optimizers,
    schedulers and counters remain as the script built them.

    Raises:
        UsageError: If the file has no weights that match the models. The message lists missing and unexpected keys.
        CheckpointError: If the file has changed since the run was submitted.
    """
    found = weight_files(path)
    if found.digest() != digest:
        raise CheckpointError(
            f"{path} contains different weights than it did when the run was submitted",
            hint="all nodes must see the same file, and it must not change until the first checkpoint is written",
        )
    groups = read_weights(found)
    trained = {id(parameter) for _, parameter in tracked.trained()}
    models = {n: m for n, m in tracked.modules.items() if any(id(p) in trained for p in m.parameters())}
    main = "model" if "model" in models else next(iter(models), "") if len(models) == 1 else ""
    new: dict[int, torch.Tensor] = {}
    loaded: dict[str, Tensors] = {}
    for name, model in models.items():
        tensors_here = _tensors(model)
        registered = {
            **dict(model.named_parameters(remove_duplicate=False)),
            **dict(model.named_buffers(remove_duplicate=False)),
        }
        if mismatches := [
            key for key, item in tensors_here.items() if key in registered and registered[key] is not item
        ]:
            raise UsageError(
                f"state_dict() of {name} returns copies of its tensors: {format_names(mismatches, _MAX_LISTED)}",
                hint=_LOAD_IN_SCRIPT_HINT,
            )
        numbers = {key: id(tensor) for key, tensor in tensors_here.items()}
        matches = {group: match(tensors, numbers) for group, tensors in groups.items()}
        without_averages = {group: item for group, item in matches.items() if COUNT not in groups[group]}
        if any(item.whole for item in without_averages.values()):
            matches = without_averages  # Prefer the model's own weights to a moving average in the same file.
        group = _find_state_dict(path, name, matches, is_main_model=name == main)
        if group is not None:
            new |= _new_values(
                name, tensors_here, {key: groups[group][source] for key, source in matches[group].taken.items()}
            )
            loaded[name] = tensors_here
    if not loaded:
        raise UsageError(
            f"cannot assign the weights in {path} to a model, because several are trained: {', '.join(models)}",
            hint="save the weights in one file under the tracked names: torch.save({'name': model.state_dict(), …}, "
            "path)",
        )
    others = {name: _tensors(module) for name, module in tracked.modules.items() if name not in loaded}
    copies = {name: pairs for name, own in others.items() if (pairs := _match_copies(own, loaded.values()))}
    targets = {id(tensor): tensor for tensors_here in loaded.values() for tensor in tensors_here.values()}
    with torch.no_grad():
        copy_updates = [(own, new[id(item)]) for pairs in copies.values() for own, item in pairs if id(item) in new]
        for tensor, value in (
            *((targets[number], value) for number, value in new.items() if number in targets),
            *copy_updates,
        ):
            tensor.copy_(value)
    message = f"initialized {', '.join(loaded)} from {path}"
    message += f"; also initialized the copies {', '.join(copies)}" if copies else ""
    kept = [name for name in models if name not in loaded and name not in copies]
    return message + (f"; did not change {', '.join(kept)}, for which the file has no weights" if kept else "")


def reject_tracked_copies(tracked: Tracked) -> None:
    """Reject copies of the weights in tracked objects other than modules, which ``--init-from`` cannot update.

    Raises:
        UsageError: If such an object, for example an optimizer with master weights, holds a copy of a parameter.
    """
    weights = collections.defaultdict(list)
    for name, parameter in tracked.parameters():
        # A constant tensor, such as a zero bias, can equal other state without being its source.
        if parameter.numel() > 1 and (parameter != parameter.reshape(-1)[0]).any():
            weights[parameter.shape].append((name, parameter))
    own = {tensor.data_ptr() for module in tracked.modules.values() for tensor in _tensors(module).values()}
    for root, path, value in walk({name: item.state_dict() for name, item in tracked.others.items()}, 3):
        if isinstance(value, torch.Tensor) and value.data_ptr() not in own:
            for name, parameter in weights.get(value.shape, ()):
                if _same_values(value, parameter):
                    message = f"--init-from would not update {root}.{path}, which is a copy of {name}"
                    raise UsageError(message, hint=_LOAD_IN_SCRIPT_HINT)


def _tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {key: item for key, item in module.state_dict(keep_vars=True).items() if isinstance(item, torch.Tensor)}


def _find_state_dict(path: str, name: str, matches: Mapping[str, Match], *, is_main_model: bool) -> str | None:
    """Return the name of the state dict in a weights file that matches a model, or None if there is none.

    Raises:
        UsageError: If several groups match, or if the model's group does not match its parameters.
    """
    own = [item for item in matches if item.rpartition(".")[2] == name]
    try:
        group = (
            None if own and not any(matches[item].whole for item in own) else choose(matches, name, alone=is_main_model)
        )
    except LookupError as error:
        raise UsageError(
            f"{path} contains several sets of weights that match {name}: {', '.join(map(str, error.args))}",
            hint=f"store the intended state dict under the key {name!r}, or save it in a separate file",
        ) from error
    if group is not None or not (is_main_model or own):
        return group
    nearest = min((matches[item] for item in own or matches), key=lambda item: len(item.missing) + len(item.unexpected))
    details = [
        f"{what}: {format_names(names, _MAX_LISTED)}"
        for what, names in (("missing", nearest.missing), ("unexpected", nearest.unexpected))
        if names
    ]
    raise UsageError(
        f"the weights in {path} do not match {name}; {'; '.join(details)}",
        hint="to load only some of the weights, do so in the script: model.load_state_dict(…, strict=False)",
    )


def _new_values(name: str, tensors_here: Tensors, source: Tensors) -> dict[int, torch.Tensor]:
    """Return the new value of each of the model's tensors, by the tensor's ID."""
    mismatches = [
        f"{key} has shape {tuple(tensors_here[key].shape)} in the model and {tuple(value.shape)} in the file"
        for key, value in source.items()
        if tensors_here[key].shape != value.shape
    ]
    if mismatches:
        raise UsageError(f"the weights do not match {name}: {format_names(mismatches, _MAX_LISTED)}")
    values: dict[int, torch.Tensor] = {}
    for key, value in source.items():
        known = values.setdefault(id(tensors_here[key]), value)
        if known is not value and not torch.equal(known, value):
            raise StateError(
                f"{name}.{key} is tied to a different parameter in the model, but has separate weights in the file"
            )
    return values


def _match_copies(own: Tensors, models: Iterable[Tensors]) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Pair each tensor in ``own`` with its original if ``own`` is a copy of one of ``models``, or return []."""
    for model in models:
        found = match(model, {key: id(tensor) for key, tensor in own.items()})
        pairs = [(own[key], model[source]) for key, source in found.taken.items()]
        if found.whole and pairs and all(_same_values(a, b) for a, b in pairs):
            return pairs
    return []


def _same_values(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Return whether two tensors have the same values, possibly in different precisions or on different devices."""
    kinds = [(t.shape, t.layout, t.is_meta, t.is_floating_point(), t.is_complex()) for t in (a, b)]
    if kinds[0] != kinds[1] or a.is_meta or a.layout != torch.strided:
        return False
    for count in (16, a.numel()):  # Most tensors differ in their first elements, which avoids a large conversion.
        x, y = a.detach().reshape(-1)[:count], b.detach().reshape(-1)[:count]
        if not (torch.equal(x, y.to(x)) or torch.equal(x.to(y), y)):
            return False
    return True
