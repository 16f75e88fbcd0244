"""Runs a `Mirror` on a background thread, and lets the script wait for what must not be lost."""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from reknit._utils import log
from reknit._utils.errors import CheckpointError, ReknitError
from reknit.checkpoint.outputs.index import Retention
from reknit.checkpoint.outputs.store import start_connections
from reknit.checkpoint.storage import RETRY_PAUSE, RETRY_TIMEOUT, is_outage
from reknit.checkpoint.store_clients import prepare_for_exit
from reknit.worker.process.script_misuse import print_notice

from .mirror import Directory, Mirror

_PAUSE_AFTER_FAILURE = 10.0
_STORAGE_HINT = "check that the checkpoint directory is available and has free space"

_log = log.get("state")


class Stage(enum.IntEnum):
    """How far the copy of a request has come."""

    CLAIMED = enum.auto()  # The storage has responded.
    SAFE = enum.auto()  # The best model has arrived, and the inherited files are on this node.
    DONE = enum.auto()


class _Request(NamedTuple):
    number: int = 0
    generation: int = 0
    parts: int = 1
    # The training in progress is first.
    directories: tuple[tuple[Directory, Retention], ...] = ()
    completes: bool = False


class _Failure(NamedTuple):
    number: int  # That of the request.
    error: CheckpointError


class Copier:
    """The copy of all trainings of this process. A later request replaces a waiting one."""

    def __init__(self, mirror: Mirror) -> None:
        self.mirror = mirror
        self._changed = threading.Condition()
        self._request = _Request()
        self._awaited = 0  # The script waits for this request, so an earlier one makes way.
        self._reached = dict.fromkeys(Stage, 0)
        self._failure: _Failure | None = None  # Of the latest attempt.
        start_connections()
        threading.Thread(target=self._run, name="output-copier", daemon=True).start()

    @property
    def directories(self) -> list[Directory]:
        """The directories of all requests, the latest first."""
        return [directory for directory, _ in self._request.directories]

    def request(
        self, directory: Directory, retention: Retention, generation: int, parts: int
    ) -> None:
        """Start to copy the changes of a directory. See `Mirror.claim` for the numbers."""
        others = [pair for pair in self._request.directories if pair[0].name != directory.name]
        directories = (directory, retention), *others
        self._submit(_Request(0, generation, parts, directories))

    def include(self, directory: Directory) -> None:
        """Copy a directory that has no training, from the next request on."""
        with self._changed:
            directories = *self._request.directories, (directory, Retention(0, has_ended=True))
            self._request = self._request._replace(directories=directories)

    def update_during_training(self) -> None:
        """Start to copy all changes. After a training, `finish` does, and skips temporary files."""
        _, retention = self._request.directories[0]
        if not retention.has_ended:
            self._submit(self._request)

    def _submit(self, request: _Request) -> None:
        with self._changed:
            self._request = request._replace(number=self._request.number + 1)
            self._changed.notify_all()

    def reaches(self, stage: Stage, timeout: float) -> bool:
        """Wait for the latest request, unless the storage fails or has already been failing."""
        with self._changed:
            number = self._awaited = self._request.number
            self._changed.wait_for(lambda: self._reached[stage] >= number or self._failure, timeout)
            return self._reached[stage] >= number

    def require(self, stage: Stage) -> None:
        """Wait for the latest request, and raise `CheckpointError` if its attempt fails."""
        with self._changed:
            number = self._awaited = self._request.number
            while self._reached[stage] < number:
                if self._failure and self._failure.number >= number:
                    raise self._failure.error
                self._changed.wait()

    def finish(self, *, has_succeeded: bool) -> str | None:
        """Copy what the ended script has written. Print and return the error, if there is one."""
        prepare_for_exit()
        for directory in self.directories:
            directory.local.flush()
        self._submit(self._request._replace(completes=has_succeeded))
        if not self.reaches(Stage.DONE, timeout=_PAUSE_AFTER_FAILURE):
            print_notice("the script has ended; waiting for the copy of its output_dir")
        try:
            self.require(Stage.DONE)
        except CheckpointError as error:
            print_notice(f"error: {error}\n  {error.hint}")
            return f"{error}; {error.hint}"
        return None

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._reached[Stage.DONE] < self._request.number)
                request = self._request
            try:
                _outlasting_outages(lambda: self._copy(request))  # noqa: B023
            except Exception as error:  # noqa: BLE001 - The script must not wait forever.
                self._fail(request, error)

    def _copy(self, request: _Request) -> None:
        mirror = self.mirror
        mirror.claim(request.generation, request.parts)
        self._reach(Stage.CLAIMED, request)
        for directory, retention in request.directories:
            mirror.continue_in(directory)
            for _ in mirror.update(directory, retention):
                self._reach(Stage.SAFE, request)
                if self._awaited > request.number:
                    return
        if request.completes:
            mirror.complete()
        try:
            mirror.sweep()
        except (OSError, ReknitError) as error:  # This costs only space.
            _log.warning("failed to delete old files of the copy of output_dir", error=str(error))
        self._reach(Stage.DONE, request)

    def _reach(self, stage: Stage, request: _Request) -> None:
        with self._changed:
            self._reached[stage] = request.number
            if stage is Stage.DONE:
                self._failure = None
            self._changed.notify_all()

    def _fail(self, request: _Request, cause: Exception) -> None:
        directory = request.directories[0][0]
        hint = cause.hint if isinstance(cause, ReknitError) else ""
        error = CheckpointError(
            f"failed to copy {directory.local.root} to {self.mirror.location}: {cause}",
            hint=f"its files are still on node {self.mirror.node}; {hint or _STORAGE_HINT}",
        )
        if self._failure is None and not request.completes:
            print_notice(f"warning: {error}; the copy is retried")
        with self._changed:
            self._failure = _Failure(request.number, error)
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._request is not request, _PAUSE_AFTER_FAILURE)


def _outlasting_outages(work: Callable[[], None]) -> None:
    """Retry while a file system is unavailable. An object store has its own retries."""
    deadline = None
    while True:
        try:
            return work()
        except OSError as error:
            deadline = deadline or time.monotonic() + RETRY_TIMEOUT
            if not is_outage(error) or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_PAUSE)


current: Copier | None = None
"""The copier of this process, once a Trainer has needed one."""
