"""Snapshots the source of the script and the user's modules, so that workers that start later run the same code.

    save(file, texts)      in the node's first worker, when the script reaches its training loop
    activate(file)         in a later worker, before the script starts

A module is the user's if its file belongs neither to the standard library nor to an installed
package.
"""

from __future__ import annotations

import functools
import importlib.util
import inspect
import io
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import IO

import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError

_LARGEST = 4 << 20
"""Maximum size in bytes of a source file in the snapshot. Larger modules are assumed to be data."""
_from_snapshot: dict[str, bytes] = {}
"""The source that this process runs, for each file that has changed on disk since the snapshot was
taken.
"""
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
    """Return the source of the script and of the user's loaded modules by path, with the script first."""
    texts: dict[str, bytes] = {}
    main = sys.modules.get("__main__")
    for module in (main, *list(sys.modules.values())):
        # `getattr` could load a lazy module.
        file = inspect.getattr_static(module, "__file__", None)
        if (
            isinstance(file, str)
            and file.endswith(".py")
            and (module is main or is_user_file(file))
        ):
            with suppress(OSError):
                path = Path(file).absolute()
                if str(path) in _from_snapshot:
                    texts.setdefault(str(path), _from_snapshot[str(path)])
                elif path.stat().st_size <= _LARGEST:
                    texts.setdefault(str(path), path.read_bytes())
    return texts


def digests(texts: Mapping[str, bytes]) -> dict[str, str]:
    """Return a digest for each source file.

    Paths are relative to the script, whose location can differ by node.

    Only line endings are ignored, because a checkout may convert them. Other white space can change
    what code means.
    """
    if not texts:
        return {}
    script_dir = Path(next(iter(texts))).parent
    return {
        os.path.relpath(file, script_dir): xxhash.xxh3_64_hexdigest(b"\n".join(text.splitlines()))
        for file, text in texts.items()
    }


def save(file: Path, texts: Mapping[str, bytes]) -> None:
    """Atomically write the source snapshot to a file, unless another worker has already written it."""
    draft = file.with_name(f"{file.name}.{os.getpid()}")
    # If the disk is full, later workers load the current files, and their digests are compared.
    with suppress(OSError):
        draft.write_bytes(
            msgpack_codec.pack({os.fsencode(name): text for name, text in texts.items()})
        )
        with suppress(FileExistsError):
            os.link(draft, file)
    draft.unlink(missing_ok=True)


def save_loaded(file: Path) -> dict[str, str]:
    """Save the source of the user's loaded modules for later workers, and return its digests."""
    texts = read_loaded_sources()
    save(file, texts)
    return digests(texts)


def activate(file: Path) -> tuple[str, ...]:
    """Make this process load the script and the user's modules from the snapshot.

    Returns the files that have changed.
    """
    try:
        texts = {
            os.fsdecode(name): text
            for name, text in msgpack_codec.unpack(file.read_bytes()).items()
        }
    except (OSError, WireError):
        return ()
    changed = {name: text for name, text in texts.items() if _current_source(name) != text}
    if changed:
        _from_snapshot.update(changed)
        sys.meta_path.insert(0, _Finder(changed))
        io.open_code = _opener(io.open_code, changed)  # type: ignore[assignment] # The script is read through this function.
    return tuple(changed)


def _current_source(file: str) -> bytes | None:
    try:
        return Path(file).read_bytes()
    except OSError:
        return None


@functools.cache
def is_user_file(file: str) -> bool:
    """Return whether a file is the user's code, rather than part of the standard library or an installed package."""
    if "/site-packages/" in os.path.abspath(file):  # noqa: PTH100 - pathlib is slow for the many modules of torch.
        return False
    path = Path(file).absolute()
    inside = any(path.is_relative_to(directory) for directory in _INSTALLED_DIRS)
    return not inside and not any(map(path.resolve().is_relative_to, _REKNIT_DIRS))


def _opener(
    before: Callable[[str], IO[bytes]], texts: Mapping[str, bytes]
) -> Callable[[str], IO[bytes]]:
    def open_code(path: str) -> IO[bytes]:
        text = texts.get(str(Path(path).absolute()))
        return before(path) if text is None else io.BytesIO(text)

    return open_code


class _Finder(MetaPathFinder):
    """An import finder that loads modules from the source snapshot if their files have changed."""

    def __init__(self, texts: Mapping[str, bytes]) -> None:
        self._texts = texts

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec that loads the module from the snapshot, or None if its file is unchanged."""
        spec = PathFinder.find_spec(name, path, target)
        files = (
            [spec.origin] if spec is not None and spec.origin else list(self._missing(name, path))
        )
        for file in files:
            text = self._texts.get(str(Path(file).absolute()))
            if text is not None:
                return importlib.util.spec_from_file_location(
                    name, file, loader=_Loader(name, file, text)
                )
        return None

    def _missing(self, name: str, path: Sequence[str] | None) -> Iterator[str]:
        """Yield the paths at which a module whose file has been deleted could have been stored."""
        last = name.rpartition(".")[2]
        for directory in sys.path if path is None else path:
            yield str(Path(directory, last, "__init__.py"))
            yield str(Path(directory, f"{last}.py"))


class _Loader(SourceFileLoader):
    """Loads a module from the source snapshot, ignoring any cached bytecode."""

    def __init__(self, name: str, path: str, text: bytes) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002 - The loader interface requires it.
        """Compile the module's source from the snapshot."""
        return compile(self._text, self.path, "exec", dont_inherit=True)

    def get_data(self, path: str) -> bytes:
        """Return the snapshot's source for the module's own path, and read other paths from disk."""
        return self._text if path == self.path else super().get_data(path)
