"""A forkserver that has loaded what the script imports: a replacement need not import it again.

The node's forkserver forks it once a worker has come to its steps. It loads the packages one by one, behind everybody
else who wants the processor, says that it is ready, and forks the workers from then on.

Whatever a worker could notice of that ends it, and the next one leaves the package out: threads (a fork has none of
them), an open accelerator, random numbers that were drawn, a variable of the environment that was read and that the
script sets, a module of the script's own.
"""

from __future__ import annotations

import gc
import importlib
import os
import random
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import ModuleSpec
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from pathlib import Path
from socket import AF_UNIX, socket
from types import FrameType, ModuleType
from typing import Any, NoReturn

from reknit.runtime import process_title
from reknit.runtime.prctl import die_with_parent
from reknit.worker.process import cpu_priority, packages_to_preload, sigterm
from reknit.worker.process.packages_to_preload import Imports

READY = ""
_ACCELERATORS = ("/dev/nvidia", "/dev/kfd", "/dev/dri", "/dev/accel", "/dev/davinci")
_MODULE = "<module>"
_WITHOUT_THREADS = {"JE_ARROW_MALLOC_CONF": "background_thread:false"}
"""Variables by which packages start no thread when they are loaded. A fork does not miss the one in which pyarrow's
allocator tidies up; for its sake pandas, datasets and transformers would be left out wherever pyarrow is installed."""


class Unfit(BaseException):
    """A package that can't be loaded ahead of time; no `except Exception` of an import may hide it."""

    def __init__(self, packages: Sequence[str], why: str) -> None:
        super().__init__(*packages)
        self.packages, self.why = tuple(dict.fromkeys(packages)), why


def main(address: str, told: Connection, imports: Imports, without: frozenset[str], key: bytes) -> NoReturn:
    """Load the packages, say so, and fork workers until the agent ends.

    Args:
        address: of the socket to listen at, a path.
        told: gets `(packages, why)` that are unfit, and then this process ends; or `READY`.
        imports: see there.
        without: packages that are known to be unfit.
        key: what whoever wants a worker must know; empty before Python 3.14.
    """
    os.setsid()  # where sessions share the processor as groups, only a group can stand back
    die_with_parent(os.getppid())
    sigterm.spare()
    process_title.be("reknit forkserver: loads what the script imports")
    try:
        with cpu_priority.stood_back(), _silent():
            load(imports, without)
    except Unfit as unfit:
        told.send((unfit.packages, unfit.why))
        os._exit(0)
    gc.collect()
    gc.freeze()
    process_title.be("reknit forkserver: has loaded what the script imports")
    listener = socket(AF_UNIX)
    listener.bind(address)
    Path(address).chmod(0o600)
    listener.listen()
    told.send(READY)
    # its end of file says that the agent has gone; a copy, since each child closes the number that is given here
    alive = os.dup(told.fileno())
    told.close()
    more = {}
    if key:
        more["authkey_r"], end = os.pipe()
        os.write(end, key)
        os.close(end)
    forkserver.main(listener.detach(), alive, (), **more)  # type: ignore[arg-type]
    os._exit(0)


def load(imports: Imports, without: frozenset[str]) -> None:
    """Import modules, in this order.

    Args:
        imports: see there.
        without: packages to leave out, with all that import them.

    Raises:
        Unfit: a worker would notice that one of them was loaded before it began.
    """
    if shadowed := sorted(sys.modules.keys() & set(imports.own) - {"__main__", "__mp_main__"}):
        packages = [name.partition(".")[0] for name in imports.modules]
        if not without.issuperset(packages):
            raise Unfit(packages, f"the script has its own module named {shadowed[0]}")
    argv = sys.argv
    without |= frozenset(imports.taken)
    quiet = {name: value for name, value in _WITHOUT_THREADS.items() if name not in os.environ}
    os.environ.update(quiet)
    watch = _Watch(imports, without)
    sys.meta_path.insert(0, watch)
    os.environ.__class__ = _watched(watch)
    sys.argv = list(imports.argv)
    try:
        for index, name in enumerate(imports.modules):
            if name.partition(".")[0] not in without and name not in sys.modules:
                may_draw = index < imports.unseeded
                random.seed()
                random.random()  # The first draw after a seeding changes the key.
                known, chance = set(sys.modules), _chance(may_draw=may_draw)
                try:
                    importlib.import_module(name)
                except Unfit:
                    raise
                except BaseException:  # noqa: BLE001, S110 - the script imports it itself, and it raises there
                    pass
                new = {one: sys.modules[one] for one in sys.modules.keys() - known}
                watch.check(name, new, same_chance=chance.items() <= _chance(may_draw=may_draw).items())
    finally:
        os.environ.__class__ = watch.plain
        sys.meta_path.remove(watch)
        sys.argv = argv
        for name in quiet:
            del os.environ[name]


class _Watch:
    """Looks at what a package does while it is imported."""

    def __init__(self, imports: Imports, without: frozenset[str]) -> None:
        self.plain = type(os.environ)
        self._environment = imports.environment
        self._own = frozenset(imports.own)
        self._without = without
        self._threads = _threads()
        self._read: dict[str, tuple[str, ...]] = {}
        self._last = ""

    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:  # noqa: ARG002
        """See `importlib.abc.MetaPathFinder`: finds nothing, but is asked first."""
        package = name.partition(".")[0]
        if package in self._without or package in self._own:
            raise Unfit(_importing(), f"it imports {package}" + ", which is yours" * (package in self._own))
        if self._started_threads():
            raise Unfit((*_importing(), self._last), "it starts threads")
        self._last = package
        return None

    def _started_threads(self) -> bool:
        """Return whether threads run that a fork would lose. Libraries such as OpenBLAS stop theirs before a fork."""
        if _threads() > self._threads:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                if (child := os.fork()) == 0:
                    os._exit(0)
            os.waitpid(child, 0)
        return _threads() > self._threads

    def reads(self, variable: str) -> None:
        """A variable of the environment is read."""
        if variable in self._environment and variable not in self._read:
            self._read[variable] = _importing()

    def check(self, name: str, new: Mapping[str, object], *, same_chance: bool) -> None:
        """Look after an import.

        Args:
            name: what was imported.
            new: modules that are loaded now, and were not before.
            same_chance: no random numbers were drawn.

        Raises:
            Unfit: see `load`.
        """
        package = name.partition(".")[0]
        if self._started_threads():
            raise Unfit((package, self._last), "it starts threads")
        if opened := _accelerators():
            raise Unfit((package,), f"it opens {opened}")
        if not same_chance:
            raise Unfit((package,), "it draws random numbers")
        if own := packages_to_preload.of_the_user(new):
            raise Unfit((package,), f"it imports {own[0]}, which is yours")
        now = {os.fsdecode(key): os.fsdecode(value) for key, value in vars(os.environ)["_data"].items()}
        for variable, packages in self._read.items():
            # a package that has set it itself has done the same in the worker
            if packages_to_preload.digest(now.get(variable)) != self._environment[variable]:
                raise Unfit(packages or (package,), f"it reads {variable}, which the script or the launcher sets")
        self._read.clear()


def _watched(watch: _Watch) -> type:
    class Watched(watch.plain):  # type: ignore[misc,name-defined]
        def __getitem__(self, name: str) -> str:
            watch.reads(name)
            return super().__getitem__(name)  # type: ignore[no-any-return]

    return Watched


def _importing() -> tuple[str, ...]:
    """Packages whose modules are just being run, one importing the other."""
    names: list[str] = []
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None:
        if frame.f_code.co_name == _MODULE:
            names.append(str(frame.f_globals.get("__name__", "")).partition(".")[0])
        frame = frame.f_back
    return tuple(dict.fromkeys(one for one in names if one and not one.startswith("__")))


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))  # noqa: PTH208


def _accelerators() -> str:
    for number in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with suppress(OSError):
            file = str(Path("/proc/self/fd", number).readlink())
            if file.startswith(_ACCELERATORS):
                return file
    return ""


def _chance(*, may_draw: bool) -> dict[str, Any]:
    found: dict[str, Any] = {"random": packages_to_preload.random_key() if may_draw else random.getstate()}
    if (numpy := sys.modules.get("numpy.random")) is not None:
        found["numpy"] = [str(part) for part in numpy.get_state()]
    if (torch := sys.modules.get("torch")) is not None:
        found["torch"] = torch.get_rng_state().numpy().tobytes()
    return found


@contextmanager
def _silent() -> Iterator[None]:
    """What packages print when they are imported is in the first workers' logs."""
    kept = [(number, os.dup(number)) for number in (1, 2)]
    nowhere = os.open(os.devnull, os.O_WRONLY)
    try:
        for number, _ in kept:
            os.dup2(nowhere, number)
        yield
    finally:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        for number, copy in kept:
            os.dup2(copy, number)
            os.close(copy)
        os.close(nowhere)
