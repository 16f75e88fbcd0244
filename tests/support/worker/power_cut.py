"""What a power cut may leave of files: every operation is recorded, and played again up to a cut.

    with Recorder(root) as recorder:
        …                               # any code that works below `root`, on any thread
        recorder.promise(3)             # from now on this must be found
    for promised, tree in cuts(recorder.operations):
        lay(tree, folder)               # … and look what can be read there

A file system promises little (Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014): bytes are on disk
once their file was synced, a name once its folder was. Of all since then any part may be there, bytes also torn or as
zeros; only a rename is whole. Operations are taken where Python asks the kernel for them, and at the end the files are
compared with what was recorded: so none goes by unseen.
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
"""Path below the root -> what the file holds, None for a folder."""
ROOT = 0
"""Files and folders are numbered: folders from here down, files up."""


class Killed(SystemExit):
    """The process that works here was killed; a thread ends by it without a word."""


@dataclasses.dataclass(frozen=True, slots=True)
class Operation:
    """One operation on the file or folder `node`."""

    what: Literal["names", "data", "sync", "promise"]
    node: int = ROOT
    names: tuple[tuple[str, int | None], ...] = ()  # what folder `node` calls by a name from now on, None: nothing
    data: bytes = b""  # appended to file `node`
    promise: int = 0  # must be found from now on


class Recorder:
    """Records what happens below `root`; with `kill_at` that operation and all after it fail, until `restart`."""

    def __init__(self, root: Path, kill_at: int = -1) -> None:
        self.operations: list[Operation] = []
        self.killed = False
        self._root, self._kill_at = str(root), kill_at
        self._nodes, self._count = {self._root: ROOT}, 0
        self._files: dict[int, int] = {}  # descriptor -> what is open
        self._lock = threading.RLock()
        self._patch = pytest.MonkeyPatch()

    def promise(self, step: int) -> None:
        self.operations.append(Operation("promise", promise=step))

    def restart(self) -> None:
        """Another process works here from now on."""
        self.killed, self._kill_at = False, -1

    def __enter__(self) -> Recorder:
        real = os.close
        for name in ("open", "write", "fsync", "rename", "replace", "unlink", "mkdir", "rmdir"):
            self._patch.setattr(os, name, self._recorded(getattr(os, name), getattr(self, f"_on_{name}")))

        def close(fd: int) -> None:
            self._files.pop(fd, None)
            real(fd)

        self._patch.setattr(os, "close", close)
        self._patch.setattr(threading, "excepthook", lambda _: None)  # of the threads that were killed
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
            assert disk.after_cut(lambda operation: operation) == there, "something was written unseen"

    def _recorded(self, real: Callable[..., Any], record: Callable[..., Operation | None]) -> Callable[..., Any]:
        def call(where: Any, *args: Any, **named: Any) -> Any:
            ours = where in self._files if isinstance(where, int) else str(where).startswith(self._root + "/")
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
        (folder,) = {str(Path(name).parent) for name, _ in names}  # between folders a rename would be two operations
        return Operation("names", self._nodes[folder], tuple((Path(name).name, node) for name, node in names))

    def _on_open(self, fd: int, path: str, flags: int, *_: Any) -> Operation | None:
        made = self._fresh(path, 1) if flags & os.O_CREAT else None
        self._files[fd] = self._nodes[path]
        return made

    def _on_write(self, count: int, fd: int, data: Any) -> Operation:
        return Operation("data", self._files[fd], data=bytes(memoryview(data)[:count]))

    def _on_fsync(self, _: None, fd: int) -> Operation:
        return Operation("sync", self._files[fd])

    def _on_rename(self, _: None, path: str, to: Any) -> Operation:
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
    """What is on disk for certain, and what may be."""

    def __init__(self) -> None:
        self._names: dict[int, dict[str, int]] = {}
        self._data: dict[int, bytes] = {}
        self._loose: list[Operation] = []

    def take(self, operation: Operation) -> None:
        """Do an operation; a sync makes all before it certain for its node."""
        if operation.what == "sync":
            self._apply(self._names, self._data, [one for one in self._loose if one.node == operation.node])
            self._loose = [one for one in self._loose if one.node != operation.node]
        elif operation.what != "promise":
            self._loose.append(operation)

    def after_cut(self, survives: Callable[[Operation], Operation | None]) -> Tree:
        """What is there if of each operation that is not certain only so much came to disk."""
        names, data = {node: dict(known) for node, known in self._names.items()}, dict(self._data)
        self._apply(names, data, [left for one in self._loose if (left := survives(one)) is not None])
        tree: Tree = {}
        folders = [("", ROOT)]
        while folders:
            path, folder = folders.pop()
            for name, node in names.get(folder, {}).items():
                tree[path + name] = data.get(node, b"") if node > 0 else None
                if node < 0:
                    folders.append((f"{path}{name}/", node))
        return tree

    @staticmethod
    def _apply(names: dict[int, dict[str, int]], data: dict[int, bytes], operations: Sequence[Operation]) -> None:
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


def cuts(operations: Sequence[Operation], first: int = 0, draws: int = 0) -> Iterator[tuple[int, Tree]]:
    """Yield what was promised and what may be there, for a cut after each operation from the `first` on.

    Extremes, and so many `draws` at random.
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
            chance = random.Random(number * draws + draw)
            yield promised, disk.after_cut(lambda one, chance=chance: chance.choice((None, one, _torn(one))))


def lay(tree: Tree, folder: Path) -> None:
    """Put a tree into a folder, in place of all that it holds."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, data in sorted(tree.items(), key=lambda item: item[0]):
        path = folder / name
        if data is None:
            path.mkdir()
        else:
            path.write_bytes(data)
