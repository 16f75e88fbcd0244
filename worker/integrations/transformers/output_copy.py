"""Copies a Trainer's ``output_dir`` to the job's directory. See docs/design/integrations.md."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME

from reknit._utils.errors import CheckpointError, ReknitError
from reknit.checkpoint.outputs.index import Retention, checkpoint_step
from reknit.checkpoint.storage import call_within
from reknit.config.child_process_env import WorkerContext
from reknit.worker.integrations.trainers import wrap
from reknit.worker.process import script_runner
from reknit.worker.process.script_misuse import print_notice, warn_once
from reknit.worker.state.output import copier
from reknit.worker.state.output.copier import Copier, Stage
from reknit.worker.state.output.mirror import Directory, Mirror, store_of

from .output_directories import announce, cover_saved_models, find_directory, saving_model
from .output_location import OutputLocation, needs_copy

_RESPONSE_TIMEOUT = 15.0  # A job can resume from memory during an outage of its storage.
# The longest pause of a training. The collectives of its other ranks must not time out.
_MAX_PAUSE = 240.0


class OutputCopy:
    """The share of this process in the copy of one training. It has none until `start`.

    Args:
        generation: Returns the current generation.
        event_log: Returns the ID of the event log that controls this process, on any thread.
    """

    def __init__(
        self,
        trainer: Any,
        context: WorkerContext,
        generation: Callable[[], int],
        event_log: Callable[[], str],
    ) -> None:
        self._trainer = trainer
        self._context = context
        self._generation = generation
        self._event_log = event_log
        self._directory: Directory | None = None
        self._parts = 1
        self._saved_steps: set[int] = set()  # The checkpoints that this process has written.
        self._max_pause = min(_MAX_PAUSE, context.stuck_after / 2 or _MAX_PAUSE)
        wrap(trainer, "save_model", self._save_model)

    @property
    def is_started(self) -> bool:
        """Whether this process copies the files of its node."""
        return self._directory is not None

    def is_needed(self, own: OutputLocation) -> bool:
        """On the main process, return whether to copy even if no other node lacks its directory."""
        context = self._context
        if needs_copy(own, context):
            return True
        with suppress(OSError, ReknitError):  # Another node has lacked it earlier.
            store = store_of(context)
            return bool(context.checkpoint_dir and call_within(store.writers, store))
        return False

    def is_possible(self) -> bool:
        """Return whether the job has a directory for the copy."""
        context = self._context
        has_directory = context.checkpoint_dir and not context.checkpoint_fault
        return bool(context.checkpoints and has_directory and not context.is_probe)

    def warn_of_unshared(self) -> None:
        """Print that a job of several nodes would need a copy."""
        if self._context.max_nodes > 1:
            warn_once(
                "output_dir",
                f"warning: the Trainer's output_dir {self._trainer.args.output_dir} is not shared, "
                "and a job without checkpoints does not copy it, so the result will be on one "
                f"node's disk (currently that of {self._context.node}), and is lost with that "
                "node; put output_dir on storage that all nodes share",
            )

    def start(self, own: OutputLocation, *, part: int = 0, parts: int = 1) -> None:
        """Take over the copy, and download the files to which the script may append."""
        trainer, context = self._trainer, self._context
        if copier.current is None:
            copier.current = Copier(Mirror(context, script_runner.started, self._event_log, part))
            script_runner.awaits_exit_handlers = True
            cover_saved_models()
        self._parts = parts
        is_new_run = not (trainer.state.global_step or context.resume or context.attempt)
        if self._directory is None:
            self._directory = find_directory(
                copier.current, trainer.args.output_dir, own, context, is_new_run=is_new_run
            )
            if part == 0:
                announce(copier.current, self._directory.local)
        started = self._request()
        if is_new_run and parts == 1:
            return  # There is nothing to download, and no other node waits for the claim.
        if started.reaches(Stage.CLAIMED, _RESPONSE_TIMEOUT):
            started.reaches(Stage.SAFE, self._max_pause)

    def _save_model(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self.is_started:
            return original(*args, **kwargs)
        path = args[0] if args else kwargs.get("output_dir")
        with saving_model(path or self._trainer.args.output_dir):
            return original(*args, **kwargs)

    def _request(self, *, has_ended: bool = False) -> Copier:
        assert copier.current
        assert self._directory
        limit = self._trainer.args.save_total_limit or 0
        retention = Retention(self._trainer.state.global_step, limit, self._best_step(), has_ended)
        copier.current.request(self._directory, retention, self._generation(), self._parts)
        return copier.current

    def _best_step(self) -> int | None:
        best = self._trainer.state.best_model_checkpoint
        return checkpoint_step(f"{Path(best).name}/") if best else None

    def after_save(self) -> None:
        """Start to copy a checkpoint, and wait if it has the best model.

        After the next step, no other node could compute that model again.
        """
        if not self.is_started:
            return
        step = self._trainer.state.global_step
        self._saved_steps.add(step)
        started = self._request()
        is_best = self._trainer.args.load_best_model_at_end and self._best_step() == step
        if is_best and not started.reaches(Stage.SAFE, self._max_pause):
            print_notice(
                f"warning: the training continues before the best model, of step {step}, has been "
                f"copied; until then, it is lost with node {self._context.node}"
            )

    def store_best(self) -> None:
        """Wait until the copy has this node's files of the best checkpoint."""
        if self.is_started:
            self._request().require(Stage.DONE if self._parts > 1 else Stage.SAFE)

    def fetch_best(self) -> bool:
        """Download the missing files of the best checkpoint, and return whether there were any.

        Raises:
            CheckpointError: If that fails. Call `store_best` first, or an older file could return.
        """
        if not self.is_started:
            return False
        assert copier.current
        best = self._trainer.state.best_model_checkpoint
        try:
            return copier.current.mirror.fetch(best, copier.current.directories)
        except (OSError, ReknitError) as error:
            raise CheckpointError(
                f"failed to download the best checkpoint {best}: {error}",
                hint="the training is saved; repeat the command when the checkpoint directory is "
                "available, and this node has free space",
            ) from error

    def obtain_best(self) -> bool:
        """Call `store_best` and `fetch_best` if only this process needs the best checkpoint."""
        step = self._best_step()
        has_saved_best = step is None or (step in self._saved_steps and self._parts == 1)
        if not self.is_started or has_saved_best:
            return False
        try:
            self.store_best()
            return self.fetch_best()
        except CheckpointError:
            # An outage must not keep the script from saving a model that is on its disk.
            if Path(self._trainer.state.best_model_checkpoint, TRAINER_STATE_NAME).exists():
                return False
            raise

    def end_training(self) -> None:
        """Apply the Trainer's final limit to the checkpoints that only the copy has."""
        if self.is_started:
            self._request(has_ended=True)
