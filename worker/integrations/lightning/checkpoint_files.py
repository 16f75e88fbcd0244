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

from . import _compat
from .wrapping import wrapped

_REQUEUE_PREFIX = "hpc_ckpt_"
"""Under Slurm, Lightning writes such a file before a requeue, and selects it even if the script
passes no path.
"""


class CheckpointFiles:
    """Tracks which checkpoint files exist at the current step.

    A failed attempt may have written files after the snapshot. ``ModelCheckpoint`` must overwrite
    these files when it repeats the saves, instead of appending ``-v1`` to their names.

    Args:
        trainer: The ``Trainer``, before ``fit`` has chosen the directories.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._package = trainer, _compat.package_of(trainer)
        self._has_own_directory = {
            one.state_key for one in self._callbacks() if one.dirpath is not None
        }
        self._paths: set[str] = set()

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
            callbacks = self._callbacks() if self._trainer.is_global_zero else []
            self._paths = strategy.broadcast(
                {path for callback in callbacks for path in _existing(callback)}
            )

    def read(self) -> dict[str, Any]:
        """Return the paths of the files, and what the callbacks' own states omit."""
        return {
            "paths": self._paths,
            "directories": {one.state_key: one.dirpath for one in self._callbacks()},
            "attributes": {
                one.state_key: _compat.read_checkpoint_callback(one) for one in self._callbacks()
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
            if key not in self._has_own_directory:
                callback.dirpath = saved["directories"].get(key, callback.dirpath)
            for name, value in saved["attributes"].get(key, {}).items():
                setattr(callback, name, value)

    def is_latest(self, path: str) -> bool:
        """Return whether a file is ``last.ckpt`` or the newest checkpoint in one of the Trainer's directories."""
        filesystem, local = url_to_fs(path)
        callbacks = self._callbacks()
        directories = {_normalized(one.dirpath) for one in callbacks} | {
            posixpath.dirname(one) for one in self._paths
        }
        if Path(local).name.startswith(_REQUEUE_PREFIX):
            directories.add(_normalized(self._trainer.default_root_dir))
        directory = posixpath.dirname(local)
        if os.path.realpath(directory) not in map(
            os.path.realpath, directories
        ) or not filesystem.exists(local):
            return False
        last_names = tuple(one.CHECKPOINT_NAME_LAST for one in callbacks)
        if Path(local).name.startswith(last_names):
            return True
        times = {
            Path(other).name: filesystem.modified(other)
            for other in filesystem.ls(directory, detail=False)
            if Path(other).suffix == Path(local).suffix
            and not Path(other).name.startswith(last_names)
        }
        return bool(times[Path(local).name] == max(times.values()))

    def _callbacks(self) -> list[Any]:
        return [
            one
            for one in self._trainer.callbacks
            if isinstance(one, self._package.callbacks.ModelCheckpoint)
        ]

    def _save(
        self, save: Callable[..., None], checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any
    ) -> None:
        save(checkpoint, filepath, *args, **kwargs)
        self._paths.add(_normalized(filepath))

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        remove(filepath)
        self._paths.discard(_normalized(filepath))

    def _exists(self, _original: object, filepath: Any, _trainer: object) -> bool:
        return _normalized(filepath) in self._paths


def _normalized(path: Any) -> str:
    return str(url_to_fs(os.fspath(path))[1])


def _existing(callback: Any) -> Iterable[str]:
    filesystem, directory = url_to_fs(os.fspath(callback.dirpath))
    depth = 1 + (callback.filename or "").count("/")
    paths = filesystem.find(directory, maxdepth=depth, withdirs=True)
    return [path for path in paths if path.endswith(callback.FILE_EXTENSION)]


def _save_atomically(
    save: Callable[..., None], checkpoint: Any, path: Any, *args: Any, **kwargs: Any
) -> None:
    """Lightning moves a file from the temporary directory.

    Between file systems, a kill can interrupt that move.
    """
    filesystem, local = url_to_fs(os.fspath(path))
    if not isinstance(filesystem, LocalFileSystem):
        save(checkpoint, path, *args, **kwargs)
        return
    partial = Path(f"{local}.partial")
    save(checkpoint, partial, *args, **kwargs)
    partial.replace(local)
