"""``reknit.lightning.attach``, and what happens in each ``Trainer.fit`` after that call."""

from __future__ import annotations

import enum
import functools
import itertools
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
import wrapt
from torch.utils.data import DataLoader, DistributedSampler

from reknit._utils.errors import UsageError
from reknit.worker.api import State
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.integrations.trainers import (
    RequestedCheckpoint,
    announce,
    may_have_several_ranks,
    separate_trainings,
    wrapped,
)
from reknit.worker.process.metrics import log_scalars
from reknit.worker.restart.loops.moments import ATTRIBUTES_ITEM
from reknit.worker.restart.loops.trainer_loops import TrainerLoops
from reknit.worker.state.checks.settings import LIMIT
from reknit.worker.state.group import report
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.loaders import Resizable, has_workers, length

from . import _compat
from .batches import unpack
from .files import CheckpointFiles, allow_existing_config_file
from .resizing import BatchSettings, match_world_size, samples_per_batch
from .roots import find_roots
from .trainer_state import TrainerState

_REJECTED_CALLBACKS = {
    "BatchSizeFinder": "run the Tuner before attach, or in a separate job",
    "LearningRateFinder": "run the Tuner before attach, or in a separate job",
    "OnExceptionCheckpoint": "remove it; reknit writes a checkpoint when a job fails",
    "StochasticWeightAveraging": (
        "it replaces the schedulers during training; use WeightAveraging instead"
    ),
}

_declared_world_sizes: weakref.WeakKeyDictionary[Any, int | None] = weakref.WeakKeyDictionary()
_replacements: weakref.WeakSet[Any] = weakref.WeakSet()  # The methods that `attach` has assigned.
_has_tuned = threading.Event()  # Whether the Tuner has run in this process.


def attach(
    trainer: Any, state: State | None = None, *, replay: bool = False, resizable: Resizable = False
) -> None:
    """Make each ``trainer.fit()`` survive failures, and resume at the exact batch.

    Under ``reknit run``, the model, the optimizers, the callbacks, the logged metrics and the
    position in the loader are saved to memory between optimizer steps. Under ``python`` or
    ``torchrun``, the call changes nothing. The loss and the values of ``self.log`` are passed to
    :func:`reknit.log`. A saved state takes precedence over ``ckpt_path``. After a resize,
    ``num_nodes``, ``devices``, ``accumulate_grad_batches`` and the settings that count training
    batches are converted, so that each optimizer step keeps its samples.

    Args:
        trainer: A ``Trainer`` of ``lightning.pytorch`` or ``pytorch_lightning``.
        state: Further items to save, and options such as ``snapshot_every``.
        replay: Whether a resume loads and discards the consumed batches, as in
            :meth:`reknit.State.loop`.
        resizable: How the training loader continues at another world size. See
            :meth:`reknit.State.loop`.

    Raises:
        UsageError: If the argument is not a ``Trainer``, or in ring mode. ``fit`` raises it before
            the first step if a setting is not supported.

    Example::

        import reknit.lightning

        trainer = lightning.Trainer(strategy="ddp", max_epochs=10)
        reknit.lightning.attach(trainer)
        trainer.fit(model, loader)
    """
    _compat.package_of(trainer)  # This rejects any object that is not a Trainer.
    handle = TrainerHandle(state, "reknit.lightning.attach", resizable=resizable)
    if not handle.saves:
        return
    if trainer.state.status == "running":
        report("warning: reknit.lightning.attach has no effect on a running fit; call it earlier")
    if trainer.optimizers and not trainer.global_step:  # The Tuner undoes the steps of its fit.
        _has_tuned.set()
    _prepare(trainer)
    # Replacing `fit` itself would have no effect if the script has already looked that method up.
    original = getattr(trainer, _compat.FIT_METHOD)
    if original in _replacements:  # The script attaches again, perhaps with another State.
        original = original.__wrapped__

    @functools.wraps(original)
    def fit(*args: Any, **kwargs: Any) -> None:
        with Fit(trainer, handle, replay=replay).installed():
            original(*args, **kwargs)

    _replacements.add(fit)
    setattr(trainer, _compat.FIT_METHOD, fit)


def train_attached(trainer: Any, fit: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call the base class's ``fit`` for ``--attach``, and attach the Trainer if necessary."""
    if getattr(trainer, _compat.FIT_METHOD, None) in _replacements or not _can_protect(trainer):
        return fit(*args, **kwargs)
    handle = TrainerHandle(None, "--attach")
    _prepare(trainer)
    announce(trainer)
    with Fit(trainer, handle, replay=False).installed():
        return fit(*args, **kwargs)


def _can_protect(trainer: Any) -> bool:
    # The Tuner calls `fit` with these callbacks. A restart repeats its search.
    if finders := _compat.callbacks(trainer, "BatchSizeFinder", "LearningRateFinder"):
        _has_tuned.set()
        if trainer.is_global_zero:
            report(f"warning: --attach does not protect a fit with {type(finders[0]).__name__}")
        return False
    if not _is_single_device(trainer) or int(os.environ.get("WORLD_SIZE", "1")) == 1:
        return True
    # Rank 0 alone may fit a further model, such as a probe. The other ranks would then never join
    # the collectives. If they do call `fit`, their error ends the job.
    if os.environ["RANK"] != "0":
        raise _single_device_error()
    report(
        "warning: --attach does not protect a single-device fit in a job with several ranks; to "
        'train one model on all of them, pass strategy="ddp" to the Trainer'
    )
    return False


def _is_single_device(trainer: Any) -> bool:
    return _compat.has_strategy(trainer, "SingleDeviceStrategy")


def _single_device_error() -> UsageError:
    return separate_trainings(
        "the Trainer's strategy is for a single device", 'pass strategy="ddp" to the Trainer'
    )


def _prepare(trainer: Any) -> None:
    """Reject an unsupported version or strategy, and match the Trainer to the world size."""
    _compat.probe(trainer)
    has_supported_base = _compat.has_strategy(
        trainer, "DDPStrategy", "ModelParallelStrategy", "SingleDeviceStrategy"
    )
    if not has_supported_base or _compat.has_strategy(trainer, "DeepSpeedStrategy", "XLAStrategy"):
        raise _unsupported(
            type(trainer.strategy).__name__,
            'use strategy="ddp", or ModelParallelStrategy with fully_shard for FSDP2',
        )
    if _compat.spawns_processes(trainer):
        raise _unsupported("a strategy that starts processes", 'use strategy="ddp"')
    # A script that has a process group is distributed by other means, or in another fit.
    if _is_single_device(trainer) and may_have_several_ranks() and not dist.is_initialized():
        raise _single_device_error()
    # Only the first call sees the size that the script has declared, because it replaces that size.
    _declared_world_sizes.setdefault(trainer, match_world_size(trainer))


def _unsupported(setting: str, hint: str) -> UsageError:
    return UsageError(f"reknit.lightning.attach does not support {setting}", hint=hint)


class _Phase(enum.Enum):
    SETTING_UP = enum.auto()  # The loops of `State` do not exist yet.
    STARTING = enum.auto()  # A new run has not opened its loader yet.
    BEFORE_FIRST_EPOCH = enum.auto()  # It has, but the hooks of the epoch have not run.
    RESUMING = enum.auto()  # Instead of these two: the hooks before the saved batch are repeated.
    TRAINING = enum.auto()


class Fit:
    """Reports the steps of one ``Trainer.fit`` to ``State``, and resumes it at the saved batch.

    Lightning's own logic for restarts is never used. A resumed fit starts the saved epoch as a new
    one, including its hooks. Directly before the first batch, the whole state is restored, which
    undoes the effects of those hooks.

    The methods that take ``original`` wrap those of ``_compat.WRAPPED_METHODS``. They appear in the
    order in which Lightning calls them::

        _setup_environment           Checks whether a saved state exists.
        _load_checkpoint             Withholds ckpt_path if it does.
        _setup                       Declares the items, and restores the callbacks.
        _setup_data                  Creates the loader and its first iterator.
        _start_training              Restores the counters of the start of the saved epoch.
        for each epoch:
            _start_epoch             Restores the schedulers and other objects.
            _start_batches           Opens the loader, and restores the whole state.
            _run_batch, repeatedly   Counts the previous step, which may take a snapshot.
        _end_training                Saves the final state.

    ``_setup_data`` also runs in each epoch, to reload the loader if necessary, and during the setup
    if the loader is needed that early. With ``ModelParallelStrategy``, ``_load_checkpoint`` follows
    ``_setup``.
    """

    _loops: TrainerLoops

    def __init__(self, trainer: Any, handle: TrainerHandle, *, replay: bool) -> None:
        self._trainer = trainer
        self._handle = handle
        self._replay = replay
        self._phase = _Phase.SETTING_UP
        self._stack = ExitStack()
        self._files = CheckpointFiles(trainer, self._stack)
        self._state = TrainerState(trainer, self._files, self._warn)
        self._reported_metrics: dict[str, Any] = {}
        # A step is counted only when the next one starts, so one is uncounted once this is true.
        self._has_run_batch = False
        self._has_saved_in_step = False
        self._has_reported = False  # Whether the hooks after a batch have started to run.

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Wrap the Trainer's methods in this context."""
        trainer = self._trainer
        with self._stack as stack:
            for wrapper, path in _compat.WRAPPED_METHODS.items():
                stack.enter_context(wrapped(*_compat.locate(trainer, path), getattr(self, wrapper)))
            yield
            self._files.remove_record()
            if self._phase is not _Phase.SETTING_UP:
                # Lightning skips its loop if the limits leave nothing to train.
                self._loops.stop_early()

    # The setup

    def _setup_environment(self, original: Callable[[], None]) -> None:
        trainer = self._trainer
        environment: Any = getattr(trainer.strategy, "cluster_environment", None)
        if environment is not None:
            trainer.strategy.set_world_ranks()
            if environment.world_size() < int(os.environ.get("WORLD_SIZE", "1")):
                raise separate_trainings(
                    f"the Trainer's {type(environment).__name__} omits some ranks",
                    "remove that plugin from the Trainer",
                )
        original()
        # This predicts the phase `RESUMING` for the wrappers that run before the loops exist.
        self._has_saved_state = self._handle.prepare()
        self._settings = BatchSettings(trainer, self._handle, _declared_world_sizes[trainer])
        self._stack.callback(self._settings.restore)
        allow_existing_config_file(trainer, has_saved_state=self._has_saved_state)

    def _load_checkpoint(
        self, original: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        self._requested = RequestedCheckpoint("ckpt_path", path, is_withheld=self._has_saved_state)
        self._state.initial_path = self._requested.path
        if path and self._has_saved_state:
            # The withheld checkpoint would have overwritten the counters of an earlier `fit`. Reset
            # them, or Lightning might consider this `fit` finished and skip its loop.
            counters = _compat.read_counters(self._trainer)
            _compat.load_counters(self._trainer, _compat.zeroed(counters))
            path = None
        original(path, *args, **kwargs)

    def _setup(self, original: Callable[[Any], None], trainer: Any) -> None:
        # Only now does the Trainer also have the module's callbacks.
        for name, hint in _REJECTED_CALLBACKS.items():
            if _compat.callbacks(trainer, name):
                raise _unsupported(f"the callback {name}", hint)
        original(trainer)

        self._optimizers = list(trainer.optimizers)
        optimizers = {
            f"optimizer_{index}" if index else "optimizer": optimizer
            for index, optimizer in enumerate(self._optimizers)
        }
        self._handle.declare(model=trainer.strategy.model, **optimizers)
        self._create_loops_once()
        self._groups = self._loops.track_groups(
            lambda: {**self._handle.declared_items, "model": trainer.lightning_module},
            [config.scheduler for config in trainer.lr_scheduler_configs],
        )
        owners = {"module": trainer.lightning_module, "datamodule": trainer.datamodule}
        settings = {
            "hparams": {name: _compat.initial_hparams(owner) for name, owner in owners.items()},
            LIMIT: {"max_epochs": trainer.max_epochs, "max_steps": trainer.max_steps},
            "gradient_clip_val": trainer.gradient_clip_val or 0,
        }
        schedulers = {
            f"scheduler_{index}" if index else "scheduler": config.scheduler
            for index, config in enumerate(trainer.lr_scheduler_configs)
        }
        self._loops.check_settings(settings, schedulers=schedulers, is_tuned=_has_tuned.is_set())
        resumes = self._loops.restore_counters(["trainer"])
        self._files.track(resumes=resumes, is_explicit_resume=self._loops.is_explicit_resume)
        self._state.track_csv_logs(self._stack)
        if resumes:
            self._state.load_callbacks()

        if trainer.reload_dataloaders_every_n_epochs > 1:
            self._warn(
                "with reload_dataloaders_every_n_epochs > 1, a resume creates the loaders in a "
                "later epoch"
            )
        if not trainer.lightning_module.strict_loading:
            self._warn(
                "strict_loading=False is ignored, so state_dict() must return all parameters and "
                "buffers"
            )

    def _setup_optimizers(self, original: Callable[[Any], None], trainer: Any) -> None:
        if self._settings.is_resized and self._has_saved_state:
            # A scheduler may depend on the accumulation, which depends on the loader's batch size.
            _compat.create_training_loader(trainer)
        original(trainer)

    def _create_loops_once(self) -> None:
        """Search for a saved state. This is collective."""
        if self._phase is not _Phase.SETTING_UP:
            return
        # Lightning's hooks need not load everything that they save.
        self._handle.skip_restore_check("trainer")
        self._loops = self._handle.start(model=self._trainer.strategy.model, trainer=self._state)
        self._stack.callback(self._loops.close)
        self._phase = _Phase.RESUMING if self._loops.has_saved_state() else _Phase.STARTING

    def _register_signal_handlers(self, original: Callable[[], None]) -> None:
        # Lightning's SIGTERM handler blocks in a collective, and then exits as after a success.
        previous = signal.getsignal(signal.SIGTERM)
        original()
        if previous is not None and signal.getsignal(signal.SIGTERM) is not previous:
            signal.signal(signal.SIGTERM, previous)

    # The training loader

    def _setup_data(self, original: Callable[[], None]) -> None:
        loader = None

        def intercept(process: Callable[[Any], Any], unprocessed: Any) -> Any:
            nonlocal loader
            if loader is not None:
                raise UsageError(
                    "reknit.lightning.attach supports only one training loader",
                    hint="combine the datasets in one loader, for example with StackDataset or "
                    "ConcatDataset",
                )
            loader = process(unprocessed)
            stack.enter_context(self._settings.adapting_to(loader))
            return _InterceptedLoader(loader, self._open_loader)

        with ExitStack() as stack, wrapped(self._trainer.strategy, "process_dataloader", intercept):
            original()
        if loader is not None:
            _compat.set_training_loader(self._trainer, loader)

    @contextmanager
    def _opening_with(self, open_loader: Callable[[Any], Iterator[Any]]) -> Iterator[None]:
        """Make ``iter()`` on the training loader call ``open_loader`` in this context."""
        [loader] = _compat.training_loaders(self._trainer)
        _compat.set_training_loader(self._trainer, _InterceptedLoader(loader, open_loader))
        try:
            yield
        finally:
            _compat.set_training_loader(self._trainer, loader)

    def _open_loader(self, loader: Any) -> Iterator[Any]:
        """Return an iterator for Lightning, or an empty one if a resume is going to replace it."""
        self._create_loops_once()
        if self._phase is _Phase.RESUMING:
            # In the original run, `iter(loader)` drew a seed from the global generator. An empty
            # DataLoader also draws one, so the following hooks get the same random numbers.
            draws_seed = isinstance(loader, DataLoader) and loader.generator is None
            empty: Any = []
            return iter(DataLoader(empty) if draws_seed else empty)
        if self._phase is _Phase.STARTING:
            self._loops.start()
            self._loops.start_epoch()
            self._phase = _Phase.BEFORE_FIRST_EPOCH
        else:
            self._loops.end_epoch()  # Lightning opens a loader twice after it has reloaded it.
        return self._open_batches(loader)

    def _open_batches(self, loader: Any) -> Iterator[Any]:
        self._state.samples_per_batch = samples_per_batch(self._trainer, loader)
        self._state.sampler_epoch = loader.sampler.epoch if _shuffles_when_opened(loader) else None
        return self._loops.open_batches(
            loader, replay=self._replay, fetches_ahead=length(loader) is None
        )

    # The training

    def _start_training(self, original: Callable[[], None]) -> None:
        trainer, state, loops = self._trainer, self._state, self._loops
        [loader] = _compat.training_loaders(trainer)
        batch_size = samples_per_batch(trainer, loader) * trainer.accumulate_grad_batches
        loops.check_settings({"global_batch_size": batch_size}, is_tuned=_has_tuned.is_set())
        resumes = self._phase is _Phase.RESUMING
        if resumes:
            state.initial_path = state.saved["initial_path"]
            # Other nodes may lack the files that rank 0 writes, and would report a false conflict.
            # If rank 0 raises, the agents stop all other ranks.
            if trainer.is_global_zero:
                self._requested.check_resume(
                    state.initial_path, self._files.is_latest, loops.report
                )
            state.rewind_counters()
            loops.note_missing_best(self._files.missing_best(has_ended=state.saved["has_ended"]))
            for name in state.saved.get("lost_results", ()):
                loops.report_difference(
                    f"the value of {name} in this epoch lacks the steps before the restart; log it "
                    "without sync_dist_group, and make its metric a submodule"
                )
        else:
            self._requested.check_new_run()
        self._settings.start_training()
        self._files.protect_later(loops, resumes=resumes)

        attributes = loops.track_attributes(*find_roots(trainer, self._handle.declared_items))
        original()
        attributes.begin("training")

        held_modules = HeldModules(
            state.owners_of_modules(),
            self._handle.declared_items,
            loops.warn,
            loops.report_difference,
            ignored_attributes=[_compat.INITIAL_ARGUMENTS],
            is_saved_elsewhere=attributes.saves,
        )
        items = {"held_modules": held_modules, ATTRIBUTES_ITEM: attributes}
        self._groups.end_setup()
        self._handle.declare(**items, parameter_groups=self._groups)
        self._handle.skip_restore_check(*items)  # They report differences themselves.
        if not resumes:
            return
        loops.start()
        if state.saved["has_ended"]:
            state.load_all(state.saved["counters"])
            self._phase = _Phase.TRAINING
            if trainer.should_stop and not loops.is_skipped:
                loops.report(
                    "no further step runs, because the saved run had ended with trainer.should_stop"
                )

    def _start_epoch(self, original: Callable[[], None]) -> None:
        if self._phase is _Phase.BEFORE_FIRST_EPOCH:
            # `_open_loader` has started this epoch already, but its hooks run only now.
            self._loops.mark_epoch_start()
            self._phase = _Phase.TRAINING
        else:
            self._loops.end_epoch()
            self._loops.start_epoch()
        if self._phase is _Phase.RESUMING:
            self._state.load_objects()
        original()

    def _start_batches(self, original: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        if _compat.leaves_fetching_to_step(fetcher):
            raise _unsupported(
                "a training_step that takes dataloader_iter", "let training_step take a batch"
            )
        self._settings.check_accumulation()
        # Lightning keeps the iterator of `_setup_data` only for the first epoch of this `fit`, and
        # only if that is epoch 0 or continues from `ckpt_path`.
        reuses_iterator = self._state.fetcher is None and (
            trainer.current_epoch == 0 or trainer.ckpt_path is not None
        )
        self._state.fetcher = fetcher
        with self._opening_with(self._open_loader):
            original(fetcher)
        if self._phase is _Phase.RESUMING:
            self._continue_at_saved_batch(fetcher)
        elif reuses_iterator and not _compat.prefetched_batches(fetcher):
            # Hooks have run since `_setup_data` created the iterator. They may have drawn from the
            # generators that the sampler is about to use.
            [loader] = _compat.training_loaders(trainer)
            self._loops.mark_first_batch(has_drawn_order=_shuffles_when_opened(loader))

    def _continue_at_saved_batch(self, fetcher: Any) -> None:
        trainer, saved = self._trainer, self._state.saved
        [loader] = _compat.training_loaders(trainer)
        counters = self._state.converted_counters(samples_per_batch(trainer, loader))
        if _shuffles_when_opened(loader) and saved["sampler_epoch"] is not None:
            # After loading its own checkpoint, Lightning starts the workers before it sets the
            # sampler's epoch.
            loader.sampler.set_epoch(saved["sampler_epoch"])
        if saved["attributes"][_compat.HAS_VALIDATED]:
            for validation_loader in _compat.setup_validation_loaders(trainer):
                if getattr(validation_loader, "persistent_workers", False):
                    iter(validation_loader)  # Only its first iterator draws a global seed.

        # A prefetched batch belongs to this rank's share at the saved world size.
        prefetched = () if self._loops.is_resized else saved["prefetched_batches"]
        rest = itertools.chain(map(unpack, prefetched), self._open_batches(loader))
        with self._opening_with(lambda _: rest):
            iter(fetcher)
        self._state.load_all(counters)
        # `iter` has reset the fetcher's count, which the restored counters now correct.
        _compat.count_started_as_fetched(trainer, fetcher)
        self._phase = _Phase.TRAINING

    def _run_batch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Count the previous step, whose validation and saves are now complete, and run a batch."""
        trainer, loops = self._trainer, self._loops
        self._report_metrics()
        self._settings.check_accumulation()
        self._settings.schedule_validation()
        if self._files.inherited:
            self._files.release(before_step=trainer.global_step)

        started = _compat.started_batches(trainer)
        if self._has_run_batch and started % trainer.accumulate_grad_batches == 0:
            if trainer.optimizers != self._optimizers:
                raise _unsupported(
                    "replacing the optimizers during training",
                    "create all optimizers in configure_optimizers, or call fit once for each "
                    "stage",
                )
            if self._has_saved_in_step:
                loops.mark_save()
            # The end of an epoch, with its hooks and validation, makes a step unusually long.
            loops.step_completed(irregular=started == 0 or self._has_saved_in_step)
            self._has_saved_in_step = False
        self._has_run_batch = True
        is_automatic = trainer.lightning_module.automatic_optimization
        if loops.start_step(None if is_automatic else "manual optimization"):
            self._skip_batch(original, fetcher)
        else:
            original(fetcher)

    def _skip_batch(self, run_batch: Callable[[Any], None], fetcher: Any) -> None:
        strategy = self._trainer.strategy
        # With several ranks, Lightning rejects a `training_step` that returns None.
        loss = torch.zeros((), device=strategy.root_device)
        with (
            wrapped(strategy, "training_step", lambda *_, **__: loss),
            wrapped(strategy, "backward", lambda *_, **__: None),
            # Lightning checks that the closure has run.
            wrapped(strategy, "optimizer_step", lambda _, _optimizer, closure, **__: closure()),
        ):
            run_batch(fetcher)

    def _training_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = original(*args, **kwargs)
        if not self._has_saved_state and not self._has_reported:
            self._has_reported = True
            self._loops.begin_first_report()
        if "loss" not in self._reported_metrics:  # The module may log its own.
            log_scalars({"loss": output.get("loss") if isinstance(output, Mapping) else output})
        return output

    def _save_checkpoint(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._phase is not _Phase.SETTING_UP:
            self._loops.before_save()
        original(*args, **kwargs)
        self._has_saved_in_step = True  # All ranks agree, because the call is collective.

    def _end_training(self, original: Callable[[], None]) -> None:
        """Count the last step and write the final checkpoint, before ``on_train_end`` runs."""
        if self._phase is _Phase.RESUMING:
            raise UsageError(
                "the saved state is beyond max_epochs or max_steps",
                hint="raise the limit, or start a new run with --resume never",
            )
        self._state.fetcher = None
        self._report_metrics()
        self._files.end_training()
        if self._trainer.should_stop and self._has_run_batch:
            # A callback may have stopped for a time limit, and expect to continue later.
            self._loops.stop_early(has_uncounted_step=True)
        else:
            self._loops.finish(has_uncounted_step=self._has_run_batch)
        if self._has_saved_state:
            self._loops.require_best(self._files.missing_best(has_ended=True))
        original()

    def _report_metrics(self) -> None:
        """Report each value once, so that an evaluation is not attributed to later steps."""
        before = self._reported_metrics
        now = self._reported_metrics = dict(_compat.computed_metrics(self._trainer))
        if self._has_run_batch:  # Earlier values come from the sanity check or a restored state.
            # Lightning stores a new tensor whenever it computes a metric. Comparing identities
            # therefore also finds a repeated value, and does not wait for the device.
            log_scalars({key: value for key, value in now.items() if value is not before.get(key)})

    def _warn(self, reason: str) -> None:
        self._loops.warn(reason)


class _InterceptedLoader(wrapt.ObjectProxy):  # type: ignore[type-arg]
    """Stands for a loader while Lightning creates its iterator."""

    def __init__(self, loader: Any, open_loader: Callable[[Any], Iterator[Any]]) -> None:
        super().__init__(loader)
        self._self_open = open_loader  # wrapt keeps attributes with this prefix on the proxy.

    def __iter__(self) -> Iterator[Any]:
        return self._self_open(self.__wrapped__)


def _shuffles_when_opened(loader: Any) -> bool:
    return has_workers(loader) and isinstance(loader.sampler, DistributedSampler)
