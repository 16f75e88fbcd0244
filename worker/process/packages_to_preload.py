"""Records the installed packages that a script imports, so that a forkserver can preload them for later workers.

    record_baseline()     in the worker, before the script starts
    save_imports(file)    in the worker, when the script reaches its training loop
    read(file)            in the agent, to get the modules to preload

A package may read environment variables on import, so digests of the variables that the script changed are recorded
too.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import random
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import msgspec

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

from . import script_snapshot
from .script_snapshot import is_user_file

_before: dict[str, str] = {}
_loaded: frozenset[str] = frozenset()
_loaded_unseeded: frozenset[str] = frozenset()  # Set by `stop_recording`.
_ENVIRONMENT_EVENTS = frozenset({"os.putenv", "os.unsetenv"})
_REKNIT_PREFIX = "reknit."


class Imports(msgspec.Struct, frozen=True):
    """The modules that a script had imported when it started training."""

    modules: tuple[str, ...]  # Modules of installed packages, in the order in which their import started.
    own: tuple[str, ...]  # The user's own packages.
    taken: tuple[str, ...]  # Packages that import or subclass a reknit class or function. They are never preloaded.
    argv: tuple[str, ...]  # The script's `sys.argv`.
    environment: dict[str, str]  # Digest of each environment variable that changed since the process started.
    omitted: str = ""  # Why `modules` ends early, if it does.
    unseeded: int = 0
    """Number of `modules` that were imported before `random` was seeded. They may draw random numbers on import."""


class _ImportRecorder:
    """Observes the order of a script's imports and of its changes to the environment.

    It is a meta path finder that finds nothing, and an audit hook.
    """

    def __init__(self, rank_variables: Iterable[str], is_distributed: Callable[[], bool]) -> None:
        self.rank_variables = tuple(rank_variables)
        self.modules: list[str] = []  # In the order in which their import started.
        self.roots: set[int] = set()  # Indexes of the modules whose import was not caused by importing a library.
        self.startup_packages: set[str] = set()
        self.first_change: tuple[int, str] | None = None  # Number of modules at that time, and the variable.
        self.seeded_at: int | None = None  # Number of modules when `random` was first found seeded.
        self.loaded_unseeded: frozenset[str] = frozenset()  # Unlike `modules`, it omits those only looked up by then.
        self._is_distributed = is_distributed
        random.random()  # The first draw after a seeding changes the key.
        self._random_key = random_key()

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        if not _importing_library():
            self.roots.add(len(self.modules))
            if self.seeded_at is None and random_key() != self._random_key:
                self.seeded_at, self.loaded_unseeded = len(self.modules), frozenset(sys.modules)
        self.modules.append(name)
        if "." not in name and not self._is_distributed():
            self.startup_packages.add(name)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        # A change that a library makes at import is repeated when the library is preloaded.
        if event in _ENVIRONMENT_EVENTS and self.first_change is None and not _importing_library():
            name, *value = arguments
            if os.environb.get(name) != (value[0] if value else None):
                self.first_change = len(self.modules), os.fsdecode(name)


def random_key() -> object:
    """Return a value that identifies the seed of `random`. It also changes after every 624 draws."""
    return random.getstate()[1][:-1]


def _importing_library() -> bool:
    """Return whether the calling thread is executing the top level of an installed module."""
    return any(
        frame.f_globals.get("__name__") != "__main__" and not is_user_file(frame.f_code.co_filename)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_code.co_name == "<module>"
    )


_recorder: _ImportRecorder | None = None


def record_import_order(rank_variables: Iterable[str], is_distributed: Callable[[], bool]) -> None:
    """Record the imports of a rank, so that `save_imports` only lists what can be preloaded without a visible effect.

    Packages that the script first imports after it has created a process group are not listed, because they may be
    imported conditionally, and loading them earlier would reorder their side effects. The list also ends before the
    first import that loads native code after the script has changed the environment. Such code may read a variable
    like `OMP_NUM_THREADS` when it is loaded, and that cannot be observed.

    Args:
        rank_variables: The environment variables that differ between ranks or attempts.
        is_distributed: Returns whether the script has created a process group.
    """
    global _recorder  # noqa: PLW0603 - A process runs one script.
    _recorder = _ImportRecorder(rank_variables, is_distributed)
    sys.meta_path.insert(0, _recorder)
    sys.addaudithook(_recorder.audit)


def stop_recording() -> None:
    """Stop recording the order of the script's imports, and remember which ones preceded the seeding of `random`."""
    global _recorder, _loaded_unseeded  # noqa: PLW0603 - A process runs one script.
    if _recorder is not None:
        _loaded_unseeded = _recorder.loaded_unseeded or frozenset(sys.modules)
    # Another thread may be iterating over the list, so it is replaced rather than changed.
    sys.meta_path = [finder for finder in sys.meta_path if finder is not _recorder]
    _recorder = None


def record_baseline() -> None:
    """Record the loaded modules and the environment before the script starts."""
    global _before, _loaded  # This state is process-wide.
    _before, _loaded = dict(os.environ), frozenset(sys.modules)


@contextmanager
def launcher_changes() -> Iterator[None]:
    """Context manager whose changes to environment variables are not recorded as changes made by the script."""
    earlier = dict(os.environ)
    yield
    for name in earlier.keys() - os.environ.keys():
        _before.pop(name, None)
    _before.update({name: value for name, value in os.environ.items() if earlier.get(name) != value})


def save_sources_and_imports(sources: str) -> dict[str, str]:
    """Save the script's source and imports for later workers, and return the digests of the source files."""
    texts = script_snapshot.read_loaded_sources()
    script_snapshot.save(Path(sources), texts)
    save_imports(imports_path(sources))
    return script_snapshot.digests(texts)


def save_imports(file: Path) -> None:
    """Write the script's imports to a file, unless another worker already has or `record_baseline` was not called."""
    if not _loaded or file.exists():
        return
    names = tuple(
        name for name, module in list(sys.modules.items()) if name not in _loaded and is_installed(name, module)
    )
    own = tuple(dict.fromkeys(name.partition(".")[0] for name in user_modules(dict(sys.modules))))
    new = [(name, sys.modules[name]) for name in names]
    taken = tuple(dict.fromkeys(name.partition(".")[0] for name, module in new if _references_reknit(module)))
    now = dict(os.environ)
    changed = {
        name: digest(now.get(name)) for name in _before.keys() | now.keys() if _before.get(name) != now.get(name)
    }
    unseeded = max((index + 1 for index, name in enumerate(names) if name in _loaded_unseeded), default=0)
    imports = Imports(names, own, taken, tuple(sys.argv), changed, unseeded=unseeded)
    if _recorder is not None:
        imports = _as_recorded(imports, _recorder)
        stop_recording()
    draft = file.with_name(f"{file.name}.{os.getpid()}")
    with suppress(OSError):  # If the disk is full, later workers start without preloading.
        draft.write_bytes(msgpack_codec.encode(imports))
        draft.rename(file)
    draft.unlink(missing_ok=True)


def _as_recorded(imports: Imports, recorder: _ImportRecorder) -> Imports:
    installed_modules, modules, omitted = set(imports.modules), list(recorder.modules), ""
    if recorder.first_change is not None:
        changed_at, variable = recorder.first_change
        native = (
            index for index in range(changed_at, len(modules)) if _is_extension(modules[index], installed_modules)
        )
        if (first_native := next(native, None)) is not None:
            end = max((root for root in list(recorder.roots) if root <= first_native), default=0)
            modules, omitted = modules[:end], f"the script sets {variable} before it imports {modules[end]}"

    def listed(names: list[str]) -> tuple[str, ...]:
        at_startup = (name for name in names if name.partition(".")[0] in recorder.startup_packages)
        return tuple(dict.fromkeys(name for name in at_startup if name in installed_modules))

    return msgspec.structs.replace(
        imports,
        modules=listed(modules),
        unseeded=len(listed(modules[: recorder.seeded_at])),
        taken=(),
        environment=imports.environment | dict.fromkeys(recorder.rank_variables, "differs between ranks"),
        omitted=omitted,
    )


def _is_extension(name: str, installed_modules: set[str]) -> bool:
    return name in installed_modules and str(sys.modules[name].__file__).endswith(tuple(EXTENSION_SUFFIXES))


def imports_path(sources: str) -> Path:
    """Return the path of the recorded imports, which is next to the snapshot of the script's source."""
    return Path(f"{sources}.imports")


def read(file: Path) -> Imports | None:
    """Read the imports that `save_imports` recorded. Returns None if the file does not exist yet or is invalid."""
    try:
        found: Imports = msgpack_codec.decode(file.read_bytes(), Imports)
    except (OSError, WireError):
        return None
    return found


def digest(value: str | None) -> str:
    """Return the SHA-256 digest of an environment variable's value, or an empty string if it is unset."""
    return "" if value is None else hashlib.sha256(os.fsencode(value)).hexdigest()


def is_installed(name: str, module: object) -> bool:
    """Return whether a module belongs to an installed package, rather than to the standard library or the user."""
    if name.partition(".")[0] in sys.stdlib_module_names or not isinstance(module, ModuleType):
        return False
    file = vars(module).get("__file__")
    return isinstance(file, str) and not is_user_file(file)


def _references_reknit(module: ModuleType) -> bool:
    """Return whether a library module holds a class or function of reknit, or a subclass of such a class."""
    if module.__name__.startswith(_REKNIT_PREFIX) or module.__name__ == "reknit":
        return False
    # Use `type()`, because `isinstance` reads `__class__`, which makes TensorBoard's flags parse the command line.
    types = [value for value in vars(module).values() if issubclass(type(value), type | FunctionType)]
    return any(
        str(part.__module__).startswith(_REKNIT_PREFIX)
        for value in types
        for part in (value.__mro__ if isinstance(value, type) else (value,))
    )


def user_modules(modules: Mapping[str, object]) -> tuple[str, ...]:
    """Return the names of the modules that are the user's own code."""
    files = ((name, vars(module).get("__file__")) for name, module in modules.items() if isinstance(module, ModuleType))
    return tuple(name for name, file in files if isinstance(file, str) and is_user_file(file))
