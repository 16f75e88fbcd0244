"""Snapshots the source of the script and the user's modules, so that all workers run the same code.

Suppose that a user edits `model.py` during a run, and a worker then crashes. Its replacement must
run the original code, like the surviving workers. The node's first worker therefore calls
`save_loaded` when the script reaches its training loop, and a later worker calls `activate` before
the script starts.

A module is the user's if its file belongs neither to the standard library nor to an installed
package.
"""

from __future__ import annotations

import fcntl
import functools
import importlib.util
import inspect
import io
import os
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import IO, Any

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.file_digests import MAX_FILE_BYTES, source_digest

# The source that this process runs, for each file that has changed on disk since the snapshot was
# taken.
_from_snapshot: dict[str, bytes] = {}
# `sysconfig` imports a module on first use, which must not happen while an import hook calls
# `is_user_file`.
_INSTALLED_DIRS = {
    sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")
}
_REKNIT_DIRS = tuple(
    Path(directory).resolve()
    for name in ("reknit", "reknit.worker")
    for directory in sys.modules[name].__path__
)


def read_loaded_sources() -> dict[str, bytes]:
    """Return the source of the script, and then of the user's loaded modules, by path."""
    sources: dict[str, bytes] = {}
    main = sys.modules.get("__main__")
    for module in (main, *list(sys.modules.values())):
        # `getattr` could load a lazy module.
        file = inspect.getattr_static(module, "__file__", None)
        if not isinstance(file, str) or not file.endswith(".py"):
            continue
        if module is main or is_user_file(file):
            with suppress(OSError):
                path = Path(file).absolute()
                if str(path) in _from_snapshot:
                    sources.setdefault(str(path), _from_snapshot[str(path)])
                elif path.stat().st_size <= MAX_FILE_BYTES:
                    sources.setdefault(str(path), path.read_bytes())
    return sources


def main_file() -> str:
    """Return the key of the script in `read_loaded_sources`."""
    return str(Path(getattr(sys.modules["__main__"], "__file__", None) or "").absolute())


def digests(
    sources: Mapping[str, bytes], digest: Callable[[bytes], str] = source_digest
) -> dict[str, str]:
    """Return a digest for each source file.

    Paths are relative to the script, whose location can differ by node. The script must be the
    first entry of `sources`.
    """
    if not sources:
        return {}
    script_dir = Path(next(iter(sources))).parent
    return {os.path.relpath(file, script_dir): digest(text) for file, text in sources.items()}


def save(file: Path, sources: Mapping[str, bytes]) -> None:
    """Write the source snapshot, unless another worker has already written it."""
    data = msgpack_codec.pack({os.fsencode(name): text for name, text in sources.items()})
    # Without a complete snapshot, workers load the current files, and their digests are compared.
    with suppress(OSError), file.open("ab") as snapshot:
        fcntl.lockf(snapshot, fcntl.LOCK_EX)
        if snapshot.seek(0, os.SEEK_END) == 0:
            snapshot.write(data)


def save_loaded(file: Path) -> dict[str, str]:
    """Save the source of the user's loaded modules for later workers, and return its digests."""
    sources = read_loaded_sources()
    save(file, sources)
    return digests(sources)


def load(file: Path) -> dict[str, bytes]:
    """Return the source of each file in the snapshot; empty if there is no complete snapshot."""
    try:
        saved = msgpack_codec.unpack(file.read_bytes())
    except (OSError, WireError):
        return {}
    return {os.fsdecode(name): text for name, text in saved.items()}


def activate(file: Path) -> tuple[str, ...]:
    """Make this process load the script and the user's modules from the snapshot.

    Returns the files that have changed.
    """
    changed = {name: text for name, text in load(file).items() if _current_source(name) != text}
    if changed:
        _from_snapshot.update(changed)
        sys.meta_path.insert(0, _Finder())
        # The script is read through this function.
        io.open_code = functools.partial(_open_code, io.open_code)
    return tuple(changed)


def _current_source(file: str) -> bytes | None:
    try:
        return Path(file).read_bytes()
    except OSError:
        return None


@functools.cache
def is_user_file(file: str) -> bool:
    """Return whether a file is outside the standard library and all installed packages."""
    absolute = os.path.abspath(file)  # noqa: PTH100 - pathlib is slow for the many modules of torch.
    # Debian has several `dist-packages` directories, and `sysconfig` reports at most one of them.
    if "/site-packages/" in absolute or "/dist-packages/" in absolute:
        return False
    path = Path(file).absolute()
    if any(path.is_relative_to(directory) for directory in _INSTALLED_DIRS):
        return False
    resolved = path.resolve()
    return not any(resolved.is_relative_to(directory) for directory in _REKNIT_DIRS)


def _open_code(original: Callable[[str], IO[bytes]], path: str) -> IO[bytes]:
    text = _from_snapshot.get(str(Path(path).absolute()))
    if text is None:
        return original(path)
    return io.BytesIO(text)


def find_spec_with(
    finders: Iterable[Any], name: str, path: Sequence[str] | None, target: ModuleType | None
) -> ModuleSpec | None:
    """Return the spec from the first of some meta path finders that finds a module."""
    for finder in finders:
        if hasattr(finder, "find_spec"):
            spec: ModuleSpec | None = finder.find_spec(name, path, target)
            if spec is not None:
                return spec
    return None


def _find_on_disk(
    name: str, path: Sequence[str] | None, target: ModuleType | None
) -> ModuleSpec | None:
    """Search ``sys.path``, and then use the later finders, which serve editable installations."""
    finders: list[Any] = [finder for finder in sys.meta_path if not isinstance(finder, _Finder)]
    if PathFinder not in finders:
        return PathFinder.find_spec(name, path, target)
    return find_spec_with(finders[finders.index(PathFinder) :], name, path, target)


class _Finder(MetaPathFinder):
    """An import finder that loads modules from the source snapshot if their files have changed."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec that loads the module from the snapshot, if its file has changed."""
        spec = _find_on_disk(name, path, target)
        if spec is not None and spec.origin:
            files = [spec.origin]
        else:
            files = list(self._candidate_paths(name, path))
        for file in files:
            text = _from_snapshot.get(str(Path(file).absolute()))
            if text is not None:
                return importlib.util.spec_from_file_location(
                    name, file, loader=_Loader(name, file, text)
                )
        return None

    def _candidate_paths(self, name: str, path: Sequence[str] | None) -> Iterator[str]:
        """Yield the paths at which a module whose file has been deleted could have been stored."""
        basename = name.rpartition(".")[2]
        if path is None:
            path = sys.path
        for directory in path:
            yield str(Path(directory, basename, "__init__.py"))
            yield str(Path(directory, f"{basename}.py"))


class _Loader(SourceFileLoader):
    """Loads a module from the source snapshot, ignoring any cached bytecode."""

    def __init__(self, name: str, path: str, text: bytes) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002 - The loader interface requires it.
        """Compile the module's source from the snapshot."""
        return compile(self._text, self.path, "exec", dont_inherit=True)

    def get_data(self, path: str) -> bytes:
        """Return the snapshot's source for the module's path, and read other paths from disk."""
        if path == self.path:
            return self._text
        return super().get_data(path)
