"""`CSVLogger`'s file has one writer after another; Lightning's own begins by deleting what is there."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from typing import Any

from lightning.pytorch.loggers.csv_logs import CSVLogger, ExperimentWriter


class _Appending(ExperimentWriter):  # type: ignore[misc]
    def _check_log_dir_exists(self) -> None:
        """What is there is this run's, or is removed by `begin_run`."""

    def save(self) -> None:
        if self.metrics and self._fs.isfile(self.metrics_file_path):  # another worker may have added columns
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()

    def remove(self) -> None:
        if self._fs.isfile(self.metrics_file_path):
            self._fs.rm_file(self.metrics_file_path)


def keep_rows(loggers: Iterable[Any]) -> None:
    """Have each `CSVLogger` add to its file."""
    for logger in loggers:
        if isinstance(logger, CSVLogger) and vars(logger)["_experiment"] is None:
            vars(logger)["_experiment"] = _Appending(logger.log_dir)


def begin_run(loggers: Iterable[Any]) -> None:
    """Before step 0, rows are those of another run with the same `version`: they go, as with Lightning alone."""
    for logger in loggers:
        if isinstance(writer := getattr(logger, "_experiment", None), _Appending):
            writer.remove()
