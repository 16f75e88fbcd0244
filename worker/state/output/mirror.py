"""Makes the stored copy of a run's output equal to the files on this node."""

from __future__ import annotations

import dataclasses
import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from reknit.checkpoint.commit import Fenced, RunRecords
from reknit.checkpoint.outputs.download import download_file, extend_file, has_contents
from reknit.checkpoint.outputs.index import (
    CHUNK_BYTES,
    Files,
    OutputIndex,
    Retention,
    StoredOutput,
    Version,
    checkpoint_step,
    writer_name,
)
from reknit.checkpoint.outputs.store import OutputStore
from reknit.config.child_process_env import RunContext
from reknit.worker.process.script_misuse import print_notice

from .local_files import REPLACED_PREFIX, LocalFiles


@dataclasses.dataclass
class Directory:
    """An ``output_dir`` on this node.

    Attributes:
        name: The path that the script uses, which is equal on all nodes.
        disk: Is equal for all processes that see the same files.
    """

    name: str
    disk: str
    local: LocalFiles
    # The files that the copy and this disk have had in common. Only their absence is a deletion.
    common: set[str] = dataclasses.field(default_factory=set)
    # The versions that this node need not store, because it has inherited or downloaded them.
    received: dict[str, Version] = dataclasses.field(default_factory=dict)


def store_of(context: RunContext) -> OutputStore:
    """Return the copies of a run's lineage."""
    return OutputStore.of(context.checkpoint_dir, context.job, context.first_run or context.run)


class Mirror:
    """One part of a run's copy. Each method may block or fail, and only `fetch` is thread-safe.

    Args:
        started: The time at which this process started its script, in nanoseconds.
        event_log: Returns the ID of the event log that controls this process.
    """

    def __init__(
        self, context: RunContext, started: int, event_log: Callable[[], str], part: int
    ) -> None:
        self._context = context
        self._started = started
        self._event_log = event_log
        self._part = part
        self._store = store_of(context)
        self.location = str(self._store)
        self.node = context.node
        self._records = RunRecords.at(context.checkpoint_dir, context.job)
        self._index = OutputIndex(run=context.run, writer="")
        self._inherited: list[OutputIndex] = []  # The copies at the time of the claim.
        self._continued: set[LocalFiles] = set()

    def claim(self, generation: int, parts: int) -> None:
        """Become or remain the run's writer, or raise `Fenced` if there is a successor.

        ``generation`` is one in which this process has held its role, and ``parts`` is the
        number of nodes that write.
        """
        store, run = self._store, self._context.run
        writers = store.writers()
        if self._index.writer and self._index.writer >= max(writers, default=""):
            self._index = replace(self._index, parts=parts)
            return
        if self._part:
            suffix = writer_name(0, run, generation).partition("-")[2]
            if not writers or writers[0].partition("-")[2] != suffix:
                raise Fenced("rank 0 has not started the copy")
            writer = writers[0]
        else:
            term = self._records.wait_for_term(run, self._event_log())
            writer = writer_name(term or self._records.latest_term(), run, generation)
            if writers and writers[0] > writer:
                raise Fenced("another main process has taken over the copy")
            store.claim(writer)

        self._inherited = store.read()
        self._continued.clear()
        self._index = OutputIndex(run=run, writer=writer, parts=parts)
        # The result of a completed run stays separate. Any other copy is continued.
        for index in self._inherited[:1]:
            if index not in self._results:
                directories = {} if self._part else index.directories
                self._index = replace(self._index, directories=directories, started=index.started)

    @property
    def _results(self) -> list[OutputIndex]:
        run = self._context.run
        return [index for index in self._inherited if index.is_complete and index.run != run]

    def continue_in(self, directory: Directory) -> None:
        """Inherit a directory, and download the files to which the script may append."""
        if directory.local in self._continued:
            return
        sources = [*self._inherited[:1], *self._results]  # `sweep` deletes all others.
        copies = (index.directories.get(directory.name) for index in sources)
        inherited = next((files for files in copies if files is not None), {})
        directory.received = {path: stored.version for path, stored in inherited.items()}
        directory.common.clear()
        started = self._index.started
        runs = {self._context.run: self._started} | started.get(directory.disk, {})
        self._index = replace(self._index, started=started | {directory.disk: runs})
        self._publish(directory, {} if self._part else dict(inherited))
        if directory.local.has_trainer and not self._part:
            for path, stored in inherited.items():
                if checkpoint_step(path) is None:
                    self._fetch_if_newer(directory, path, stored)
        self._continued.add(directory.local)

    def _fetch_if_newer(self, directory: Directory, path: str, stored: StoredOutput) -> None:
        local = directory.local
        version = local.version(path)
        if version == stored.version:
            return
        file = local.root / path
        first_start = min(self._index.started[directory.disk].values())
        appends = local.open_in_script().get(path)
        if appends is False:
            return
        if appends:  # The script's handle must keep its file.
            extend_file(self._store, stored, file, is_log=True)
        elif not (version and version.size):
            download_file(self._store, stored, file)
        elif local.has_appended(path):
            extend_file(self._store, stored, file, is_log=True)
        elif version.mtime_ns <= max(stored.mtime_ns, first_start):
            if version.mtime_ns < first_start and not has_contents(file, stored):
                # The file precedes the job on this disk, so the copy may be no later version of it.
                kept = file.rename(
                    file.with_name(f"{REPLACED_PREFIX}{version.mtime_ns}-{file.name}")
                )
                print_notice(f"the run's {path} replaces an earlier file, which is now {kept}")
            download_file(self._store, stored, file)
        elif version.size < stored.size:  # The setup may have written the header of a table.
            extend_file(self._store, stored, file, is_log=False)

    def fetch(self, checkpoint: str, directories: Sequence[Directory]) -> bool:
        """Download the missing files of a checkpoint, and return whether there were any."""
        target = Path(checkpoint)
        has_changed = False
        for path, stored in self._find(os.path.normpath(checkpoint)).items():
            if has_contents(target / path, stored):
                continue
            has_changed = True
            for directory in directories:
                with suppress(ValueError):
                    relative = target.resolve().relative_to(directory.local.root) / path
                    directory.received[str(relative)] = stored.version
            download_file(self._store, stored, target / path)
            # The Trainer orders its checkpoints by the times of their directories.
            os.utime(target, ns=(stored.mtime_ns, stored.mtime_ns))
        return has_changed

    def _find(self, checkpoint: str) -> Files:
        for index in self._store.read():
            for name, files in index.directories.items():
                prefix = os.path.relpath(checkpoint, name) + "/"
                if found := [path for path in files if path.startswith(prefix)]:
                    return {path.removeprefix(prefix): files[path] for path in found}
        return {}

    def update(self, directory: Directory, retention: Retention) -> Iterator[None]:
        """Store the changes of a directory. Yields after the best model, and after later files.

        The caller may stop at any yield, and a later call then continues.
        """
        files = dict(self._index.directories[directory.name])
        present = directory.local.scan()
        directory.common |= {path for path in files if present.get(path) == files[path].version}
        for path in directory.common - present.keys():
            # A later save may have replaced the best checkpoint, which then has yet to arrive.
            if retention.best is None or checkpoint_step(path) != retention.best:
                files.pop(path, None)
        changed = self._changed(directory, retention, present, files)
        surplus = retention.surplus([*files, *changed])
        if retention.has_ended and not self._part:  # The Trainer has applied its limit here.
            surplus -= {checkpoint_step(path) for path in directory.common.union(changed)}
        files = {path: each for path, each in files.items() if checkpoint_step(path) not in surplus}
        changed = [path for path in changed if checkpoint_step(path) not in surplus]

        def priority(path: str) -> tuple[int, int]:
            step = checkpoint_step(path)
            # Loading a model needs no optimizer, which has twice its size.
            can_follow = "/optimizer" in path and present[path].size > CHUNK_BYTES
            if step is not None and step == retention.best and not can_follow:
                return 0, 0
            return (2, 0) if step is None else (1 if step == retention.step else 3, -step)

        for (rank, _), group in itertools.groupby(sorted(changed, key=priority), priority):
            uploaded: Files = {}
            for path in group:
                if rank:
                    yield
                if stored := self._upload(directory.local, path, present[path]):
                    uploaded[path] = stored
                elif checkpoint_step(path) is not None:  # The Trainer is deleting the checkpoint.
                    break
            else:
                files |= uploaded
                directory.common |= uploaded.keys()
                self._publish(directory, files)
        if files != self._index.directories[directory.name]:
            self._publish(directory, files)
        yield

    def _changed(
        self, directory: Directory, retention: Retention, present: dict[str, Version], files: Files
    ) -> list[str]:
        """Return the run's files that the copy lacks."""
        runs = self._index.started[directory.disk]
        stored_steps = set(map(checkpoint_step, [*files, *directory.received]))
        changed = []
        for path, version in present.items():
            step, stored = checkpoint_step(path), files.get(path)
            if version in (directory.received.get(path), stored and stored.version):
                continue
            if step is not None and step > retention.step and not retention.has_ended:
                continue  # The Trainer may be writing it.
            if directory.local.is_earlier(path, version):
                # An earlier process may have died before its upload. Between two runs, however,
                # the user may have added files.
                since = runs[self._context.run] if step is None else min(runs.values())
                is_newer = version.mtime_ns >= since and not (
                    stored and stored.mtime_ns > version.mtime_ns
                )
                is_needed = step is not None and step == retention.best and step not in stored_steps
                if not (is_newer or is_needed):
                    continue
            changed.append(path)
        return changed

    def _upload(self, local: LocalFiles, path: str, version: Version) -> StoredOutput | None:
        """Return None if the file has been deleted or truncated since the scan."""
        try:
            file = local.open(path)
        except FileNotFoundError:
            return None
        with file, suppress(EOFError):
            return self._store.upload(file, version, self._index.writer, self._part)
        return None

    def _publish(self, directory: Directory, files: Files) -> None:
        directories = self._index.directories | {directory.name: dict(files)}
        index = replace(self._index, directories=directories)
        self._store.publish(index, self._part)
        self._index = index

    def complete(self) -> None:
        """Record that the script has succeeded, and that all its files have arrived."""
        self._store.publish(replace(self._index, is_complete=True), self._part)
        if self._has_successor():
            raise Fenced("another main process has taken over the copy")

    def sweep(self) -> None:
        """Delete the files that the index no longer lists, unless a successor may need them."""
        if not self._has_successor():
            self._store.sweep(self._index, self._part, self._results)

    def _has_successor(self) -> bool:
        return any(writer > self._index.writer for writer in self._store.writers())
