"""Keeps the file of a ``CSVLogger`` complete across restarts."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import numpy.typing as npt

from reknit.worker.integrations.wrapping import wrapped

from . import _compat


class CsvLogs:
    """Saves the rows of each ``CSVLogger`` as part of the state.

    The logger buffers rows in memory, and deletes its file when a new process first uses it,
    possibly before ``fit``.

    Args:
        trainer: The ``Trainer``.
        is_resuming: Returns whether the Trainer is repeating hooks whose rows have already been
            saved.
    """

    def __init__(self, trainer: Any, is_resuming: Callable[[], bool]) -> None:
        self._trainer = trainer
        self._is_resuming = is_resuming
        # Each row is encoded once, so that a snapshot only copies bytes.
        self._logs: list[bytearray] = []

    def install(self, stack: ExitStack, saved: Sequence[npt.NDArray[np.uint8]]) -> None:
        """Write the rows from :meth:`read`, and record new rows until ``stack`` is closed."""
        if not self._trainer.is_global_zero:
            return

        # A subclass may keep its file, and would then have each row twice.
        kind = _compat.package_of(self._trainer).loggers.CSVLogger
        writers = [logger.experiment for logger in self._trainer.loggers if type(logger) is kind]
        for index, writer in enumerate(writers):
            log = bytearray()
            if index < len(saved):
                log += saved[index].data
            writer.metrics.extend(map(json.loads, log.splitlines()))
            writer.save()
            self._logs.append(log)
            record = functools.partial(self._record, writer, log)
            stack.enter_context(wrapped(writer, "log_metrics", record))

    def read(self) -> list[npt.NDArray[np.uint8]]:
        """Return the rows of each logger."""
        return [np.frombuffer(log.copy(), np.uint8) for log in self._logs]

    def _record(
        self, writer: Any, log: bytearray, original: Callable[..., None], *args: Any, **kwargs: Any
    ) -> None:
        if not self._is_resuming():
            original(*args, **kwargs)
            log.extend(json.dumps(writer.metrics[-1], default=str).encode() + b"\n")
