"""Makes `CSVLogger` append to its file, which Lightning would otherwise delete whenever the main process changes."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from typing import Any

from lightning.pytorch.loggers.csv_logs import CSVLogger, ExperimentWriter

from . import _compat


class _AppendingWriter(ExperimentWriter):  # type: ignore[misc]
    def _check_log_dir_exists(self) -> None:
        """Override Lightning's check that would delete an existing metrics file, so that rows are appended to it."""

    def save(self) -> None:
        if self.metrics and _compat.file_system(self).isfile(
            self.metrics_file_path
        ):  # Another worker may have added columns.
            with _compat.file_system(self).open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()

    def remove(self) -> None:
        if _compat.file_system(self).isfile(self.metrics_file_path):
            _compat.file_system(self).rm_file(self.metrics_file_path)


def enable_append(loggers: Iterable[Any]) -> None:
    """Make each `CSVLogger` append to its metrics file instead of replacing it."""
    for logger in loggers:
        if isinstance(logger, CSVLogger) and _compat.csv_writer(logger) is None:
            _compat.set_csv_writer(logger, _AppendingWriter(logger.log_dir))


def begin_run(loggers: Iterable[Any]) -> None:
    """Before step 0, delete the metrics of an earlier run with the same `version`, as Lightning normally does."""
    for logger in loggers:
        if isinstance(logger, CSVLogger) and isinstance(writer := _compat.csv_writer(logger), _AppendingWriter):
            writer.remove()
