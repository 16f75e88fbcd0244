"""Keeps repeated steps from replacing a file such as ``last.ckpt`` with an earlier step."""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from fsspec.core import url_to_fs

from reknit.worker.integrations.own_checkpoints import report_later_checkpoint
from reknit.worker.state.loops.trainer_loops import TrainerLoops

_REPEATED_SUFFIX = ".repeated"


class _Save(NamedTuple):
    step: int
    run: str


class LaterCheckpoints:
    """The checkpoints that an earlier attempt has saved after the current step.

    The name of a file need not contain its step, so rank 0 records each save in a hidden file until
    the ``fit`` returns. While ``last.ckpt`` is ahead of the Trainer, saves and removals apply to
    ``last.ckpt.repeated``. That file takes its place if the Trainer passes the step without saving
    again, as it may after an inexact resume.

    The constructor is collective, and all ranks must make the same calls.
    """

    def __init__(self, trainer: Any, loops: TrainerLoops, directory: str) -> None:
        self._trainer = trainer
        self._loops = loops
        self._record = f"{directory}/.reknit-{loops.training_name}.json"
        saves = self._read() if trainer.is_global_zero else {}
        self._saves: dict[str, _Save] = trainer.strategy.broadcast(saves)
        # The files of earlier attempts that this attempt has neither saved again nor passed.
        self._inherited = set(self._saves)

        if loops.follows_rollback and self._saves:
            self.release()
            self._saves.clear()
            self.remove_record()
        later = [(save.step, path) for path, save in self._saves.items() if self._is_later(path)]
        if later:
            _, latest = max(later)
            report_later_checkpoint(trainer.global_step, latest, loops.report)

    def own_paths(self) -> list[str]:
        """Return the later checkpoints that this run has written."""
        return [
            path
            for path, save in self._saves.items()
            if self._is_later(path) and save.run == self._loops.run
        ]

    def prepare_save(self, path: str) -> str:
        """Record a save, and return the path to write."""
        if self._is_later(path):
            return path + _REPEATED_SUFFIX
        self._forget(path)
        self._saves[path] = _Save(self._trainer.global_step, self._loops.run)
        self._write()
        return path

    def prepare_removal(self, path: str) -> str:
        """Return the path to remove."""
        if self._is_later(path):
            return path + _REPEATED_SUFFIX
        self._forget(path)
        return path

    def release(self, before_step: float = math.inf) -> None:
        """Complete the diverted saves to the files whose steps precede ``before_step``."""
        passed = {path for path in self._inherited if self._saves[path].step < before_step}
        self._inherited -= passed
        if not self._trainer.is_global_zero:
            return
        for path in passed:
            if _exists(path + _REPEATED_SUFFIX):
                _replace(path + _REPEATED_SUFFIX, path)

    def end_training(self) -> None:
        """Complete all diverted saves, because the script may now load them by their names.

        A file whose step the training has not reached is kept under another name.
        """
        for path in sorted(filter(self._is_later, self._inherited)):
            if self._trainer.is_global_zero and _exists(path + _REPEATED_SUFFIX) and _exists(path):
                kept = f"{path}.step-{self._saves[path].step}"
                _replace(path, kept)
                self._loops.report(f"training has ended before {path}, which is kept as {kept}")
                self._saves[path] = _Save(self._trainer.global_step, self._loops.run)
                self._write()
        self.release()

    def remove_record(self) -> None:
        """Remove the hidden file."""
        if self._trainer.is_global_zero:
            with suppress(OSError):
                _remove(self._record)

    def _is_later(self, path: str) -> bool:
        step: int = self._trainer.global_step
        return path in self._inherited and self._saves[path].step > step

    def _forget(self, path: str) -> None:
        if path in self._inherited and self._trainer.is_global_zero:
            _remove(path + _REPEATED_SUFFIX)
        self._inherited.discard(path)
        self._saves.pop(path, None)

    def _write(self) -> None:
        if self._trainer.is_global_zero:
            filesystem, record = url_to_fs(self._record)
            with suppress(OSError):  # The Trainer's own save reports a failure of the storage.
                filesystem.makedirs(record.rpartition("/")[0], exist_ok=True)
                filesystem.pipe_file(f"{record}.partial", msgspec.json.encode(self._saves))
                filesystem.mv(f"{record}.partial", record)

    def _read(self) -> dict[str, _Save]:
        filesystem, record = url_to_fs(self._record)
        try:
            saves = msgspec.json.decode(filesystem.cat_file(record), type=dict[str, _Save])
            return {path: save for path, save in saves.items() if _exists(path)}
        except (OSError, msgspec.DecodeError):
            return {}  # A resume from memory must not depend on this storage.


def _exists(path: str) -> bool:
    filesystem, local = url_to_fs(path)
    return bool(filesystem.lexists(local))


def _replace(source: str, target: str) -> None:
    filesystem, local_target = url_to_fs(target)
    if filesystem.isdir(local_target):  # A file is replaced atomically, so a kill cannot lose it.
        _remove(target)
    filesystem.mv(url_to_fs(source)[1], local_target, recursive=True)


def _remove(path: str) -> None:
    filesystem, local = url_to_fs(path)
    if Path(path).is_symlink():  # fsspec cannot remove a link to a directory.
        Path(path).unlink()
    elif filesystem.exists(local):
        filesystem.rm(local, recursive=True)
