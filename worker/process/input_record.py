"""Collects the files that this worker's script uses, and stores the record of its run's inputs.

A file that an argument names is an input if it exists when the script starts, the script's setup
reads it, and the script never opens it for writing. A log file or a result is therefore none.
"""

from __future__ import annotations

import io
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import wrapt
from msgspec.structs import replace

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit._utils.file_digests import file_digest, named_files, read_small_file, source_digest
from reknit._utils.kept_output import KeptOutput
from reknit.checkpoint.input_records import InputRecords
from reknit.checkpoint.storage import call_within, in_background
from reknit.config.child_process_env import WorkerContext
from reknit.job.run.inputs import MAX_FILES, Inputs, hash_file

from . import script_snapshot
from .script_misuse import print_notice
from .script_runner import WorkerSpec, script_directory

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_MAX_CANDIDATES = 4 * MAX_FILES  # A shell may expand a pattern to thousands of data files.
_STORE_TIMEOUT = 3.0  # A job can resume from memory during an outage of its storage.
_PATIENT_TIMEOUT = 30.0
_ZIP_MAGIC = b"PK\x03\x04"

_log = log.get("state")


class InputRecorder:
    """Observes the script from its first line."""

    def __init__(self, context: WorkerContext, spec: WorkerSpec, args: Sequence[str]) -> None:
        self._context = context
        self._directory = script_directory(spec.script, module=spec.module)
        self._started = time.time()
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
        self._contents = {
            name: content
            for name in named_files(args)[:_MAX_CANDIDATES]
            if (content := read_small_file(name)) is not None
        }
        self._paths = {name: Path(name).resolve() for name in self._contents}
        self._basenames = {path.name for path in self._paths.values()}
        self._basenames |= {Path(name).name for name in self._contents}
        self._read: set[str] = set()
        self._written: set[str] = set()
        if self._contents:  # A hook cannot be removed, and slows down calls such as `id()`.
            sys.addaudithook(self._on_audit)
        if any(content.startswith(_ZIP_MAGIC) for content in self._contents.values()):
            wrapt.register_post_import_hook(self._wrap_save, "torch")

    def _wrap_save(self, torch: ModuleType) -> None:
        """Observe `torch.save`, which writes its zip file without an audit event."""

        def save(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> Any:
            file = args[1] if len(args) > 1 else kwargs.get("f")
            if isinstance(file, str | os.PathLike):
                self._on_access(file, is_write=True)
            return original(*args, **kwargs)

        wrapt.wrap_function_wrapper(torch, "save", save)

    def _on_audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            self._on_access(args[0], is_write=bool(args[2] & _WRITE_FLAGS))
        elif event == "os.rename":
            self._on_access(args[1], is_write=True)

    def _on_access(self, file: Any, *, is_write: bool) -> None:
        if isinstance(file, int):
            return
        path = os.fsdecode(file)
        if path.rpartition("/")[2] not in self._basenames or "\0" in path:
            return
        resolved = os.path.realpath(path)
        names = {name for name, own in self._paths.items() if str(own) == resolved}
        if not is_write:
            self._read |= names
        elif names - self._written:
            self._written |= names
            if self._has_record and os.getpid() == self._pid:
                self.update(lambda record: record)

    def read_code(self) -> dict[str, Any]:
        """Return the fields of `Inputs` for the code that the script has imported so far."""
        sources = script_snapshot.read_loaded_sources()
        script = sources.pop(script_snapshot.main_file(), None)
        if script is not None and self._script is not None:
            script = self._script
        modules = {
            os.path.relpath(path, self._directory): source_digest(source)
            for path, source in sources.items()
        }
        return {"script": "" if script is None else source_digest(script), "modules": modules}

    def read_files(self) -> dict[str, str]:
        """Return `Inputs.files`, with the contents that the files had before the script ran."""
        names = [name for name in self._contents if name in self._read - self._written]
        return {
            name: hash_file(file_digest(name, self._contents[name]), self._context.job)
            for name in names[:MAX_FILES]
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
            is_newer = Path(self._directory, module).stat().st_mtime > self._started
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
                        if name not in self._written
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
