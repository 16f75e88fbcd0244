"""Reports the steps of one ``Trainer.fit`` to ``State``, and resumes it at the saved batch.

Lightning's own logic for restarts is never used. A resumed ``fit`` starts the saved epoch as a new
one, including its hooks. Directly before the first batch, the whole state is restored, which undoes
the effects of those hooks.
"""

from __future__ import annotations

import enum
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.integrations.wrapping import wrapped
from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.loops import skipping
from reknit.worker.state.loops.trainer_loops import TrainerLoops

from . import _compat
from .checkpoint_argument import CheckpointArgument
from .checkpoint_files import CheckpointFiles
from .cli_config import allow_existing_config_file
from .csv_logs import CsvLogs
from .interception import InterceptedLoader, intercepting
from .metrics import MetricReporter
from .position_tracker import PositionTracker
from .resizing import BatchSettings
from .resume import FitResume, placeholder_iterator
from .step_reporter import StepReporter
from .trainer_state import FitPosition, TrainerState


class _Phase(enum.Enum):
    """The progress of a ``fit``, which starts in ``SETTING_UP``.

    run       phase                entered in
    new       STARTING             _start_loops_once
              BEFORE_FIRST_EPOCH   _open_loader
              TRAINING             _start_epoch
    resumed   RESUMING             _start_loops_once
              TRAINING             _start_batches, or _start_resumed_training if the fit had ended
    both      ENDED                _end_training
    """

    # The loops of `State` do not exist yet.
    SETTING_UP = enum.auto()
    # A new run has not opened its loader yet.
    STARTING = enum.auto()
    # A new run has opened its loader, which Lightning does before the hooks of the first epoch.
    BEFORE_FIRST_EPOCH = enum.auto()
    # Lightning repeats the hooks that precede the saved batch, and gets only empty iterators.
    RESUMING = enum.auto()
    # Epochs and batches are reported to `State` as they start.
    TRAINING = enum.auto()
    # `_end_training` has been called.
    ENDED = enum.auto()


class Fit:
    """Wraps methods of one ``Trainer`` for one call of ``fit``.

    Each wrapper receives the original method as its first argument. Lightning calls the wrappers in
    this order, and ``_Phase`` lists the transitions that they cause::

        _setup_environment           Checks whether a saved state exists.
        _load_checkpoint             Withholds ckpt_path if it does.
        _setup                       Declares the items, and restores the callbacks.
            _setup_optimizers
        _register_signal_handlers
        _setup_data                  Creates the loader and its first iterator.
        _start_training              Restores the counters of the start of the saved epoch.
        for each epoch:
            _start_epoch             Restores the schedulers and other objects.
            _start_batches           Opens the loader, and restores the whole state.
            _run_batch, repeatedly   Counts the previous step, which may take a snapshot.
        _end_training                Saves the final state.

    ``FitResume`` does the restores of ``RESUMING``. ``_setup_data`` also runs in each epoch, to
    reload the loader if necessary, and during the setup if the loader is needed that early. With
    ``ModelParallelStrategy``, ``_load_checkpoint`` follows ``_setup``.

    Args:
        trainer: The ``Trainer``.
        handle: Its ``State``.
        check: Raises an exception if a setting is not supported. It is called after the ``setup``
            hooks.
        declared_world_size: See :class:`BatchSettings`.
        replay: Whether a resume loads the consumed batches again.
    """

    # Set by `_setup_environment`, because it needs the saved plan of the training.
    _settings: BatchSettings
    # Set when the phase `SETTING_UP` ends.
    _loops: TrainerLoops
    # Set when the phase `RESUMING` starts.
    _resume: FitResume

    def __init__(
        self,
        trainer: Any,
        handle: TrainerHandle,
        check: Callable[[], None],
        declared_world_size: int | None,
        *,
        replay: bool,
    ) -> None:
        self._trainer = trainer
        self._handle = handle
        self._check_settings = check
        self._replay = replay
        self._declared_world_size = declared_world_size
        self._files = CheckpointFiles(trainer)
        self._logs = CsvLogs(trainer, lambda: self._phase is _Phase.RESUMING)
        # Predicts the phase `RESUMING` for the wrappers that run before `_loops` exists.
        self._has_saved_state = False
        self._steps = StepReporter(trainer)
        self._tracker = PositionTracker(trainer, self._warn)
        self._checkpoint_argument = CheckpointArgument(trainer, self._files)
        self._state = TrainerState(trainer, self._files, self._logs, self._position, self._warn)
        self._metrics = MetricReporter(trainer)
        self._stack = ExitStack()
        self._phase = _Phase.SETTING_UP

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Wrap the methods in this context."""
        strategy_wrappers: dict[str, Callable[..., Any]] = {
            "setup": self._setup,
            "setup_environment": self._setup_environment,
            "setup_optimizers": self._setup_optimizers,
            "training_step": self._metrics.training_step,
        }
        # By the keys of `_compat.METHODS`.
        loop_wrappers: dict[str, Callable[..., Any]] = {
            "load_checkpoint": self._load_checkpoint,
            "register_signal_handlers": self._register_signal_handlers,
            "setup_data": self._setup_data,
            "start_training": self._start_training,
            "start_epoch": self._start_epoch,
            "start_batches": self._start_batches,
            "run_batch": self._run_batch,
            "end_training": self._end_training,
        }
        with self._stack as stack:
            for method, wrapper in strategy_wrappers.items():
                stack.enter_context(wrapped(self._trainer.strategy, method, wrapper))
            for name, path in _compat.METHODS.items():
                owner, method = _compat.owner_and_name(self._trainer, path)
                stack.enter_context(wrapped(owner, method, loop_wrappers[name]))
            stack.enter_context(
                wrapped(self._trainer, "save_checkpoint", self._steps.save_checkpoint)
            )

            yield
            self._files.finish()
            if self._phase is not _Phase.SETTING_UP:
                # Lightning skips its loop if the limits leave nothing to train.
                self._loops.stop_early()

    def _start_loops_once(self) -> None:
        """Search for a saved state, and enter the phase ``RESUMING`` if there is one.

        This is collective. It runs in ``_setup``, or earlier if the script makes Lightning open the
        loader before that.
        """
        if self._phase is not _Phase.SETTING_UP:
            return
        # Lightning's hooks need not load everything that they save.
        self._handle.skip_restore_check("trainer")
        self._loops = self._handle.start(model=self._trainer.strategy.model, trainer=self._state)
        self._stack.callback(self._loops.close)
        if self._loops.has_saved_state():
            self._resume = FitResume(self._trainer, self._state, self._loops)
            self._phase = _Phase.RESUMING
        else:
            self._phase = _Phase.STARTING

    def _setup_environment(self, original: Callable[[], None]) -> None:
        original()
        self._has_saved_state = self._handle.prepare()
        self._settings = BatchSettings(self._trainer, self._handle, self._declared_world_size)
        self._stack.callback(self._settings.restore)
        self._settings.estimate_accumulation()
        allow_existing_config_file(self._trainer, has_saved_state=self._has_saved_state)

    def _setup_optimizers(self, original: Callable[[Any], None], trainer: Any) -> None:
        if self._settings.is_resized and self._has_saved_state:
            # A scheduler may depend on the accumulation, which in turn depends on the loader's
            # batch size.
            _compat.create_training_loader(trainer)
        original(trainer)

    def _load_checkpoint(
        self, original: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        self._checkpoint_argument.load(
            lambda chosen: original(chosen, *args, **kwargs),
            path,
            has_saved_state=self._has_saved_state,
        )

    def _declare_held_modules(self) -> None:
        owners = self._state.owners_of_modules()
        held = HeldModules(
            owners,
            self._handle.declared_items,
            self._warn,
            self._loops.report_difference,
        )
        self._handle.declare(held_modules=held)
        self._handle.skip_restore_check("held_modules")  # It reports differences itself.

    def _setup(self, original: Callable[[Any], None], trainer: Any) -> None:
        """Declare the model and the optimizers, once the strategy has created them."""
        self._check_settings()
        original(trainer)
        optimizers = self._steps.record_optimizers()
        self._handle.declare(model=trainer.strategy.model, **optimizers)

        self._start_loops_once()
        resumes = self._loops.restore_counters(["trainer"])
        self._files.install(self._stack, resumes=resumes)
        if resumes:
            self._logs.install(self._stack, saved=self._state.saved["csv_logs"])
            self._state.load_callbacks()
        else:
            self._logs.install(self._stack, saved=())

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

    def _register_signal_handlers(self, original: Callable[[], None]) -> None:
        """Keep the previous SIGTERM handler.

        Lightning's handler blocks in a collective, and then exits as if training had succeeded.
        """
        previous = signal.getsignal(signal.SIGTERM)
        original()
        if previous is not None and signal.getsignal(signal.SIGTERM) is not previous:
            signal.signal(signal.SIGTERM, previous)

    def _setup_data(self, original: Callable[[], None]) -> None:
        """Adapt the batch settings to the training loader, and intercept its first iterator."""
        loaders: list[Any] = []

        def intercept(process: Callable[[Any], Any], loader: Any) -> Any:
            if loaders:
                raise UsageError(
                    "reknit.lightning.attach supports only one training loader",
                    hint=(
                        "combine the datasets in one loader, for example with StackDataset or "
                        "ConcatDataset"
                    ),
                )
            loaders.append(process(loader))
            self._settings.adapt_to(loaders[0])
            return InterceptedLoader(loaders[0], self._open_loader)

        with (
            wrapped(self._trainer.strategy, "process_dataloader", intercept),
            self._settings.creating_loader(),
        ):
            original()
        if loaders:
            _compat.set_training_loader(self._trainer, loaders[0])

    def _start_training(self, original: Callable[[], None]) -> None:
        """Check ``ckpt_path``, and run the hooks for the start of training."""
        if self._phase is _Phase.RESUMING:
            self._start_resumed_training(original)
            return
        self._checkpoint_argument.check_new_run()
        self._files.protect_later(self._stack, self._loops, resumes=False)
        self._settings.start_training()
        original()
        self._declare_held_modules()

    def _start_resumed_training(self, original: Callable[[], None]) -> None:
        position = self._resume.position
        self._checkpoint_argument.check_resume(position["initial_path"], self._loops.report)
        self._settings.start_training()
        self._resume.rewind_counters()
        self._files.protect_later(self._stack, self._loops, resumes=True)
        original()
        self._declare_held_modules()
        self._loops.start()
        if position["has_ended"]:
            self._resume.restore_ended_fit()
            self._phase = _Phase.TRAINING

    def _start_epoch(self, original: Callable[[], None]) -> None:
        """Report the start of an epoch to ``State``, and then run the hooks of that epoch."""
        loops = self._loops
        if self._phase is _Phase.BEFORE_FIRST_EPOCH:
            # `_open_loader` has started this epoch already, but its hooks run only now.
            loops.mark_epoch_start()
            self._phase = _Phase.TRAINING
        else:
            loops.end_epoch()
            loops.start_epoch()
        if self._phase is _Phase.RESUMING:  # This phase lasts until `_start_batches`.
            self._resume.restore_objects()
        original()

    def _start_batches(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Open the loader for an epoch. On a resume, continue at the saved batch."""
        if _compat.prefetched_batches(fetcher) is None:
            raise UsageError(
                "reknit.lightning.attach does not support a training_step that takes "
                "dataloader_iter",
                hint="let training_step take a batch",
            )
        self._settings.check_accumulation()

        # Lightning keeps the iterator of `_setup_data` only for the first epoch of this `fit`, and
        # only if that is epoch 0 or continues from `ckpt_path`.
        is_first_epoch = not self._tracker.has_started_batches
        reuses_iterator = is_first_epoch and (
            self._trainer.current_epoch == 0 or self._trainer.ckpt_path is not None
        )
        self._tracker.record_fetcher(fetcher)
        [loader] = _compat.training_loaders(self._trainer)
        with intercepting(self._trainer, loader, self._open_loader):
            original(fetcher)
        if self._phase is _Phase.RESUMING:
            self._resume.continue_epoch(loader, fetcher, self._open_batches)
            self._phase = _Phase.TRAINING
        elif reuses_iterator and not _compat.prefetched_batches(fetcher):
            # Hooks have run since `_setup_data` created the iterator. They may have drawn from the
            # generators that the sampler is about to use.
            self._loops.mark_first_batch()

    def _run_batch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Count the previous step, whose validation and saves are now complete, and run a batch."""
        self._metrics.report_new()
        self._settings.check_accumulation()
        self._settings.schedule_validation()

        self._files.release_later(before_step=self._trainer.global_step)
        self._steps.start_batch(self._loops)
        original(fetcher)

    def _end_training(self, original: Callable[[], None]) -> None:
        """Count the last step and write the final checkpoint, before ``on_train_end`` runs."""
        if self._phase is _Phase.RESUMING:
            raise UsageError(
                "the saved state is beyond max_epochs or max_steps",
                hint="raise the limit, or start a new run with --resume never",
            )
        self._phase = _Phase.ENDED
        self._metrics.report_new()
        self._files.end_training()
        self._steps.finish(self._loops)
        original()

    def _open_loader(self, loader: Any) -> Iterator[Any]:
        """Return an iterator for Lightning, or an empty one if a resume is going to replace it."""
        self._start_loops_once()
        loops = self._loops
        if self._phase is _Phase.RESUMING:
            return placeholder_iterator(loader)

        if self._phase is _Phase.STARTING:
            loops.start()
            loops.start_epoch()
            self._phase = _Phase.BEFORE_FIRST_EPOCH
        else:
            # Lightning opens a loader twice after it has reloaded it, so the loop over the previous
            # iterator may still be open.
            loops.end_epoch()
        return self._open_batches(loader)

    def _open_batches(self, loader: Any) -> Iterator[Any]:
        self._tracker.record_loader(loader)
        return self._loops.open_batches(
            loader, replay=self._replay, fetches_ahead=skipping.length(loader) is None
        )

    def _position(self) -> FitPosition:
        return self._tracker.position(
            self._checkpoint_argument.initial_path, has_ended=self._phase is _Phase.ENDED
        )

    def _warn(self, reason: str) -> None:
        self._loops.warn(reason)
