"""Makes a ``ModelCheckpoint`` write the same files as in a run without failures."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from reknit.worker.integrations.wrapping import wrapped
from reknit.worker.state.loops.trainer_loops import TrainerLoops

from . import _compat
from .later_checkpoints import LaterCheckpoints

_REQUEUE_PREFIX = "hpc_ckpt_"
"""Under Slurm, Lightning writes such a file before a requeue, and selects it even if the script
passes no path.
"""


class CheckpointFiles:
    """Tracks which checkpoint files exist at the current step.

    Suppose that a run takes a snapshot at step 90, writes ``step=100.ckpt``, and fails. The resumed
    run repeats step 100, where ``ModelCheckpoint`` would find that file and write
    ``step=100-v1.ckpt``. To prevent this, the snapshot includes the paths that existed at step 90,
    and a resumed callback's ``file_exists`` consults those paths instead of the disk.

    Each ``fit`` creates an instance, and calls :meth:`install` during its setup. :meth:`read` runs
    for each snapshot, and :meth:`load` on a resume.

    Args:
        trainer: The ``Trainer``, before ``fit`` has chosen the directories.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._package = _compat.package_of(trainer)
        # The state keys of the callbacks for which the script has chosen a directory.
        self._keys_with_explicit_directory = {
            callback.state_key for callback in self._callbacks() if callback.dirpath is not None
        }
        self._paths: set[str] = set()
        self._later: LaterCheckpoints | None = None

    def install(self, stack: ExitStack, *, resumes: bool) -> None:
        """Start to track the files until ``stack`` is closed. This is collective."""
        strategy = self._trainer.strategy
        stack.enter_context(wrapped(strategy, "save_checkpoint", self._save))
        stack.enter_context(wrapped(strategy, "remove_checkpoint", self._remove))
        # Another plugin may write asynchronously, or to another place.
        if type(strategy.checkpoint_io) is self._package.plugins.TorchCheckpointIO:
            stack.enter_context(
                wrapped(strategy.checkpoint_io, "save_checkpoint", _save_atomically)
            )

        if resumes:
            for callback in self._callbacks():
                stack.enter_context(wrapped(callback, "file_exists", self._exists))
        else:
            paths: set[str] = set()
            if self._trainer.is_global_zero:
                for callback in self._callbacks():
                    paths.update(_existing_checkpoints(callback))
            self._paths = strategy.broadcast(paths)

    def protect_later(self, stack: ExitStack, loops: TrainerLoops, *, resumes: bool) -> None:
        """Protect the files after the step at which training starts. This is collective."""
        callbacks = self._callbacks()
        if not callbacks or loops.is_skipped:
            return
        self._later = LaterCheckpoints(self._trainer, loops, os.fspath(callbacks[0].dirpath))
        # Without a saved state, `install` has taken this run's files for those of another run.
        unwritten = [] if resumes else self._later.own_paths()
        self._paths.difference_update(map(_normalized, unwritten))
        for callback in callbacks:
            if unwritten:
                stack.enter_context(wrapped(callback, "file_exists", self._exists))
            if callback.save_last == "link":
                stack.enter_context(wrapped(callback, _compat.LINK_METHOD, self._link))

    def release_later(self, before_step: int) -> None:
        """Stop protecting the files whose steps precede ``before_step``."""
        if self._later is not None:
            self._later.release(before_step)

    def end_training(self) -> None:
        """Stop protecting all files."""
        if self._later is not None:
            self._later.end_training()

    def finish(self) -> None:
        """Leave only the Trainer's files, because the ``fit`` has succeeded."""
        if self._later is not None:
            self._later.remove_record()

    def read(self) -> dict[str, Any]:
        """Return the paths of the files, and what the callbacks' own states omit."""
        return {
            "paths": self._paths,
            "directories": {callback.state_key: callback.dirpath for callback in self._callbacks()},
            "attributes": {
                callback.state_key: _compat.read_checkpoint_callback(callback)
                for callback in self._callbacks()
            },
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`read`.

        It must be called before the callbacks load their own states.
        """
        self._paths = set(saved["paths"])
        for callback in self._callbacks():
            key = callback.state_key
            # A logger chooses a new version directory in each process, and the callback would then
            # forget its scores.
            if key not in self._keys_with_explicit_directory:
                callback.dirpath = saved["directories"].get(key, callback.dirpath)
            for name, value in saved["attributes"].get(key, {}).items():
                setattr(callback, name, value)

    def is_latest(self, path: str) -> bool:
        """Return whether a file is ``last.ckpt`` or the newest in a directory of the Trainer.

        A script that passes such a file as ``ckpt_path`` intends to continue the run, so reknit may
        resume from its saved state instead. An older file may be a deliberate rollback.
        """
        filesystem, local = url_to_fs(path)
        if not self._is_in_own_directory(local) or not filesystem.exists(local):
            return False

        file = Path(local)
        last_names = tuple(callback.CHECKPOINT_NAME_LAST for callback in self._callbacks())
        if file.name.startswith(last_names):
            return True

        times = {}
        for entry in filesystem.ls(posixpath.dirname(local), detail=False):
            other = Path(entry)
            if other.suffix == file.suffix and not other.name.startswith(last_names):
                times[other.name] = filesystem.modified(entry)
        return bool(times[file.name] == max(times.values()))

    def _is_in_own_directory(self, path: str) -> bool:
        directories = {_normalized(callback.dirpath) for callback in self._callbacks()}
        directories.update(map(posixpath.dirname, self._paths))
        if Path(path).name.startswith(_REQUEUE_PREFIX):
            directories.add(_normalized(self._trainer.default_root_dir))
        resolved = {os.path.realpath(directory) for directory in directories}
        return os.path.realpath(posixpath.dirname(path)) in resolved

    def _callbacks(self) -> list[Any]:
        return [
            callback
            for callback in self._trainer.callbacks
            if isinstance(callback, self._package.callbacks.ModelCheckpoint)
        ]

    def _save(
        self, save: Callable[..., None], checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any
    ) -> None:
        save(checkpoint, self._prepare_save(filepath), *args, **kwargs)
        self._paths.add(_normalized(filepath))

    def _link(self, link: Callable[..., None], trainer: Any, filepath: str, linkpath: str) -> None:
        is_same_file = filepath == linkpath  # Lightning then creates no link.
        link(trainer, filepath, linkpath if is_same_file else self._prepare_save(linkpath))

    def _prepare_save(self, path: Any) -> Any:
        # The script may read a file that it saves itself, so only the callbacks' are diverted.
        is_from_callback = any(
            path in (callback.best_model_path, callback.last_model_path, *callback.best_k_models)
            for callback in self._callbacks()
        )
        if self._later is None or not is_from_callback:
            return path
        return self._later.prepare_save(path)

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        remove(filepath if self._later is None else self._later.prepare_removal(filepath))
        self._paths.discard(_normalized(filepath))

    def _exists(self, _original: object, filepath: Any, _trainer: object) -> bool:
        return _normalized(filepath) in self._paths


def _normalized(path: Any) -> str:
    _, without_protocol = url_to_fs(os.fspath(path))
    return str(without_protocol)


def _existing_checkpoints(callback: Any) -> Iterable[str]:
    filesystem, directory = url_to_fs(os.fspath(callback.dirpath))
    depth = 1
    if callback.filename:
        depth += callback.filename.count("/")
    paths = filesystem.find(directory, maxdepth=depth, withdirs=True)
    return [path for path in paths if path.endswith(callback.FILE_EXTENSION)]


def _save_atomically(
    save: Callable[..., None], checkpoint: Any, path: Any, *args: Any, **kwargs: Any
) -> None:
    """Write a local checkpoint under a temporary name in its directory, and then rename it.

    Lightning moves the file from the temporary directory, which is not atomic across file systems.
    """
    filesystem, local = url_to_fs(os.fspath(path))
    if not isinstance(filesystem, LocalFileSystem):
        save(checkpoint, path, *args, **kwargs)
        return
    partial = Path(f"{local}.partial")
    save(checkpoint, partial, *args, **kwargs)
    partial.replace(local)
