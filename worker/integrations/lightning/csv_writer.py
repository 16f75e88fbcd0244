"""`CSVLogger`'s file has one writer after another; Lightning's own begins by deleting what is there."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from typing import Any

from lightning.pytorch.loggers.csv_logs import CSVLogger, ExperimentWriter

from . import _compat


class _Appending(ExperimentWriter):  # type: ignore[misc]
    def _check_log_dir_exists(self) -> None:
        """What is there is this run's, or is removed by `begin_run`."""

    def save(self) -> None:
        if self.metrics and _compat.file_system(self).isfile(
            self.metrics_file_path
        ):  # another worker may have added columns
            with _compat.file_system(self).open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()

    def remove(self) -> None:
        if _compat.file_system(self).isfile(self.metrics_file_path):
            _compat.file_system(self).rm_file(self.metrics_file_path)


def keep_rows(loggers: Iterable[Any]) -> None:
    """Have each `CSVLogger` add to its file."""
    for logger in loggers:
        if isinstance(logger, CSVLogger) and _compat.csv_writer(logger) is None:
            _compat.set_csv_writer(logger, _Appending(logger.log_dir))


def begin_run(loggers: Iterable[Any]) -> None:
    """Before step 0, rows are those of another run with the same `version`: they go, as with Lightning alone."""
    for logger in loggers:
        if isinstance(logger, CSVLogger) and isinstance(writer := _compat.csv_writer(logger), _Appending):
            writer.remove()
