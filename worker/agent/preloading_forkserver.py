"""A forkserver that preloads the script's imports, so that replacement workers start faster.

The base forkserver forks this process once a worker has reached its training loop. It imports the packages one by one
at low CPU priority, reports that it is ready, and forks all later workers.

If an import has a side effect that a worker could observe, this process exits and the next attempt skips the package.
Such side effects are starting threads, opening an accelerator, drawing random numbers, reading an environment variable
that the script sets, and importing one of the user's modules.
"""

from __future__ import annotations

import gc
import importlib
import inspect
import os
import random
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import ModuleSpec
from multiprocessing.connection import Connection
from pathlib import Path
from socket import AF_UNIX, socket
from types import ModuleType
from typing import Any, NoReturn

from reknit.runtime import _stdlib_compat, process_title
from reknit.runtime.prctl import die_with_parent
from reknit.worker.process import cpu_priority, packages_to_preload, sigterm
from reknit.worker.process.packages_to_preload import Imports

READY = ""
_ACCELERATORS = ("/dev/nvidia", "/dev/kfd", "/dev/dri", "/dev/accel", "/dev/davinci")
_MODULE = "<module>"
_WITHOUT_THREADS = {"JE_ARROW_MALLOC_CONF": "background_thread:false"}
"""Environment variables that stop packages from starting threads on import.

The background thread of pyarrow's allocator is optional. Without this setting, pandas, datasets and transformers could
not be preloaded wherever pyarrow is installed.
"""


class NotPreloadable(BaseException):
    """Raised if a package cannot be preloaded. It is a `BaseException` so that `except Exception` cannot hide it."""

    def __init__(self, packages: Sequence[str], why: str) -> None:
        super().__init__(*packages)
        self.packages, self.why = tuple(dict.fromkeys(packages)), why


def main(address: str, status_pipe: Connection, imports: Imports, without: frozenset[str], key: bytes) -> NoReturn:
    """Preload the packages, report the result, and fork workers until the agent exits.

    Args:
        address: Path of the Unix socket to listen on.
        status_pipe: Receives `READY`, or `(packages, reason)` if preloading failed and this process exits.
        imports: The imports that the first worker recorded.
        without: Packages that are known not to support preloading.
        key: The forkserver's authentication key; empty before Python 3.14.
    """
    os.setsid()  # With autogroup scheduling, CPU priority can only be lowered for a whole session.
    die_with_parent(os.getppid())
    sigterm.ignore_in_parent()
    process_title.set_title("reknit forkserver: preloading the script's imports")
    try:
        with cpu_priority.lowered_priority(), _suppress_output():
            load(imports, without)
    except NotPreloadable as error:
        status_pipe.send((error.packages, error.why))
        os._exit(0)
    gc.collect()
    gc.freeze()
    process_title.set_title("reknit forkserver: preloaded the script's imports")
    listener = socket(AF_UNIX)
    listener.bind(address)
    Path(address).chmod(0o600)
    listener.listen()
    status_pipe.send(READY)
    # EOF on this pipe means that the agent has exited. Pass a copy, because each child closes the descriptor.
    alive = os.dup(status_pipe.fileno())
    status_pipe.close()
    _stdlib_compat.serve_forks(listener.detach(), alive, key)
    os._exit(0)


def load(imports: Imports, without: frozenset[str]) -> None:
    """Preload the modules that the first worker imported, in order, and check each import for side effects.

    Args:
        imports: The imports that the first worker recorded.
        without: Packages to skip. A package that imports one of them cannot be preloaded either.

    Raises:
        NotPreloadable: If preloading a package has a side effect that a worker could observe.
    """
    if shadowed := sorted(sys.modules.keys() & set(imports.own) - {"__main__", "__mp_main__"}):
        packages = [name.partition(".")[0] for name in imports.modules]
        if not without.issuperset(packages):
            raise NotPreloadable(packages, f"the script has its own module named {shadowed[0]}")
    argv = sys.argv
    without |= frozenset(imports.taken)
    quiet = {name: value for name, value in _WITHOUT_THREADS.items() if name not in os.environ}
    os.environ.update(quiet)
    watch = _SideEffectDetector(imports, without)
    sys.meta_path.insert(0, watch)
    os.environ.__class__ = _make_recording_environ(watch)
    sys.argv = list(imports.argv)
    try:
        for index, name in enumerate(imports.modules):
            if name.partition(".")[0] not in without and name not in sys.modules:
                may_draw = index < imports.unseeded
                random.seed()
                random.random()  # The first draw after a seeding changes the key.
                known, rng_state = set(sys.modules), _rng_state(may_draw=may_draw)
                try:
                    importlib.import_module(name)
                except NotPreloadable:
                    raise
                except BaseException:  # noqa: BLE001, S110 - The error is raised again when the script imports it.
                    pass
                new = {item: sys.modules[item] for item in sys.modules.keys() - known}
                watch.check(name, new, rng_unchanged=rng_state.items() <= _rng_state(may_draw=may_draw).items())
    finally:
        os.environ.__class__ = watch.plain
        sys.meta_path.remove(watch)
        sys.argv = argv
        for name in quiet:
            del os.environ[name]


class _SideEffectDetector:
    """Detects side effects of a package while it is being imported."""

    def __init__(self, imports: Imports, without: frozenset[str]) -> None:
        self.plain = type(os.environ)
        self._environment = imports.environment
        self._own = frozenset(imports.own)
        self._without = without
        self._threads = _threads()
        self._read: dict[str, tuple[str, ...]] = {}
        self._looked_up_by: dict[str, tuple[str, ...]] = {}  # Excluded package -> the packages that looked it up.
        self._last = ""

    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:  # noqa: ARG002
        """Check each import before the real finders run. Implements `MetaPathFinder`, but never finds a module."""
        package = name.partition(".")[0]
        if package in self._own:
            raise NotPreloadable(_packages_being_imported(), f"it imports {package}, one of your own modules")
        self._check_excluded_packages()
        if name in self._without:
            self._looked_up_by[name] = _packages_being_imported()
        if self._started_threads():
            raise NotPreloadable((*_packages_being_imported(), self._last), "it starts threads")
        self._last = package
        return None

    def _check_excluded_packages(self) -> None:
        """Raise if an excluded package has been imported. Looking one up is allowed, as torch does for many."""
        for package, importers in self._looked_up_by.items():
            if package in sys.modules:
                raise NotPreloadable(importers, f"it imports {package}")

    def _started_threads(self) -> bool:
        """Return whether an import has started threads that would not survive a fork.

        Threads of libraries that stop them before a fork, such as OpenBLAS, do not count.
        """
        if _threads() > self._threads:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                if (child := os.fork()) == 0:
                    os._exit(0)
            os.waitpid(child, 0)
        return _threads() > self._threads

    def reads(self, variable: str) -> None:
        """Record that the package being imported has read an environment variable."""
        if variable in self._environment and variable not in self._read:
            self._read[variable] = _packages_being_imported()

    def check(self, name: str, new: Mapping[str, object], *, rng_unchanged: bool) -> None:
        """Check a completed import for side effects.

        Args:
            name: The module that was imported.
            new: All modules that the import loaded.
            rng_unchanged: Whether the import left the random number generators unchanged.

        Raises:
            NotPreloadable: If a worker could observe a side effect of the import.
        """
        package = name.partition(".")[0]
        self._check_excluded_packages()
        if self._started_threads():
            raise NotPreloadable((package, self._last), "it starts threads")
        if opened := _accelerators():
            raise NotPreloadable((package,), f"it opens {opened}")
        if not rng_unchanged:
            raise NotPreloadable((package,), "it draws random numbers")
        if own := packages_to_preload.user_modules(new):
            raise NotPreloadable((package,), f"it imports {own[0]}, one of your own modules")
        # `os.environb` has the same contents as `os.environ`, but its reads are not recorded.
        now = {os.fsdecode(key): os.fsdecode(value) for key, value in os.environb.items()}
        for variable, packages in self._read.items():
            # If the package set the variable itself, it did the same in the worker, and the digests match.
            if packages_to_preload.digest(now.get(variable)) != self._environment[variable]:
                raise NotPreloadable(
                    packages or (package,), f"it reads {variable}, which the script or the launcher sets"
                )
        self._read.clear()


def _make_recording_environ(watch: _SideEffectDetector) -> type:
    class RecordingEnviron(watch.plain):  # type: ignore[misc,name-defined]
        def __getitem__(self, name: str) -> str:
            watch.reads(name)
            return super().__getitem__(name)  # type: ignore[no-any-return]

    return RecordingEnviron


def _packages_being_imported() -> tuple[str, ...]:
    """Return the packages whose imports are in progress on the current call stack."""
    names: list[str] = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == _MODULE:
            names.append(str(frame.f_globals.get("__name__", "")).partition(".")[0])
        frame = frame.f_back
    return tuple(dict.fromkeys(item for item in names if item and not item.startswith("__")))


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))  # noqa: PTH208


def _accelerators() -> str:
    for number in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with suppress(OSError):
            file = str(Path("/proc/self/fd", number).readlink())
            if file.startswith(_ACCELERATORS):
                return file
    return ""


def _rng_state(*, may_draw: bool) -> dict[str, Any]:
    found: dict[str, Any] = {"random": packages_to_preload.random_key() if may_draw else random.getstate()}
    if (numpy := sys.modules.get("numpy.random")) is not None:
        found["numpy"] = [str(part) for part in numpy.get_state()]
    if (torch := sys.modules.get("torch")) is not None:
        found["torch"] = torch.get_rng_state().numpy().tobytes()
    return found


@contextmanager
def _suppress_output() -> Iterator[None]:
    """Discard stdout and stderr. The first workers' logs already show what the packages print on import."""
    kept = [(number, os.dup(number)) for number in (1, 2)]
    devnull = os.open(os.devnull, os.O_WRONLY)
    try:
        for number, _ in kept:
            os.dup2(devnull, number)
        yield
    finally:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        for number, copy in kept:
            os.dup2(copy, number)
            os.close(copy)
        os.close(devnull)
