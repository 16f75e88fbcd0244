"""Which installed packages a script imports, for the process that the next worker is forked from.

    begin()         before anything is done for the script
    served()        before its first line: what libraries have got of ours by now, each worker gives them
    keep(file)      once it has come to its steps
    read(file)      the agent: what can be loaded ahead of time

A package may read the environment when it is imported. So what the script has changed there goes along, as digests.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import FunctionType, ModuleType

import msgspec

from reknit.core import msgpack_codec
from reknit.core.errors import WireError

from . import script_snapshot
from .script_snapshot import is_the_users

_before: dict[str, str] = {}
_loaded: frozenset[str] = frozenset()
_served: frozenset[str] = frozenset()
_OURS = "reknit."


class Imports(msgspec.Struct, frozen=True):
    """What a script had imported when it began to train."""

    modules: tuple[str, ...]  # of installed packages, in the order in which their import began
    own: tuple[str, ...]  # packages of the script's own
    taken: tuple[str, ...]  # packages that have taken something of ours by a library's name, and so are not as they are
    argv: tuple[str, ...]  # sys.argv
    environment: dict[str, str]  # variables that have changed since the start of the process -> digest of the value now


def begin() -> None:
    """Remember what is loaded, and the environment."""
    global _before, _loaded, _served  # noqa: PLW0603  # a process has one of each
    _before, _loaded = dict(os.environ), frozenset(sys.modules)
    _served = _loaded


def served() -> None:
    """Remember who may have something of ours: `from accelerate import Accelerator` gives another one now."""
    global _served  # noqa: PLW0603  # as above
    _served = frozenset(sys.modules)


def keep_with_script(sources: str) -> dict[str, str]:
    """Keep script and imports for those who come later, once it has come to its work; return the script's digests."""
    texts = script_snapshot.loaded()
    script_snapshot.keep(Path(sources), texts)
    keep(beside(sources))
    return script_snapshot.digests(texts)


def keep(file: Path) -> None:
    """Write down what the script has imported, unless another worker has; nothing if `begin` was not called."""
    if not _loaded or file.exists():
        return
    names = tuple(name for name, module in list(sys.modules.items()) if name not in _loaded and installed(name, module))
    own = tuple(dict.fromkeys(name.partition(".")[0] for name in of_the_user(dict(sys.modules))))
    new = [(name, sys.modules[name]) for name in names if name not in _served]
    taken = tuple(dict.fromkeys(name.partition(".")[0] for name, module in new if _has_ours(module)))
    now = dict(os.environ)
    changed = {
        name: digest(now.get(name)) for name in _before.keys() | now.keys() if _before.get(name) != now.get(name)
    }
    draft = file.with_name(f"{file.name}.{os.getpid()}")
    with suppress(OSError):  # a full disk: then the next worker imports for itself
        draft.write_bytes(msgpack_codec.encode(Imports(names, own, taken, tuple(sys.argv), changed)))
        draft.rename(file)
    draft.unlink(missing_ok=True)


def beside(sources: str) -> Path:
    """Return the file for them, beside that of the script as it was."""
    return Path(f"{sources}.imports")


def read(file: Path) -> Imports | None:
    """Return what `keep` has written; None if there is nothing yet."""
    try:
        found: Imports = msgpack_codec.decode(file.read_bytes(), Imports)
    except (OSError, WireError):
        return None
    return found


def digest(value: str | None) -> str:
    """Name a variable's value without telling it; empty if it has none."""
    return "" if value is None else hashlib.sha256(os.fsencode(value)).hexdigest()


def installed(name: str, module: object) -> bool:
    """True for a module of an installed package: neither of Python, nor the script's own."""
    if name.partition(".")[0] in sys.stdlib_module_names or not isinstance(module, ModuleType):
        return False
    file = vars(module).get("__file__")
    return isinstance(file, str) and not is_the_users(file)


def _has_ours(module: ModuleType) -> bool:
    """True for `from accelerate import Accelerator` in a library, and for a class that is made of that."""
    if module.__name__.startswith(_OURS) or module.__name__ == "reknit":
        return False
    # by its type: `isinstance` asks the value for its class, and tensorboard's flags then read the command line
    types = [value for value in vars(module).values() if issubclass(type(value), type | FunctionType)]
    return any(
        str(part.__module__).startswith(_OURS)
        for value in types
        for part in (value.__mro__ if isinstance(value, type) else (value,))
    )


def of_the_user(modules: Mapping[str, object]) -> tuple[str, ...]:
    """Return names of modules that are the user's own."""
    files = ((name, vars(module).get("__file__")) for name, module in modules.items() if isinstance(module, ModuleType))
    return tuple(name for name, file in files if isinstance(file, str) and is_the_users(file))
