"""`reknit restart` refuses a wrong step before it interrupts the job."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.cli.control import _check_target
from reknit.events import JobSubmitted


def test_empty_directory_counts_only_if_it_is_that_of_the_run(tmp_path: Path) -> None:
    spec = JobSubmitted(run="run1", script="train.py", checkpoint_dir=str(tmp_path))
    _check_target(spec, "job", 77)
    RunRecords.of(spec, "job").mark(spec.run)
    with pytest.raises(UsageError, match="no usable checkpoint of step 77"):
        _check_target(spec, "job", 77)
