"""Which installed packages a script imports, for the process that the next worker is forked from.

    begin()         before anything is done for the script
    keep(file)      once it has come to its steps
    read(file)      the agent: what can be loaded ahead of time

A package may read the environment when it is imported. So what the script has changed there goes along, as digests.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import FunctionType, ModuleType

import msgspec

from reknit.core import msgpack_codec
from reknit.core.errors import WireError

from . import script_snapshot
from .script_snapshot import is_the_users

_before: dict[str, str] = {}
_loaded: frozenset[str] = frozenset()
_OURS = "reknit."
_NEVER_PRELOADED = ("reknit.transformers", "reknit.lightning")  # Importing them configures the worker.


class Imports(msgspec.Struct, frozen=True):
    """What a script had imported when it began to train."""

    modules: tuple[str, ...]  # of installed packages, in the order in which their import began
    own: tuple[str, ...]  # packages of the script's own
    taken: tuple[str, ...]  # packages that have taken something of ours by a library's name, and so are not as they are
    argv: tuple[str, ...]  # sys.argv
    environment: dict[str, str]  # variables that have changed since the start of the process -> digest of the value now
    native: dict[str, str] = {}
    """Extension module -> `environment_digest` at its import. Native code can read variables unobserved."""


class _ImportRecorder:
    """A meta path finder that finds nothing, and records when each module was first imported."""

    def __init__(self, rank_variables: Iterable[str], is_distributed: Callable[[], bool]) -> None:
        self.rank_variables = tuple(rank_variables)
        self.environments: dict[str, str] = {}  # Module -> `environment_digest`, in import order.
        self.startup_packages: set[str] = set()
        self._is_distributed = is_distributed
        self._base = dict(os.environb)

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        self.environments.setdefault(name, environment_digest(self._base))
        if "." not in name and not self._is_distributed():
            self.startup_packages.add(name)


_recorder: _ImportRecorder | None = None


def record_import_order(rank_variables: Iterable[str], is_distributed: Callable[[], bool]) -> None:
    """Record the imports of a rank, so that `keep` only lists what can be preloaded without a visible effect.

    Packages that the script first imports after it has created a process group are not listed, because they may be
    imported conditionally, and loading them earlier would reorder their side effects.

    Args:
        rank_variables: The environment variables that differ between ranks or attempts.
        is_distributed: Returns whether the script has created a process group.
    """
    global _recorder  # noqa: PLW0603 - A process runs one script.
    _recorder = _ImportRecorder(rank_variables, is_distributed)
    sys.meta_path.insert(0, _recorder)


def stop_recording() -> None:
    """Undo `record_import_order`."""
    global _recorder  # noqa: PLW0603 - A process runs one script.
    # Another thread may be iterating over the list, so it is replaced rather than changed.
    sys.meta_path = [finder for finder in sys.meta_path if finder is not _recorder]
    _recorder = None


def environment_digest(base: Mapping[bytes, bytes]) -> str:
    """Return a digest of the differences between the current environment and `base`; empty if there are none."""
    changes = dict(os.environb).items() ^ base.items()
    changed = sorted({(name, os.environb.get(name, b"\0")) for name, _ in changes})
    return hashlib.sha256(repr(changed).encode()).hexdigest()[:16] if changed else ""


def begin() -> None:
    """Remember what is loaded, and the environment."""
    global _before, _loaded  # a process has one of each
    _before, _loaded = dict(os.environ), frozenset(sys.modules)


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
    names = tuple(name for name in names if name not in _NEVER_PRELOADED)
    own = tuple(dict.fromkeys(name.partition(".")[0] for name in of_the_user(dict(sys.modules))))
    new = [(name, sys.modules[name]) for name in names]
    taken = tuple(dict.fromkeys(name.partition(".")[0] for name, module in new if _has_ours(module)))
    now = dict(os.environ)
    changed = {
        name: digest(now.get(name)) for name in _before.keys() | now.keys() if _before.get(name) != now.get(name)
    }
    imports = Imports(names, own, taken, tuple(sys.argv), changed)
    if _recorder is not None:
        imports = _as_recorded(imports, _recorder)
        stop_recording()
    draft = file.with_name(f"{file.name}.{os.getpid()}")
    with suppress(OSError):  # a full disk: then the next worker imports for itself
        draft.write_bytes(msgpack_codec.encode(imports))
        draft.rename(file)
    draft.unlink(missing_ok=True)


def _as_recorded(imports: Imports, recorder: _ImportRecorder) -> Imports:
    installed_modules, environments = set(imports.modules), dict(recorder.environments)
    ordered = [name for name in environments if name in installed_modules]
    extensions = [name for name in ordered if str(sys.modules[name].__file__).endswith(tuple(EXTENSION_SUFFIXES))]
    return msgspec.structs.replace(
        imports,
        modules=tuple(name for name in ordered if name.partition(".")[0] in recorder.startup_packages),
        taken=(),
        environment=imports.environment | dict.fromkeys(recorder.rank_variables, "differs between ranks"),
        native={name: environments[name] for name in extensions},
    )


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
