"""Records a script's imports while it starts, with a meta path finder that is removed afterward.

The finder leaves the search to the other finders. It only notes when an outermost import of an
installed module begins and ends, which tells the effects of that import from those of the script's
own code.
"""

from __future__ import annotations

import ctypes
import dataclasses
import mmap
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
from pathlib import Path
from types import ModuleType
from typing import Any

from reknit._compat import torch_internals
from reknit.worker.process.script_snapshot import is_user_file

from . import channel
from .record import SHARED, TORCH, Import

# Each module has its own instance.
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
    channel.send(agent, channel.Inherited(inherited))
    sys.meta_path.insert(0, _recorder)


def finish() -> bool:
    """Remove the finder, and tell the agent that the script has started up.

    Any thread may call this.

    Returns:
        False if nothing was done, because an import is in progress.
    """
    global _recorder
    if _recorder is not None and _recorder.is_importing:
        return False
    recorder = _recorder
    _recorder = None
    if recorder is not None:
        # Another thread may be iterating over the list, so it is replaced rather than changed.
        sys.meta_path = [finder for finder in sys.meta_path if finder is not recorder]
        recorder.finish()
    return True


@dataclasses.dataclass(frozen=True, slots=True)
class _ProcessState:
    """The parts of a process that both an import and the script may change."""

    environment: dict[bytes, bytes]
    path: list[str]
    generators: dict[str, object]  # The global generators of the libraries that are loaded.
    # The process group and the use of accelerators. Empty if there are none.
    resources: tuple[object, ...]

    @classmethod
    def read(cls) -> _ProcessState:
        generators: dict[str, object] = {"random": random.getstate()}
        resources: tuple[object, ...] = ()
        if (numpy_random := _loaded("numpy.random", "get_state")) is not None:
            generators["numpy"] = [
                getattr(part, "tobytes", part.__repr__)() for part in numpy_random.get_state()
            ]
        if (torch := _loaded("torch", "distributed")) is not None:
            # No operator may run, because torch.compile may be tracing.
            state = torch.default_generator.get_state()
            generators["torch"] = ctypes.string_at(state.data_ptr(), state.numel())
            has_group = torch.distributed.is_available() and torch.distributed.is_initialized()
            resources = ("process group",) * has_group + torch_internals.accelerator_use()
        return cls(dict(os.environb), list(sys.path), generators, resources)


class _Recorder:
    def __init__(self, agent: socket.socket, script_directory: str) -> None:
        self._agent = agent
        self._owner = os.getpid(), threading.get_ident()
        self._initial = _ProcessState.read()
        self._latest = dataclasses.replace(self._initial, path=[script_directory, *sys.path])
        self.is_importing = self._has_stopped = self._has_changed_path = False
        self._script_environment: dict[bytes, bytes | None] = {}
        # Those that the script's own code has seeded or drawn from.
        self._used_generators: set[str] = set()
        self._shareable: set[str] = set()
        self._late_packages: set[str] = set()

    def finish(self) -> None:
        self._has_stopped = True
        if os.getpid() == self._owner[0]:
            channel.send(self._agent, channel.StartedUp())

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders return. Implements ``MetaPathFinder``."""
        if (self.is_importing and name not in SHARED) or (
            os.getpid(),
            threading.get_ident(),
        ) != self._owner:
            return None
        if name == "torch":
            channel.send(self._agent, channel.ImportingTorch())
        if self._has_stopped or self not in sys.meta_path:
            return None
        finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (
            finder.find_spec(name, path, target)
            for finder in finders
            if hasattr(finder, "find_spec")
        )
        if (spec := next((spec for spec in specs if spec is not None), None)) is None:
            return None
        if name in SHARED:
            self._note_shareable(spec)
        if (
            not self.is_importing
            and type(spec.loader) in _FILE_LOADERS
            and not is_user_file(spec.origin or "")
        ):
            self._observe(name, spec.loader)
        return spec

    def _note_shareable(self, spec: ModuleSpec) -> None:
        """Note whether a forkserver would load the same module in the same way."""
        # torch imports NumPy itself, and may have set variables by then. reknit reads none on
        # import.
        is_exempt = spec.name.startswith("reknit") or (
            spec.name == "numpy" and "torch" in sys.modules
        )
        is_same = is_exempt or dict(os.environb) == self._initial.environment
        if spec.name in TORCH:
            theirs = PathFinder.find_spec(spec.name, self._initial.path)
            is_same = is_same and theirs is not None and theirs.origin == spec.origin
        (self._shareable.add if is_same else self._shareable.discard)(spec.name)

    def _observe(self, name: str, loader: Any) -> None:
        """Record the import when the loader executes the module.

        The caller may also have only looked for it.
        """
        before = self._read()  # An extension module already runs when it is created.

        def exec_module(module: ModuleType) -> None:
            del loader.exec_module
            if (
                self.is_importing
                or self._has_stopped
                or (os.getpid(), threading.get_ident()) != self._owner
            ):
                loader.exec_module(module)
                return
            self._note_script_changes(before)
            known = sys.modules.keys() - {name}
            resident = _resident_bytes()
            self.is_importing = True
            try:
                loader.exec_module(module)
            finally:
                self.is_importing = False
                self._latest = self._read()
            self._report(name, before, known, _resident_bytes() - resident)

        loader.exec_module = exec_module

    def _read(self) -> _ProcessState:
        try:
            return _ProcessState.read()
        except Exception:  # noqa: BLE001 - The script's import must not fail, whatever state torch is in.
            self._has_stopped = True
            return self._latest

    def _note_script_changes(self, now: _ProcessState) -> None:
        latest = self._latest
        self._script_environment |= {
            name: now.environment.get(name)
            for name in _changed(latest.environment, now.environment)
        }
        self._used_generators |= _changed(latest.generators, now.generators)
        self._has_changed_path |= now.path != latest.path

    def _report(
        self, name: str, before: _ProcessState, known: set[str], resident_bytes: int
    ) -> None:
        after = self._latest
        loaded = sys.modules.keys() - known
        cannot_be_repeated = (
            after.resources != before.resources
            or _changed(before.generators, after.generators) & self._used_generators
            or _changed(before.environment, after.environment) & self._script_environment.keys()
            or any(map(_is_user_module, loaded))
        )
        # A package that is first imported this late may depend on the process group or on the
        # current device.
        if before.resources and "." not in name and name != "reknit":
            self._late_packages.add(name)
        if cannot_be_repeated or self._has_stopped:
            self._has_stopped = True
        elif name.partition(".")[0] not in self._late_packages:
            shared = () if self._script_environment else tuple(loaded & self._shareable)
            path = tuple(map(os.fsencode, map(str, before.path))) if self._has_changed_path else ()
            recorded = Import(
                name, dict(self._script_environment), path, max(0, resident_bytes), shared
            )
            self._has_stopped = not channel.send(self._agent, channel.Imported(recorded))


def _changed(before: dict[Any, Any], after: dict[Any, Any]) -> set[Any]:
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def _loaded(name: str, attribute: str) -> Any:
    """Return a module if it has been imported far enough to have an attribute, without importing anything."""
    module = sys.modules.get(name)
    return module if isinstance(module, ModuleType) and attribute in vars(module) else None


def _is_user_module(name: str) -> bool:
    module = sys.modules.get(name)
    file = vars(module).get("__file__") if issubclass(type(module), ModuleType) else None
    # Some of torch's modules have a file name without a directory.
    return (
        isinstance(file, str)
        and os.sep in file
        and "/site-packages/" not in file
        and is_user_file(file)
    )


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE
