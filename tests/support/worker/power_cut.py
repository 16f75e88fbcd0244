"""Simulates power failures by recording file operations and replaying a prefix of them.

Example:

    with Recorder(root) as recorder:
        ...                  # Any code that writes under `root`, on any thread.
        recorder.promise(3)  # Step 3 must be recoverable from here on.
    for promised, tree in cuts(recorder.operations):
        lay(tree, directory)  # Then check what can be read from the directory.

The crash model follows Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014). Data is
durable once its file is synced, and a name once its directory is synced. Any subset of later
operations may survive, and data may be truncated or zeroed; only renames are atomic. The recorder
patches the `os` functions, and on exit compares the files with the recording to ensure that it
missed nothing.
"""

from __future__ import annotations

import dataclasses
import os
import random
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

import pytest

Tree = dict[str, bytes | None]
"""Maps each path relative to the root to the file's contents, or to None for a directory."""
ROOT = 0
"""The root directory's ID. Other directories have negative IDs, and files have positive IDs."""


class Killed(SystemExit):
    """Simulates a kill of the writing process. A thread that raises this exits silently."""


@dataclasses.dataclass(frozen=True, slots=True)
class Operation:
    """One operation on the file or directory `node`."""

    what: Literal["names", "data", "sync", "promise"]
    node: int = ROOT
    # New entries of directory `node`; None removes a name.
    names: tuple[tuple[str, int | None], ...] = ()
    data: bytes = b""  # Data appended to file `node`.
    promise: int = 0  # The step that must be recoverable from now on.


class Recorder:
    """Records file operations under `root`.

    From operation number `kill_at` on, all fail until `restart`.
    """

    def __init__(self, root: Path, kill_at: int = -1) -> None:
        self.operations: list[Operation] = []
        self.killed = False
        self.kill_after_rename_to: str | None = None  # A file name. It causes one kill.
        self._root, self._kill_at = str(root), kill_at
        self._nodes, self._count = {self._root: ROOT}, 0
        self._files: dict[int, int] = {}  # Maps open file descriptors to node IDs.
        self._lock = threading.RLock()
        self._patch = pytest.MonkeyPatch()

    def promise(self, step: int) -> None:
        self.operations.append(Operation("promise", promise=step))

    def restart(self) -> None:
        """Simulate a new process, whose operations succeed again."""
        self.killed, self._kill_at = False, -1

    def __enter__(self) -> Recorder:
        real = os.close
        for name in ("open", "write", "fsync", "rename", "replace", "unlink", "mkdir", "rmdir"):
            self._patch.setattr(
                os, name, self._recorded(getattr(os, name), getattr(self, f"_on_{name}"))
            )

        def close(fd: int) -> None:
            self._files.pop(fd, None)
            real(fd)

        self._patch.setattr(os, "close", close)
        # Ignore exceptions of killed threads.
        self._patch.setattr(threading, "excepthook", lambda _: None)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._patch.undo()
        if kind is None:
            disk = Disk()
            for operation in self.operations:
                disk.take(operation)
            there = {
                str(path.relative_to(self._root)): None if path.is_dir() else path.read_bytes()
                for path in Path(self._root).rglob("*")
            }
            assert disk.after_cut(lambda operation: operation) == there, (
                "a file operation was not recorded"
            )

    def _recorded(
        self, real: Callable[..., Any], record: Callable[..., Operation | None]
    ) -> Callable[..., Any]:
        def call(where: Any, *args: Any, **named: Any) -> Any:
            ours = (
                where in self._files
                if isinstance(where, int)
                else str(where).startswith(self._root + "/")
            )
            if not ours and str(where) != self._root:
                return real(where, *args, **named)
            with self._lock:
                if self.killed or len(self.operations) == self._kill_at:
                    self.killed = True
                    raise Killed
                done = real(where, *args, **named)
                operation = record(done, where if isinstance(where, int) else str(where), *args)
                if operation is not None:
                    self.operations.append(operation)
                return done

        return call

    def _fresh(self, path: str, kind: int) -> Operation:
        self._count += 1
        self._nodes[path] = node = kind * self._count
        return self._names((path, node))

    def _names(self, *names: tuple[str, int | None]) -> Operation:
        # A rename across directories would be two operations.
        (directory,) = {str(Path(name).parent) for name, _ in names}
        return Operation(
            "names", self._nodes[directory], tuple((Path(name).name, node) for name, node in names)
        )

    def _on_open(self, fd: int, path: str, flags: int, *_: Any) -> Operation | None:
        made = self._fresh(path, 1) if flags & os.O_CREAT else None
        self._files[fd] = self._nodes[path]
        return made

    def _on_write(self, count: int, fd: int, data: Any) -> Operation:
        return Operation("data", self._files[fd], data=bytes(memoryview(data)[:count]))

    def _on_fsync(self, _: None, fd: int) -> Operation:
        return Operation("sync", self._files[fd])

    def _on_rename(self, _: None, path: str, to: Any) -> Operation:
        if Path(to).name == self.kill_after_rename_to:
            self.killed, self.kill_after_rename_to = True, None
        self._nodes[str(to)] = node = self._nodes.pop(path)
        return self._names((path, None), (str(to), node))

    _on_replace = _on_rename

    def _on_unlink(self, _: None, path: str) -> Operation:
        del self._nodes[path]
        return self._names((path, None))

    _on_rmdir = _on_unlink

    def _on_mkdir(self, _: None, path: str, *_mode: int) -> Operation:
        return self._fresh(path, -1)


class Disk:
    """A disk model that separates durable state from operations that have not been synced."""

    def __init__(self) -> None:
        self._names: dict[int, dict[str, int]] = {}
        self._data: dict[int, bytes] = {}
        self._unsynced: list[Operation] = []

    def take(self, operation: Operation) -> None:
        """Apply an operation. A sync makes all earlier operations on its node durable."""
        if operation.what == "sync":
            self._apply(
                self._names,
                self._data,
                [one for one in self._unsynced if one.node == operation.node],
            )
            self._unsynced = [one for one in self._unsynced if one.node != operation.node]
        elif operation.what != "promise":
            self._unsynced.append(operation)

    def after_cut(self, survives: Callable[[Operation], Operation | None]) -> Tree:
        """Return the file tree after a power failure.

        `survives` returns what remains of each unsynced operation.
        """
        names, data = {node: dict(known) for node, known in self._names.items()}, dict(self._data)
        self._apply(
            names, data, [left for one in self._unsynced if (left := survives(one)) is not None]
        )
        tree: Tree = {}
        directories = [("", ROOT)]
        while directories:
            path, directory = directories.pop()
            for name, node in names.get(directory, {}).items():
                tree[path + name] = data.get(node, b"") if node > 0 else None
                if node < 0:
                    directories.append((f"{path}{name}/", node))
        return tree

    @staticmethod
    def _apply(
        names: dict[int, dict[str, int]], data: dict[int, bytes], operations: Sequence[Operation]
    ) -> None:
        for one in operations:
            if one.what == "data":
                data[one.node] = data.get(one.node, b"") + one.data
            for name, node in one.names:
                known = names.setdefault(one.node, {})
                known.pop(name, None)
                if node is not None:
                    known[name] = node


def _torn(operation: Operation) -> Operation:
    return dataclasses.replace(operation, data=operation.data[: len(operation.data) // 2])


def _zeros(operation: Operation) -> Operation:
    return dataclasses.replace(operation, data=bytes(len(operation.data)))


def cuts(
    operations: Sequence[Operation], first: int = 0, draws: int = 0
) -> Iterator[tuple[int, Tree]]:
    """Yield the promised step and a possible file tree for a power failure after each operation
    from `first` on.

    Each failure yields the extreme outcomes and `draws` random ones.
    """
    disk, promised = Disk(), 0
    for number, operation in enumerate(operations):
        disk.take(operation)
        promised = operation.promise or promised
        if number < first:
            continue
        yield promised, disk.after_cut(lambda _: None)
        yield promised, disk.after_cut(lambda one: one)
        yield promised, disk.after_cut(_torn)
        yield promised, disk.after_cut(_zeros)
        for draw in range(draws):
            rng = random.Random(number * draws + draw)
            yield promised, disk.after_cut(lambda one, rng=rng: rng.choice((None, one, _torn(one))))


def lay(tree: Tree, directory: Path) -> None:
    """Replace the contents of a directory with `tree`."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, data in sorted(tree.items(), key=lambda item: item[0]):
        path = directory / name
        if data is None:
            path.mkdir()
        else:
            path.write_bytes(data)
