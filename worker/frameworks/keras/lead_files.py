"""What Keras writes and prints, when several workers run the same callbacks.

A lead that dies is missed only in the next step, when the weights that it should have saved are gone. So each worker
makes the file, for itself, and keeps the newest; the lead puts them in place, and does so again when the world has
changed. Behind `fit` nobody could take over, and a script may read its file at once: there each worker puts it in
place. Files are renamed into place, so whoever reads one gets it whole.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
import os
import tempfile
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, Self

import keras
import wrapt
from keras.src.legacy.saving import legacy_h5_format
from keras.src.saving import saving_lib
from keras.src.utils import file_utils

from reknit.core.atomic_file import DurableFile

from .replaced import replaced

_KEPT = 4
"""Files that a worker keeps, the newest."""


@dataclasses.dataclass(slots=True)
class _Now:
    """This process's part in the writing."""

    lead: bool = True
    files: LeadFiles | None = None  # while a model trains


_now = _Now()


def is_lead() -> bool:
    """True on the worker that writes and prints; ask at that moment, in a callback or behind `fit`: it may change."""
    return _now.lead


class LeadFiles:
    """See the module; a context manager around `fit`, and tracked for the text of `CSVLogger`s.

    Args:
        callbacks: of the training.
        shared: there may be other workers.
    """

    def __init__(self, callbacks: list[Any], *, shared: bool) -> None:
        self._loggers = [one for one in callbacks if isinstance(one, keras.callbacks.CSVLogger)] if shared else []
        self._shared = shared
        self._prints = keras.config.is_interactive_logging_enabled()
        self._kept: dict[Path, dict[Path, IO[bytes]]] = {}  # where it is saved -> the files that this makes
        self._world = self._written_in = 0  # generations: the present one, and that of the oldest file in doubt
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        if self._shared:
            _take_over_saving()
        _now.files = self
        self._be_lead(lead=False)  # nobody is before the first step
        for logger in self._loggers:
            for name, hook in (("on_train_begin", self._begin_csv), ("on_epoch_end", self._add_row)):
                self._stack.enter_context(
                    replaced(logger, name, functools.partial(hook, logger, getattr(logger, name)))
                )
        return self

    def __exit__(self, *_: object) -> None:
        _now.files = None
        self._stack.close()
        self._forget(0)
        if not self._shared:
            self._be_lead(lead=True)

    def follow(self, ring: Any) -> bool:
        """Do as the lead does, or not; True if this worker has just become it."""
        was, world = _now.lead, ring.generation
        self._be_lead(lead=ring.lead)
        if _now.lead and (not was or world != self._world):
            self._put_all()
        self._world = world
        return _now.lead and not was

    def end(self, ring: Any) -> None:
        """The last step is over. If the world has changed since the newest file, its writer may have died before."""
        self.follow(ring)
        if ring.generation != self._written_in:
            self._put_all()
        _now.files = None

    def add(self, target: Path, made: dict[Path, IO[bytes]]) -> None:
        """Something was saved in a callback."""
        for file in self._kept.pop(target, {}).values():
            file.close()
        self._kept[target], self._written_in = made, self._world
        self._forget(_KEPT)
        if _now.lead:
            _put(made)

    def _be_lead(self, *, lead: bool) -> None:
        _now.lead = lead
        if self._prints:  # all that Keras says goes through this switch
            (keras.config.enable_interactive_logging if lead else keras.config.disable_interactive_logging)()

    def _forget(self, but: int) -> None:
        while len(self._kept) > but:
            for file in self._kept.pop(next(iter(self._kept))).values():
                file.close()

    def _put_all(self) -> None:
        for made in self._kept.values():
            _put(made)
        for logger in self._loggers:
            _put_csv(logger)

    def _begin_csv(self, logger: Any, plain: Callable[..., None], logs: Any = None) -> None:
        """It writes into memory: opening its file would empty that, also on a worker that comes later."""
        path = Path(logger.filename)
        with replaced(logger, "filename", os.devnull):
            plain(logs)
        logger.csv_file.close()
        _write_on(logger, path.read_bytes().decode() if logger.append and path.exists() else "")

    def _add_row(self, logger: Any, plain: Callable[..., None], epoch: int, logs: Any = None) -> None:
        plain(epoch, logs)
        if _now.lead:
            _put_csv(logger)

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        return {"csv": [logger.csv_file.getvalue() for logger in self._loggers]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `ring.track`; what this worker has saved before may be older than what others have since."""
        self._forget(0)
        for logger, text in zip(self._loggers, state["csv"], strict=False):
            _write_on(logger, text)


def _write_on(logger: Any, text: str) -> None:
    logger.csv_file, logger.writer, logger.append_header = io.StringIO(newline=""), None, not text
    logger.csv_file.write(text)


def _put_csv(logger: Any) -> None:
    _put({Path(logger.filename): io.BytesIO(logger.csv_file.getvalue().encode())})


def _put(made: Mapping[Path, IO[bytes]]) -> None:
    for path, source in made.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        own = path.with_name(f".{uuid.uuid4().hex}")  # workers of two machines may have the same pid
        source.seek(0)
        with DurableFile(own) as file:
            while piece := source.read(1 << 24):
                file.write(piece)
        own.replace(path)


@functools.cache
def _take_over_saving() -> None:
    """For the rest of the process: `model.save`, `save_weights` and `ModelCheckpoint` all come to these."""
    wrapt.wrap_function_wrapper(saving_lib, "save_model", _save)
    wrapt.wrap_function_wrapper(saving_lib, "save_weights_only", _save)
    wrapt.wrap_function_wrapper(legacy_h5_format, "save_model_to_hdf5", _save)


def _save(plain: Callable[..., Any], _instance: Any, args: Any, options: Any) -> Any:
    if len(args) < 2 or not isinstance(args[1], str | os.PathLike):  # into a file that is open
        return plain(*args, **options)
    model, name, *rest = args
    if file_utils.is_remote_path(name) or str(name).startswith("hf://"):  # nothing is renamed there
        return plain(*args, **options) if _now.lead else None
    target = Path(name).resolve()
    with tempfile.TemporaryDirectory() as folder:  # what is open outlives it, and leaves nothing behind a kill
        plain(model, str(Path(folder, Path(name).name)), *rest, **options)
        files = [one for one in sorted(Path(folder).rglob("*")) if one.is_file()]
        home = Path(name).absolute().parent
        made: dict[Path, IO[bytes]] = {(home / one.relative_to(folder)).resolve(): one.open("rb") for one in files}
    if _now.files is not None:
        _now.files.add(target, made)
        return None
    _put(made)
    for file in made.values():
        file.close()
    return None
