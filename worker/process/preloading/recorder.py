"""Records a script's imports while it starts, with a meta path finder that is removed afterward.

The agent passes the recorded imports to a *standby*, an idle process that repeats them so that it
can replace this worker quickly. A worker calls `start` before the script, `report_startup` whenever
the script seems to have started up, and `finish` once it trains.

The finder leaves the search to the other finders. It only notes when an outermost import of an
installed module starts and ends, which separates the effects of that import from those of the
script's own code.

The *forkserver*, from which workers are forked, can import the modules in `SHARED`, such as torch,
once for all workers. Such a module is reported as *shareable* if the script has not influenced how
it is loaded.
"""

from __future__ import annotations

import ctypes
import dataclasses
import os
import random
import socket
import sys
import threading
from collections.abc import Sequence
from importlib.machinery import (
    ExtensionFileLoader,
    ModuleSpec,
    PathFinder,
    SourceFileLoader,
    SourcelessFileLoader,
)
from types import ModuleType
from typing import Any

from reknit._compat import torch_internals
from reknit._utils.procfs import resident_bytes
from reknit.worker.process.script_snapshot import find_spec_with, is_user_file

from . import channel, collector
from .record import SHARED, TORCH, Import

# Each module has its own instance of these loaders, so `_patch_loader` affects no other module.
_FILE_LOADERS = (SourceFileLoader, SourcelessFileLoader, ExtensionFileLoader)
_recorder: _Recorder | None = None


def loaded_shared_modules() -> tuple[str, ...]:
    """Return the modules of ``SHARED`` that this process has loaded."""
    return tuple(name for name in SHARED if name in sys.modules)


def start(agent: socket.socket, script_directory: str, inherited: tuple[str, ...] = ()) -> None:
    """Start to record, because the script is about to run.

    Args:
        agent: The channel to the agent.
        script_directory: The entry that the script will have at the front of ``sys.path``.
        inherited: The result of :func:`loaded_shared_modules` before a standby's imports.
    """
    global _recorder  # noqa: PLW0603 - A process runs one script.
    _recorder = _Recorder(agent, script_directory)
    channel.send(agent, channel.ModulesInherited(inherited))
    sys.meta_path.insert(0, _recorder)


def report_startup() -> None:
    """Like :func:`finish`, but continue to record, because the script may import more."""
    recorder = _recorder
    if recorder and not recorder.is_importing:
        recorder.report_startup()


def finish() -> None:
    """Remove the finder, and notify the agent that the script has started up.

    Any thread may call this. It does nothing while an import is in progress.
    """
    global _recorder  # noqa: PLW0603 - A process runs one script.
    recorder = _recorder
    if recorder is None or recorder.is_importing:
        return

    _recorder = None
    # Another thread may be iterating over the list, so it is replaced rather than changed.
    sys.meta_path = [finder for finder in sys.meta_path if finder is not recorder]
    recorder.finish()


@dataclasses.dataclass(frozen=True, slots=True)
class _ProcessState:
    """The parts of a process that both an import and the script may change."""

    environment: dict[bytes, bytes]
    path: list[str]
    # The global generators of the libraries that are loaded.
    generators: dict[str, object]
    # The process group and the use of accelerators. Empty if there are none.
    resources: tuple[object, ...]

    @classmethod
    def read(cls) -> _ProcessState:
        generators: dict[str, object] = {"random": random.getstate()}
        resources: tuple[object, ...] = ()
        if (numpy_random := _loaded("numpy.random", "get_state")) is not None:
            generators["numpy"] = _comparable(numpy_random.get_state(legacy=False))
        if (torch := _loaded("torch", "distributed")) is not None:
            # No operator may run, because torch.compile may be tracing.
            state = torch.default_generator.get_state()
            generators["torch"] = ctypes.string_at(state.data_ptr(), state.numel())
            resources = torch_internals.accelerator_use()
            if torch.distributed.is_available() and torch.distributed.is_initialized():
                resources = ("process group", *resources)
        return cls(dict(os.environb), list(sys.path), generators, resources)


class _ScriptChanges:
    """The changes that the script's own code has made to the process between imports."""

    def __init__(self) -> None:
        self.environment: dict[bytes, bytes | None] = {}  # `None` stands for a removal.
        self.has_changed_path = False
        self._used_generators: set[str] = set()  # The script has seeded or drawn from them.

    def add(self, before: _ProcessState, after: _ProcessState) -> None:
        """Attribute the differences between two states to the script."""
        for name in _changed(before.environment, after.environment):
            self.environment[name] = after.environment.get(name)
        self._used_generators |= _changed(before.generators, after.generators)
        self.has_changed_path |= after.path != before.path

    def conflict_with_import(self, before: _ProcessState, after: _ProcessState) -> bool:
        """Return whether an import has changed a generator or a variable after the script did.

        For example, the script calls `random.seed(0)`, and then imports a package that draws a
        random number. A standby would reverse that order.
        """
        if _changed(before.generators, after.generators) & self._used_generators:
            return True
        return bool(_changed(before.environment, after.environment) & self.environment.keys())


class _Recorder:
    """A meta path finder that reports the imports of the thread that has created it.

    :meth:`find_spec` patches the loader of each outermost import, so that the process state is read
    before and after it. A change between two imports is attributed to the script. The recording
    stops permanently at the first import that a standby could not repeat, because later ones may
    depend on it. One exception is a package that is first imported after a process group or a
    device is in use: that package is omitted, and the recording continues.
    """

    def __init__(self, agent: socket.socket, script_directory: str) -> None:
        self._agent = agent
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._initial = _ProcessState.read()
        # The state after the latest observed import.
        self._latest = dataclasses.replace(self._initial, path=[script_directory, *sys.path])
        self.is_importing = False
        self._has_stopped = False
        self._has_reported_startup = False  # Since the latest recorded import.
        self._script_changes = _ScriptChanges()
        # The modules of `SHARED` that a forkserver would have loaded in the same way.
        self._shareable: set[str] = set()
        # The packages that are omitted, because a process group or a device preceded them.
        self._late_packages: set[str] = set()

    def finish(self) -> None:
        self._has_stopped = True
        self.report_startup()

    def report_startup(self) -> None:
        if os.getpid() == self._pid and not self._has_reported_startup:
            self._has_reported_startup = True
            channel.send(self._agent, channel.StartedUp())

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders return. Implements ``MetaPathFinder``."""
        # A nested import is part of the outermost one, and matters only if it may be shareable.
        if self.is_importing and name not in SHARED:
            return None
        if not self._is_recorded_thread():
            return None
        # The agent is notified even if the recording has stopped.
        if name == "torch":
            channel.send(self._agent, channel.ImportingTorch())
        if self._has_stopped or self not in sys.meta_path:
            return None

        later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = find_spec_with(later_finders, name, path, target)
        if spec is None:
            return None
        if name in SHARED:
            self._note_shareable(spec)
        file = spec.origin if type(spec.loader) in _FILE_LOADERS else None
        if file and not self.is_importing and not is_user_file(file):
            self._patch_loader(name, spec.loader)
        return spec

    def _is_recorded_thread(self) -> bool:
        return os.getpid() == self._pid and threading.get_ident() == self._thread

    def _note_shareable(self, spec: ModuleSpec) -> None:
        if self._is_shareable(spec):
            self._shareable.add(spec.name)
        else:
            self._shareable.discard(spec.name)

    def _is_shareable(self, spec: ModuleSpec) -> bool:
        """Return whether a forkserver would load the same module in the same way."""
        if spec.name.startswith("reknit"):
            return True  # reknit reads no environment variables on import.
        if spec.name in TORCH:
            in_forkserver = PathFinder.find_spec(spec.name, self._initial.path)
            if in_forkserver is None or in_forkserver.origin != spec.origin:
                return False
        if spec.name == "numpy" and "torch" in sys.modules:
            return True  # torch imports NumPy itself, and may have set variables by then.
        return dict(os.environb) == self._initial.environment

    def _patch_loader(self, name: str, loader: Any) -> None:
        """Patch a loader, so that the import is recorded when the module is executed.

        Finding a spec is not enough, because the caller may only be checking that the module
        exists.
        """
        # An extension module already runs when it is created. Other modules run in `exec_module`,
        # which a `LazyLoader` calls much later.
        is_extension = isinstance(loader, ExtensionFileLoader)
        before_creation = self._read_state_or_stop() if is_extension else None

        def exec_module(module: ModuleType) -> None:
            del loader.exec_module  # Removes the patch, so the calls below reach the original.
            is_recording = not self._has_stopped and self._is_recorded_thread()
            if self.is_importing or not is_recording:
                loader.exec_module(module)
                return

            before = before_creation or self._read_state_or_stop()
            self._script_changes.add(self._latest, before)
            modules_before = sys.modules.keys() - {name}
            resident = resident_bytes(os.getpid())
            self.is_importing = True
            try:
                with collector.paused_for(name):
                    loader.exec_module(module)
            finally:
                self.is_importing = False
                self._latest = self._read_state_or_stop()
            added_bytes = resident_bytes(os.getpid()) - resident
            self._report_or_stop(name, before, self._latest, modules_before, added_bytes)

        loader.exec_module = exec_module

    def _read_state_or_stop(self) -> _ProcessState:
        try:
            return _ProcessState.read()
        except Exception:  # noqa: BLE001 - The script's import must not fail, whatever state torch is in.
            self._has_stopped = True
            return self._latest

    def _report_or_stop(
        self,
        name: str,
        before: _ProcessState,
        after: _ProcessState,
        modules_before: set[str],
        added_bytes: int,
    ) -> None:
        """Send a completed import to the agent, unless it belongs to a late package.

        The recording stops if a standby could not repeat the import, or if sending fails.
        """
        loaded = sys.modules.keys() - modules_before
        if self._has_stopped or not self._can_be_repeated(before, after, loaded):
            self._has_stopped = True
            return

        # A package that is first imported this late may depend on the process group or on the
        # current device.
        package, _, submodule = name.partition(".")
        is_new_package = not submodule and package != "reknit"
        if is_new_package and before.resources:
            self._late_packages.add(package)
        if package in self._late_packages:
            return

        # A forkserver lacks the script's environment variables, so it can share nothing that is
        # imported after the script has set one. This overrides the exemptions in `_is_shareable`.
        shared: tuple[str, ...] = ()
        if not self._script_changes.environment:
            shared = tuple(loaded & self._shareable)
        path: tuple[bytes, ...] = ()
        if self._script_changes.has_changed_path:
            path = tuple(os.fsencode(str(entry)) for entry in before.path)
        recorded = Import(
            module=name,
            environment=dict(self._script_changes.environment),
            path=path,
            resident_bytes=max(0, added_bytes),
            shared=shared,
        )
        if not channel.send(self._agent, channel.Imported(recorded)):
            self._has_stopped = True
        self._has_reported_startup = False

    def _can_be_repeated(
        self, before: _ProcessState, after: _ProcessState, loaded: set[str]
    ) -> bool:
        """Return whether the latest import would have the same effect before the script starts."""
        # The import has used a GPU or created a process group, which a standby must not do.
        if after.resources != before.resources:
            return False
        if self._script_changes.conflict_with_import(before, after):
            return False
        # The user's modules may have any side effect, so only the script may import them.
        return not any(_is_user_module(name) for name in loaded)


def _comparable(value: Any) -> object:
    """Convert NumPy's RNG state, because ``==`` compares arrays elementwise."""
    if isinstance(value, dict):
        return {key: _comparable(part) for key, part in value.items()}
    if hasattr(value, "tobytes"):
        return value.tobytes()
    return repr(value)


def _changed(before: dict[Any, Any], after: dict[Any, Any]) -> set[Any]:
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def _loaded(name: str, attribute: str) -> Any:
    """Return a module if it has already been imported far enough to have an attribute."""
    module = sys.modules.get(name)
    return module if attribute in _attributes(module) else None


def _attributes(module: object) -> dict[str, Any]:
    """Return a module's attributes. Unlike ``vars``, this does not execute a lazy module."""
    if not issubclass(type(module), ModuleType):
        return {}
    attributes: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return attributes


def _is_user_module(name: str) -> bool:
    file = _attributes(sys.modules.get(name)).get("__file__")
    # Some of torch's modules have a file name without a directory.
    if not isinstance(file, str) or os.sep not in file:
        return False
    return "/site-packages/" not in file and is_user_file(file)
