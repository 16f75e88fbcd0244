"""The script and the modules it was made of, as they were when the run began: a worker that comes later runs the same.

    sources.keep(file)              the first worker of a node, once its script has come to its steps
    sources.use(file)               a later one, before its script begins

Modules are those of the user's: loaded from a file that belongs neither to Python nor to an installed package.
"""

from __future__ import annotations

import functools
import importlib.util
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

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

_LARGEST = 4 << 20
"""Bytes of a module from which on it is data rather than a script."""
_OURS = tuple(Path(folder).resolve() for name in ("reknit", "reknit.worker") for folder in sys.modules[name].__path__)


def loaded() -> dict[str, bytes]:
    """Return file -> text of the script, first, and of the user's modules that are loaded."""
    texts: dict[str, bytes] = {}
    main = sys.modules.get("__main__")
    for module in (main, *list(sys.modules.values())):
        file = getattr(module, "__file__", None)
        if isinstance(file, str) and file.endswith(".py") and (module is main or is_the_users(file)):
            with suppress(OSError):
                path = Path(file).absolute()
                if path.stat().st_size <= _LARGEST:
                    texts.setdefault(str(path), path.read_bytes())
    return texts


def digests(texts: Mapping[str, bytes]) -> dict[str, str]:
    """Return name -> digest, the script's first; a path counts from where the script lies: nodes keep it elsewhere."""
    if not texts:
        return {}
    home = Path(next(iter(texts))).parent
    return {
        os.path.relpath(file, home): xxhash.xxh3_64_hexdigest(b"\n".join(text.split())) for file, text in texts.items()
    }


def keep(file: Path, texts: Mapping[str, bytes]) -> None:
    """Keep texts in this file, unless another worker has; it is there whole or not at all."""
    draft = file.with_name(f"{file.name}.{os.getpid()}")
    with suppress(OSError):  # a full disk: then later workers read what lies there, and are compared
        draft.write_bytes(msgpack_codec.pack({os.fsencode(name): text for name, text in texts.items()}))
        with suppress(FileExistsError):
            os.link(draft, file)
    draft.unlink(missing_ok=True)


def use(file: Path) -> tuple[str, ...]:
    """Let this process load script and modules as they were kept. Returns files that have changed since."""
    try:
        texts = {os.fsdecode(name): text for name, text in msgpack_codec.unpack(file.read_bytes()).items()}
    except (OSError, WireError):
        return ()
    changed = {name: text for name, text in texts.items() if _now(name) != text}
    if changed:
        sys.meta_path.insert(0, _Finder(changed))
        io.open_code = _opener(io.open_code, changed)  # type: ignore[assignment] # by which runpy reads a script
    return tuple(changed)


def _now(file: str) -> bytes | None:
    try:
        return Path(file).read_bytes()
    except OSError:
        return None


@functools.cache
def is_the_users(file: str) -> bool:
    """True for a file that belongs neither to Python nor to an installed package."""
    path = Path(file).absolute()
    paths = sysconfig.get_paths()
    installed = {paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    inside = any(path.is_relative_to(folder) for folder in installed)
    return not inside and "site-packages" not in path.parts and not any(map(path.resolve().is_relative_to, _OURS))


def _opener(before: Callable[[str], IO[bytes]], texts: Mapping[str, bytes]) -> Callable[[str], IO[bytes]]:
    def open_code(path: str) -> IO[bytes]:
        text = texts.get(str(Path(path).absolute()))
        return before(path) if text is None else io.BytesIO(text)

    return open_code


class _Finder(MetaPathFinder):
    """Finds modules where they are, and gives those that have changed as they were."""

    def __init__(self, texts: Mapping[str, bytes]) -> None:
        self._texts = texts

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        spec = PathFinder.find_spec(name, path, target)
        files = [spec.origin] if spec is not None and spec.origin else list(self._missing(name, path))
        for file in files:
            text = self._texts.get(str(Path(file).absolute()))
            if text is not None:
                return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file, text))
        return None

    def _missing(self, name: str, path: Sequence[str] | None) -> Iterator[str]:
        """Where a module lay whose file is gone."""
        last = name.rpartition(".")[2]
        for folder in sys.path if path is None else path:
            yield str(Path(folder, last, "__init__.py"))
            yield str(Path(folder, f"{last}.py"))


class _Loader(SourceFileLoader):
    """Gives a module as it was, and heeds no bytecode that was made of it since."""

    def __init__(self, name: str, path: str, text: bytes) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002 - the loader's signature
        """See `importlib.abc.InspectLoader`."""
        return compile(self._text, self.path, "exec", dont_inherit=True)

    def get_data(self, path: str) -> bytes:
        """See `importlib.abc.ResourceLoader`."""
        return self._text if path == self.path else super().get_data(path)
