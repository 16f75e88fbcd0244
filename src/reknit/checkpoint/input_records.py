"""Stores the `Inputs` of each run in `<checkpoint_dir>/<job>/run-records/inputs/`.

<run>.json      A worker writes it before the first step. Runs of 0.7.0 and earlier have none.
<run>.differs   The workers have found other inputs than those of the run that they resume.
"""

from __future__ import annotations

from reknit._utils.errors import CheckpointError
from reknit._utils.formats import check_format
from reknit._utils.non_utf8_text import from_json, to_json
from reknit.job.run.inputs import Inputs

from .directory import RUN_RECORDS
from .storage import exists, read_if_exists, storage_path, trying_to, write_record

_TIMEOUT = 10.0


class InputRecords:
    """The records of one job. Each method may block, or raise `OSError` or a `ReknitError`."""

    def __init__(self, checkpoint_dir: str, job: str) -> None:
        root = storage_path(checkpoint_dir, timeout=_TIMEOUT)
        self._directory = root / job / RUN_RECORDS / "inputs"

    def read(self, *runs: str) -> Inputs | None:
        """Return the record of the first of some runs that has one."""
        for run in filter(None, runs):
            path = self._directory / f"{run}.json"
            hint = "repair that file, or delete it to continue without comparing the inputs"
            with trying_to(f"read {path}", hint):
                data = read_if_exists(path)
            if data is None:
                continue
            try:
                return from_json(check_format(data, path), Inputs)
            except ValueError as error:
                raise CheckpointError(f"failed to read {path}: {error}", hint=hint) from error
        return None

    def write(self, run: str, inputs: Inputs) -> None:
        """Create or replace the record of a run."""
        write_record(self._directory / f"{run}.json", to_json(inputs), overwrite=True)

    def mark_different(self, run: str) -> None:
        """Record that a run has stopped before its first step, because its inputs differ."""
        write_record(self._directory / f"{run}.differs", b"", overwrite=True)

    def is_different(self, run: str) -> bool:
        """Return whether `mark_different` was called for a run."""
        return exists(self._directory / f"{run}.differs")
