"""Compares this node's files with the record of the job's previous run, before the script starts.

`reknit.job.run.inputs` decides what follows from a difference.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable

from reknit._utils import output
from reknit._utils.errors import CheckpointError, ReknitError, UsageError
from reknit._utils.file_digests import (
    file_digest,
    named_files,
    read_small_file,
    source_digest,
    text_digest,
)
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.input_records import InputRecords
from reknit.checkpoint.storage import call_with_retries, call_within
from reknit.events import JobSubmitted
from reknit.job.run.inputs import (
    LATE_HINT,
    MAX_FILES,
    Changes,
    Inputs,
    changed_names,
    compare_setups,
    decide,
    hash_file,
)
from reknit.job.run.join_policy import may_be_late_for
from reknit.job.run.terms import RunRecord

from .preflight import Script
from .run_spec import LaunchSpec


class AlreadyCompleted(Exception):
    """This node is requeued or late, and its own submission has completed the training."""


class SetupFailed(Exception):
    """A `RunSetup` has ended before the script's first step."""


RunSetup = Callable[[LaunchSpec, RunRecord, Inputs], Inputs]


def read_inputs(directory: str, job: str, *runs: str) -> Inputs | None:
    """Return the record of the first of some runs that has one."""
    return call_with_retries(lambda: InputRecords(directory, job).read(*runs), directory)


def compare_files(script: Script, job: str, recorded: Inputs | None) -> Changes:
    """Return the recorded files that have another content on this node."""
    if recorded is None:
        return Changes()
    modules = {
        name: source_digest(source)
        for name in recorded.modules
        if (source := read_small_file(script.directory / name)) is not None
    }
    code = changed_names(recorded.modules, modules)
    if recorded.script and script.digest() not in ("", recorded.script):
        code.insert(0, script.typed)
    changed = changed_names(recorded.files, _hash_files(_read_files(list(recorded.files)), job))
    return Changes(code, [f"version of {name}" for name in changed])


def _read_files(names: list[str]) -> dict[str, bytes]:
    contents = {name: read_small_file(name) for name in names[:MAX_FILES]}
    return {name: content for name, content in contents.items() if content is not None}


def _hash_files(contents: dict[str, bytes], job: str) -> dict[str, str]:
    return {name: hash_file(file_digest(name, content), job) for name, content in contents.items()}


def skip_if_completed(launch: LaunchSpec, run_setup: RunSetup | None = None) -> None:
    """Keep a node that may be late from repeating a training that has succeeded.

    With `run_setup`, the weights and the data are compared too, which takes as long as the setup.

    Raises:
        AlreadyCompleted: If the inputs are the same.
        UsageError: If they differ.
    """
    spec, job = launch.spec, launch.job
    if not launch.may_be_late:
        return
    last = read_latest_record(launch)
    if not last or not may_be_late_for(last, spec):
        return
    recorded = read_inputs(spec.checkpoint_dir, job, *last.runs)
    changes = last.changes_in(spec, compare_files(launch.script, job, recorded))
    if not recorded and last.script_digest and (source := read_small_file(launch.script.path)):
        # A run of 0.7.0 has only this digest, which covers the text.
        is_same_script = last.script_digest in (text_digest(source), source_digest(source))
        changes = changes._replace(code=[] if is_same_script else [launch.script.typed])

    caveat = "" if recorded and recorded.data else " (its data was not compared)"
    is_same = decide(last.outcome, changes, may_be_late=True) == "skip"
    if is_same and run_setup and recorded and (recorded.weights or recorded.data):
        output.note(
            f"job {job} has completed; running the script's setup to compare its weights and data"
        )
        try:
            changes = compare_setups(recorded, run_setup(launch, last, recorded))
        except SetupFailed as error:
            caveat = f" (its weights and data were not compared: {error})"
    refuse_if_changed(job, last, changes)
    raise AlreadyCompleted(
        f"run {last.run} of job {job} has already completed this command{caveat}, so this node "
        f"trains nothing; to train again, {LATE_HINT}"
    )


def read_latest_record(launch: LaunchSpec) -> RunRecord | None:
    """Return the stored record of the job's latest run."""
    spec = launch.spec
    try:
        return call_with_retries(
            lambda: RunRecords.of(spec, launch.job).latest(), spec.checkpoint_dir
        )
    except CheckpointError:
        if launch.auto_resume and not (spec.fresh or spec.resume):
            raise  # The damaged record is needed to decide whether to resume.
        return None


def refuse_if_changed(job: str, last: RunRecord, changes: Changes) -> None:
    """Raise `UsageError` if a node that may be late has other inputs than the successful run."""
    if decide("completed", changes, may_be_late=True) == "refuse":
        raise UsageError(
            f"run {last.run} of job {job!r} has completed with {changes}, and this node may have "
            "started late, so it does not overwrite that result",
            hint=LATE_HINT,
        )


class ProgramInputs:
    """Records the files of a program that reknit cannot observe, as with `--no-python`."""

    def __init__(self, launch: LaunchSpec) -> None:
        self._launch = launch
        is_observed = not (launch.ranks.no_python or os.getenv("PYTHON_EXEC"))
        self._is_needed = launch.records_at_exit and not is_observed
        names = named_files(launch.script.args) if self._is_needed else []
        self._contents = _read_files(names)
        self._script = launch.script.digest() if self._is_needed else ""

    def record(self, spec: JobSubmitted) -> None:
        """Store the files that a completed run has left unchanged, unless a worker has a record."""
        launch = self._launch

        def write() -> None:
            records = InputRecords(spec.checkpoint_dir, launch.job)
            if records.read(spec.run) is None:
                unchanged = dict(_read_files(list(self._contents)).items() & self._contents.items())
                files = _hash_files(unchanged, launch.job)
                records.write(spec.run, Inputs(script=self._script, files=files))

        if self._is_needed:
            with contextlib.suppress(ReknitError, OSError):  # The exit code must not change.
                call_within(write, spec.checkpoint_dir)


def has_other_inputs(spec: JobSubmitted, job: str) -> bool:
    """Return whether the workers have refused to resume, because of their weights or data."""
    directory = spec.checkpoint_dir
    try:
        return call_within(lambda: InputRecords(directory, job).is_different(spec.run), directory)
    except (ReknitError, OSError):
        return False
