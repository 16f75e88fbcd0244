"""Stores the record of a run's inputs, with the code and the files that this worker has used."""

from __future__ import annotations

import io
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit._utils.file_digests import file_digest, read_small_file, source_digest
from reknit._utils.kept_output import KeptOutput
from reknit.checkpoint.input_records import InputRecords
from reknit.checkpoint.storage import call_within, in_background
from reknit.config.child_process_env import WorkerContext
from reknit.job.run.inputs import Inputs, hash_file

from . import script_snapshot
from .input_files import InputFiles
from .script_misuse import print_notice
from .script_runner import WorkerSpec, script_directory

_STORE_TIMEOUT = 3.0  # A job can resume from memory during an outage of its storage.
_PATIENT_TIMEOUT = 30.0

_log = log.get("state")


class InputRecorder:
    """Observes the script from its first line."""

    def __init__(self, context: WorkerContext, spec: WorkerSpec, args: Sequence[str]) -> None:
        self._context = context
        self._directory = script_directory(spec.script, module=spec.module)
        self._script = None  # The user may edit it for the next experiment while it runs.
        with suppress(OSError):
            if not spec.module:
                with io.open_code(str(Path(spec.script).absolute())) as file:
                    self._script = file.read()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._pending: list[Future[None]] = []
        self._has_record = False
        self._output_dir = ""
        # Only a job with a name is resumed or repeated without a further option.
        projects = [Path.cwd(), Path(self._directory)] if context.is_named else []
        self._files = InputFiles(args, projects, self._on_write)

    def _on_write(self) -> None:
        if self._has_record and os.getpid() == self._pid:
            self.update(lambda record: record)

    def read_code(self) -> dict[str, Any]:
        """Return the fields of `Inputs` for the code that the script has imported so far."""
        sources = script_snapshot.read_loaded_sources()
        for path in self._files.sources - sources.keys():
            if (source := read_small_file(path)) is not None:
                sources[path] = source
        script = sources.pop(script_snapshot.main_file(), None)
        if script is not None and self._script is not None:
            script = self._script
        modules = {
            os.path.relpath(path, self._directory): source_digest(source)
            for path, source in sources.items()
        }
        return {"script": "" if script is None else source_digest(script), "modules": modules}

    def read_files(self, own: Inputs | None = None) -> dict[str, str]:
        """End the script's setup, and return `Inputs.files`. A run keeps its `own` first ones."""
        contents = self._files.end_setup()
        if own:
            return own.files
        return {
            name: hash_file(file_digest(name, content), self._context.job)
            for name, content in contents.items()
        }

    def load(self, *runs: str, is_patient: bool = False) -> Inputs | None:
        """Return the record of the first of some runs that has one, or raise `StoreUnreachable`."""
        directory = self._context.checkpoint_dir
        timeout = _PATIENT_TIMEOUT if is_patient else _STORE_TIMEOUT
        return call_within(lambda: self._records().read(*runs), directory, timeout)

    def create(self, record: Inputs, *, replaces: bool = False) -> None:
        """Store the run's record, unless another worker has done so."""
        self._has_record = True
        self._store(lambda stored: record if replaces or stored is None else stored)
        self._wait()

    def update(self, change: Callable[[Inputs], Inputs]) -> None:
        """Change the run's record in the background, if there is one."""
        self._has_record = True
        self._store(lambda stored: stored and change(stored))

    def record_output(self, directory: str) -> None:
        """Record the ``output_dir`` of a Trainer, which a resume then protects."""
        if directory != self._output_dir:
            self._output_dir = directory
            self.update(lambda record: record)

    def keep_recorded_output(self) -> None:
        """Protect the files that a Trainer of this run has already written."""
        with suppress(ReknitError):
            if record := self.load(self._context.run):
                keep_output(record.output_dir, self._context)

    def mark_different(self) -> None:
        """See `InputRecords.mark_different`."""
        self._records().mark_different(self._context.run)

    def finish(self) -> None:
        """Complete the record after the script has succeeded."""
        if os.getpid() != self._pid or not (self._has_record or self._context.may_be_late):
            return
        code = self.read_code()
        edited = set(filter(self._may_be_edited, code["modules"]))
        if self._has_record:  # The training may have imported further modules.
            modules = {name: code["modules"][name] for name in code["modules"].keys() - edited}
            self.update(lambda record: replace(record, modules=modules | record.modules))
            self._wait()
        else:
            code["modules"] |= dict.fromkeys(edited, "unknown")
            self.create(Inputs(**code, files=self.read_files()))

    def _may_be_edited(self, module: str) -> bool:
        """Return whether a module next to the script is newer than the script's start."""
        with suppress(OSError):
            is_newer = Path(self._directory, module).stat().st_mtime > self._files.started
            # Libraries generate modules in their caches.
            return is_newer and not module.startswith((".", "/"))
        return False

    def _records(self) -> InputRecords:
        return InputRecords(self._context.checkpoint_dir, self._context.job)

    def _store(self, change: Callable[[Inputs | None], Inputs | None]) -> None:
        def write() -> None:
            run = self._context.run
            try:
                with self._lock:
                    records = self._records()
                    stored = records.read(run)
                    if (record := change(stored)) is None:
                        return
                    files = {
                        name: digest
                        for name, digest in record.files.items()
                        if name not in self._files.written
                    }
                    output_dir = self._output_dir or record.output_dir
                    if (record := replace(record, files=files, output_dir=output_dir)) != stored:
                        records.write(run, record)
            except (OSError, ReknitError) as error:  # The next checkpoint reports the same cause.
                _log.warning("failed to record the inputs of the run", error=str(error))

        self._pending = [*(one for one in self._pending if not one.done()), in_background(write)]

    def _wait(self) -> None:
        wait(self._pending, _STORE_TIMEOUT)


current: InputRecorder | None = None
"""The recorder of rank 0 or of a ring's worker, and None in any other process."""


def start(context: WorkerContext, spec: WorkerSpec, args: Sequence[str]) -> InputRecorder:
    """Create `current`."""
    global current  # noqa: PLW0603
    current = InputRecorder(context, spec, args)
    return current


def keep_output(output_dir: str | Path, context: WorkerContext) -> None:
    """Protect a Trainer's files from the setup that this process is about to run."""
    if output_dir and (warning := kept_output(output_dir, context).keep()):
        print_notice(f"warning: {warning}")


def kept_output(output_dir: str | Path, context: WorkerContext) -> KeptOutput:
    """Return the links that protect a directory in this run."""
    return KeptOutput(output_dir, context.first_run or context.run)
