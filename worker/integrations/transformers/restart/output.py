"""Lets rank 0 copy ``output_dir``, and also the first rank of each node that has another disk."""

from __future__ import annotations

import fcntl
import os
from typing import Any

import xxhash

from reknit.job.run.lifecycle import REPEAT_AFTER_TRAINING, describe_abandoned_copy
from reknit.worker.integrations.transformers.output_copy import OutputCopy
from reknit.worker.integrations.transformers.output_location import OutputLocation
from reknit.worker.process import agent_channel, os_exit, script_runner
from reknit.worker.process.lock_files import open_lock_file
from reknit.worker.restart.loops.trainer_loops import TrainerLoops
from reknit.worker.restart.session import Session
from reknit.worker.state.output import copier


class RankOutput:
    """The copy of one training. All ranks call the constructor and each method together.

    Attributes:
        is_copied: Whether the training has a copy.
    """

    def __init__(self, trainer: Any, loops: TrainerLoops) -> None:
        self._trainer = trainer
        self._session = session = loops.session
        self._group = group = session.group
        self._copy = copy = OutputCopy(
            trainer,
            session.context,
            lambda: session.attached.generation,
            lambda: session.checkpoints.event_log,
        )
        node = session.context.node
        own = OutputLocation.of(trainer.args.output_dir, node)
        main = group.broadcast(own, OutputLocation, source=0)
        if group.rank == 0:
            writes = copy.is_needed(own)
        else:
            writes = os.environ.get("LOCAL_RANK") == "0" and main.is_missing_on(node)
        writers = {rank for rank, each in enumerate(group.all_gather(writes, bool)) if each}
        self._has_separate_nodes = bool(writers - {0})
        self.is_copied = bool(writers) and copy.is_possible()
        if not self.is_copied:
            if writers and group.rank == 0:
                copy.warn_of_unshared()
            return

        end = _ScriptEnd.of(session)
        end.is_training = True
        end.writers |= writers | {0}
        pending = agent_channel.CopyChanged(describe_abandoned_copy(node))
        # The other parts belong to the claim of rank 0, so they start afterward.
        for has_turn in (group.rank == 0, writes and group.rank != 0):
            if has_turn:
                copy.start(own, part=group.rank, parts=len(end.writers))
                agent_channel.send(session.socket, pending)
            group.barrier()  # Unlike the script's next collective, this waits long enough.

    def after_save(self) -> None:
        """Copy a checkpoint. Only this method may be called on a single rank, as the Trainer's."""
        trainer, group = self._trainer, self._group
        state = trainer.state
        # In this case, the Trainer's save has had a barrier too.
        is_collective = self.is_copied and state.best_global_step
        is_collective = is_collective and trainer.args.save_strategy != "no"
        if is_collective:
            self._adopt_best()
            group.barrier()  # The other ranks of this node have now written their files.
        self._copy.after_save()
        if is_collective:
            group.barrier()

    def _adopt_best(self) -> None:
        """A Trainer ignores a best checkpoint whose directory is missing on its own node."""
        state = self._trainer.state
        if self._has_separate_nodes:
            best = state.best_model_checkpoint
            state.best_model_checkpoint = self._group.broadcast(best, str | None, source=0)

    def obtain_best(self) -> bool:
        """Give each node that needs it the best checkpoint, and return whether this one lacked it.

        Raises:
            CheckpointError: On all ranks, if that fails on one.
        """
        copy, group = self._copy, self._group
        if not self.is_copied:
            return False
        self._adopt_best()
        trainer = self._trainer
        is_loaded = trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint
        is_for_all = self._has_separate_nodes and is_loaded
        with group.failing_together():
            if is_for_all:
                copy.store_best()
        with group.failing_together():
            return copy.fetch_best() if is_for_all else group.rank == 0 and copy.obtain_best()

    def end_training(self) -> None:
        """Record that the Trainer saves no further checkpoint."""
        if self.is_copied:
            self._copy.end_training()
            _ScriptEnd.of(self._session).is_training = False


class _ScriptEnd:
    """Completes the copy when the scripts of this node's ranks have ended.

    Each rank has a shared lock until then, which also ends if its process dies.
    """

    _current: _ScriptEnd | None = None

    def __init__(self, session: Session) -> None:
        self.is_training = False
        self.writers: set[int] = set()  # The ranks that copy files of any training.
        self._session = session
        context = session.context
        name = f"{context.job}/{context.run}/{context.node}".encode(errors="surrogateescape")
        self._offset = xxhash.xxh3_64_intdigest(name) >> 2  # An offset has fewer than 64 bits.
        self._file = open_lock_file("running scripts")
        self._lock(fcntl.LOCK_SH)
        script_runner.awaits_exit_handlers = True  # Also on a rank that copies nothing itself.
        script_runner.exit_handlers.append(self._on_script_end)
        os_exit.before_success(lambda: self._finish(0))

    @classmethod
    def of(cls, session: Session) -> _ScriptEnd:
        cls._current = cls._current or cls(session)
        return cls._current

    def _lock(self, operation: int) -> None:
        fcntl.lockf(self._file, operation, 1, self._offset)

    def _on_script_end(self, exit_code: int) -> None:
        script_runner.at_exit(self._finish, exit_code)

    def _finish(self, exit_code: int) -> None:
        error = self._complete_copy(exit_code)
        agent_channel.notify(self._session.socket, agent_channel.CopyChanged(error))

    def _complete_copy(self, exit_code: int) -> str | None:
        session = self._session
        self._lock(fcntl.LOCK_UN)
        # After a failure in a training, the restart is more urgent.
        if copier.current is None or session.agent.has_stopped or (exit_code and self.is_training):
            return None
        if exit_code == 0:
            self._lock(fcntl.LOCK_EX)
            self._lock(fcntl.LOCK_UN)
        error = copier.current.finish(has_succeeded=exit_code == 0)
        return f"{error}; {REPEAT_AFTER_TRAINING}" if error and exit_code == 0 else None
