"""Makes a Trainer leave the same files as in a run without failures."""

from __future__ import annotations

import math
import os
import posixpath
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from reknit.checkpoint.storage import check_url
from reknit.worker.integrations.trainers import report_later_checkpoint, wrapped
from reknit.worker.restart.loops.trainer_loops import TrainerLoops
from reknit.worker.state.group import report

from . import _compat

_REPEATED = ".repeated"


class _Save(NamedTuple):
    step: int
    run: str


class CheckpointFiles:
    """The files of the ``ModelCheckpoint`` callbacks during one fit. All ranks make the same calls.

    Suppose that a run saves at step 100, fails, and resumes at step 90. There are two dangers:

    * At step 100, the callback would find ``step=100.ckpt`` and write ``step=100-v1.ckpt``. The
      state therefore includes the paths that exist at its step, and the callback consults those.
    * At step 95, it would replace ``last.ckpt`` with an earlier step. Rank 0 therefore keeps the
      step of each file in a hidden *record*. While a file is *later* than the Trainer, saves and
      removals apply to ``last.ckpt.repeated``. That file takes its place if the Trainer passes the
      step without saving again, as it may after an inexact resume.
    """

    def __init__(self, trainer: Any, stack: ExitStack) -> None:
        self._trainer = trainer
        self._stack = stack  # It removes the wrappers.
        # `fit` has not yet chosen the other directories.
        self._keys_with_explicit_directory = {
            callback.state_key for callback in self._callbacks if callback.dirpath is not None
        }
        self._paths: set[str] = set()
        self._is_explicit_resume = False
        self._found: set[str] = set()  # The files in the script's directories at the start.
        self._left_behind: set[str] = set()  # The files in the run's earlier directories.
        self._record = ""  # Its path, on the rank that writes it.
        self._saves: dict[str, _Save] = {}  # Its contents.
        # The steps of the earlier attempts' files that this one has neither saved again nor passed.
        self.inherited: dict[str, int] = {}

    @property
    def _callbacks(self) -> list[Any]:
        return _compat.callbacks(self._trainer, "ModelCheckpoint")

    @property
    def _writes_plain_files(self) -> bool:
        # Another plugin may write asynchronously, or to another place.
        plugins = _compat.package_of(self._trainer).plugins
        return type(self._trainer.strategy.checkpoint_io) is plugins.TorchCheckpointIO

    def _wrap(self, owner: object, method: str, wrapper: Callable[..., Any]) -> None:
        self._stack.enter_context(wrapped(owner, method, wrapper))

    # The files that exist at the current step

    def track(self, *, resumes: bool, is_explicit_resume: bool) -> None:
        """Start to track the files. This is collective."""
        self._is_explicit_resume = is_explicit_resume
        trainer = self._trainer
        strategy = trainer.strategy
        self._wrap(strategy, "save_checkpoint", self._save)
        self._wrap(strategy, "remove_checkpoint", self._remove)
        if self._writes_plain_files:
            self._wrap(strategy.checkpoint_io, "save_checkpoint", _save_atomically)
        if resumes:
            self._hide_untracked_files()
        if resumes and not is_explicit_resume:
            return
        if trainer.is_global_zero:
            for callback in self._callbacks:
                self._found |= _find_files(callback, callback.dirpath)
        self._found = strategy.broadcast(self._found)
        self._paths = set(self._found)

    def _hide_untracked_files(self) -> None:
        def exists(_original: object, filepath: Any, _trainer: object) -> bool:
            return _normalized(filepath) in self._paths

        for callback in self._callbacks:
            self._wrap(callback, "file_exists", exists)

    def _save(
        self, save: Callable[..., None], checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any
    ) -> None:
        save(checkpoint, self._prepare_save(filepath), *args, **kwargs)
        self._paths.add(_normalized(filepath))

    def _link(self, link: Callable[..., None], trainer: Any, filepath: str, linkpath: str) -> None:
        if filepath != linkpath:  # Otherwise, Lightning creates no link.
            linkpath = self._prepare_save(linkpath)
        link(trainer, filepath, linkpath)

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        # Lightning itself spares the files of another directory only on a local file system.
        if _normalized(filepath) in self._left_behind:
            return
        remove(self._prepare_change(filepath))
        self._paths.discard(_normalized(filepath))

    def state_dict(self) -> dict[str, Any]:
        """Return the paths of the files, and what the callbacks' own states omit."""
        attributes = {
            callback.state_key: _compat.read_checkpoint_callback(callback)
            for callback in self._callbacks
        }
        return {"paths": self._paths, "left_behind": self._left_behind, "attributes": attributes}

    def load_state_dict(self, saved: Mapping[str, Any], callback_states: Mapping[str, Any]) -> None:
        """Restore the state, and check and adapt the states that the callbacks load next."""
        self._paths = set(saved["paths"])
        self._left_behind = set(saved.get("left_behind", ()))  # Version 0.7.0 did not save them.
        for callback in self._callbacks:
            key = callback.state_key
            attributes = saved["attributes"].get(key, {})
            state = callback_states.get(key, {})
            # Lightning passes these paths to fsspec when it saves or removes a file.
            paths = [value for name, value in state.items() if name.endswith("_model_path")]
            for path in (*paths, *state.get("best_k_models", ()), *attributes.values()):
                check_url(str(path), trusted=[str(each.dirpath) for each in self._callbacks])
            # An implicit directory is restored, because a logger chooses a new version in each
            # process. With an explicit resume, the user may have chosen another root directory.
            may_move = self._is_explicit_resume or key in self._keys_with_explicit_directory
            for name in attributes.keys() & _compat.read_checkpoint_callback(callback):
                if name != "dirpath" or not may_move:
                    setattr(callback, name, attributes[name])
            if attributes.get("dirpath", callback.dirpath) != callback.dirpath:
                earlier = filter(None, (*paths, *state.get("best_k_models", ())))
                self._left_behind.update(map(_normalized, earlier))
                directory = posixpath.join(_normalized(callback.dirpath), "")
                self._paths.update(path for path in self._found if path.startswith(directory))
            # The callback would forget its scores if it noticed a change of its directory.
            if "dirpath" in state:
                state["dirpath"] = callback.dirpath

    def missing_best(self, *, has_ended: bool) -> str | None:
        """On rank 0, return a missing best checkpoint, unless a repeated step will replace it."""
        if not self._trainer.is_global_zero or not self._writes_plain_files:
            return None
        for callback in self._callbacks:
            best = callback.best_model_path
            with suppress(OSError):
                if callback.monitor and best and not _exists(best):
                    directory = best.rsplit("/", _depth(callback))[0]
                    if has_ended or _find_files(callback, directory) <= self._paths:
                        return str(best)
        return None

    def is_latest(self, path: str) -> bool:
        """Return whether a file is ``last.ckpt`` or the latest in a directory of the Trainer."""
        filesystem, local = url_to_fs(path)
        file, directory = Path(local), posixpath.dirname(local)
        own_directories = {_normalized(callback.dirpath) for callback in self._callbacks}
        own_directories.update(map(posixpath.dirname, self._paths))
        # Under Slurm, Lightning writes such a file before a requeue, and selects it even if the
        # script passes no path.
        if file.name.startswith("hpc_ckpt_"):
            own_directories.add(_normalized(self._trainer.default_root_dir))
        is_own = os.path.realpath(directory) in map(os.path.realpath, own_directories)
        if not is_own or not filesystem.exists(local):
            return False
        last_names = tuple(callback.CHECKPOINT_NAME_LAST for callback in self._callbacks)
        return file.name.startswith(last_names) or filesystem.modified(local) == max(
            filesystem.modified(other)
            for other in filesystem.ls(directory, detail=False)
            if Path(other).suffix == file.suffix and not Path(other).name.startswith(last_names)
        )

    # The later files

    def protect_later(self, loops: TrainerLoops, *, resumes: bool) -> None:
        """Protect the files after the step at which training starts. This is collective."""
        trainer, callbacks = self._trainer, self._callbacks
        if not callbacks or loops.is_skipped:
            return
        self._run = loops.run
        if trainer.is_global_zero:
            self._record = f"{callbacks[0].dirpath}/.reknit-{loops.training_name}.json"
            self._read_record()
        saves = self._saves = trainer.strategy.broadcast(self._saves)
        self.inherited = {path: save.step for path, save in saves.items()}
        if loops.follows_rollback:
            self.release()
            saves.clear()
            self.remove_record()

        if later := self._later():
            _, latest = max((saves[path].step, path) for path in later)
            report_later_checkpoint(trainer.global_step, latest, loops.report)
        own_paths = {_normalized(path) for path in later if saves[path].run == loops.run}
        self._found -= own_paths
        if own_paths and not resumes:
            # Without a saved state, `track` has taken this run's files for those of another run.
            self._paths -= own_paths
            self._hide_untracked_files()
        for callback in callbacks:
            if callback.save_last == "link":
                self._wrap(callback, _compat.LINK_METHOD, self._link)

    def release(self, before_step: float = math.inf) -> None:
        """Complete the diverted saves to the files whose steps precede ``before_step``."""
        for path, step in list(self.inherited.items()):
            if step < before_step:
                del self.inherited[path]
                if self._has_diverted(path):
                    _replace(path + _REPEATED, path)

    def end_training(self) -> None:
        """Complete all diverted saves, because the script may now load them by their names."""
        for path in sorted(self._later()):
            if self._has_diverted(path) and _exists(path):
                kept = f"{path}.step-{self.inherited[path]}"
                _replace(path, kept)
                report(f"training has ended before {path}, which is kept as {kept}")
                self._record_save(path)
        self.release()

    def remove_record(self) -> None:
        """Leave only the Trainer's own files."""
        if self._record:
            with suppress(OSError):
                _delete(self._record)

    def _later(self) -> list[str]:
        return [path for path, step in self.inherited.items() if step > self._trainer.global_step]

    def _has_diverted(self, path: str) -> bool:
        return self._trainer.is_global_zero and _exists(path + _REPEATED)

    def _prepare_change(self, path: str) -> str:
        """Return the path to write or to remove instead of this one."""
        if path in self._later():
            return path + _REPEATED
        if self.inherited.pop(path, None) is not None and self._has_diverted(path):
            _delete(path + _REPEATED)
        self._saves.pop(path, None)
        return path

    def _prepare_save(self, path: str) -> str:
        # The script may read a file that it saves itself, so only the callbacks' are diverted.
        if not any(
            path in (callback.best_model_path, callback.last_model_path, *callback.best_k_models)
            for callback in self._callbacks
        ):
            return path
        target = self._prepare_change(path)
        if self._record and target == path:
            self._record_save(path)
        return target

    def _record_save(self, path: str) -> None:
        self._saves[path] = _Save(self._trainer.global_step, self._run)
        filesystem, record = url_to_fs(self._record)
        with suppress(OSError):  # The Trainer's own save reports a failure of the storage.
            filesystem.makedirs(posixpath.dirname(record), exist_ok=True)
            filesystem.pipe_file(f"{record}.partial", msgspec.json.encode(self._saves))
            filesystem.mv(f"{record}.partial", record)

    def _read_record(self) -> None:
        filesystem, record = url_to_fs(self._record)
        # A resume from memory must not depend on this storage.
        with suppress(OSError, msgspec.DecodeError):
            saves = msgspec.json.decode(filesystem.cat_file(record), type=dict[str, _Save])
            # Anyone who can write the record could otherwise name any file or URL to replace.
            own = tuple(posixpath.join(callback.dirpath, "") for callback in self._callbacks)
            for path, save in saves.items():
                can_escape = "/../" in path or "::" in path
                if path.startswith(own) and not can_escape and _exists(path):
                    self._saves[path] = save


def allow_existing_config_file(trainer: Any, *, has_saved_state: bool) -> None:
    """Keep ``LightningCLI`` from rejecting the file that an earlier attempt has written."""
    cli = sys.modules.get(f"{_compat.package_of(trainer).__name__}.cli")
    for callback in trainer.callbacks:
        saves_config = cli and isinstance(callback, cli.SaveConfigCallback)
        if not saves_config or callback.overwrite or not callback.save_to_log_dir:
            continue
        if has_saved_state:
            callback.overwrite = True
        elif trainer.is_global_zero and not callback.already_saved:
            # An existing file may protect the results of another run.
            report(
                "if the log directory is the same at every start, a restart before the first "
                "completed step fails, because the configuration file exists; to prevent that, "
                'pass save_config_kwargs={"overwrite": True} to LightningCLI'
            )


def _save_atomically(
    save: Callable[..., None], checkpoint: Any, path: Any, *args: Any, **kwargs: Any
) -> None:
    # Lightning moves a file from the temporary directory, which is not atomic across file systems.
    filesystem, local = url_to_fs(os.fspath(path))
    is_local = isinstance(filesystem, LocalFileSystem)
    partial = Path(f"{local}.partial")
    save(checkpoint, partial if is_local else path, *args, **kwargs)
    if is_local:
        partial.replace(local)


def _depth(callback: Any) -> int:
    return 1 + (callback.filename or "").count("/")


def _find_files(callback: Any, directory: Any) -> set[str]:
    filesystem, local = url_to_fs(os.fspath(directory))
    found = filesystem.find(local, maxdepth=_depth(callback), withdirs=True)
    return {path for path in found if path.endswith(callback.FILE_EXTENSION)}


def _normalized(path: Any) -> str:
    _, without_protocol = url_to_fs(os.fspath(path))
    return str(without_protocol)


def _exists(path: str) -> bool:
    filesystem, local = url_to_fs(path)
    return bool(filesystem.lexists(local))


def _replace(source: str, target: str) -> None:
    filesystem, local_target = url_to_fs(target)
    if filesystem.isdir(local_target):  # A file is replaced atomically, so a kill cannot lose it.
        _delete(target)
    filesystem.mv(_normalized(source), local_target, recursive=True)


def _delete(path: str) -> None:
    filesystem, local = url_to_fs(path)
    if Path(path).is_symlink():  # fsspec cannot remove a link to a directory.
        Path(path).unlink()
    elif filesystem.exists(local):
        filesystem.rm(local, recursive=True)
