"""A script that imports `horovod.torch`: it gets ours under that name, and is led like one for torchrun."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from reknit.worker.torchrun_script.recognise import sources

if TYPE_CHECKING:
    from reknit.worker.torchrun_script.run_script import Processes

_OTHERS = frozenset({"reknit", "lightning", "pytorch_lightning", "keras"})


def serve(script: str, module: bool = False) -> bool:
    """Run such a script as `__main__`; False if it is none.

    Args:
        script: its path, or its name if it is a `module`.
        module: see `script`.
    """
    names = {name for _, imported in sources(script, module) for name in imported}
    if "horovod.torch" not in names or _OTHERS & {name.partition(".")[0] for name in names}:
        return False
    # by name: most scripts are none, and a worker has no time to lose
    importlib.import_module("reknit.worker.torchrun_script.run_script").run(script, module=module, prepare=_prepare)
    return True


def _prepare(processes: Processes) -> None:
    basics, collectives, optimizer, elastic = (
        importlib.import_module(f"{__package__}.{name}") for name in ("basics", "collectives", "optimizer", "elastic")
    )
    optimizer.Led.driver = processes.driver
    inner = _module("horovod.torch.elastic", _public(elastic))
    names = _public(basics) | _public(collectives) | _public(optimizer)
    _module("horovod", {"torch": _module("horovod.torch", names | {"elastic": inner}), "run": basics.run})


def _public(module: ModuleType) -> dict[str, Any]:
    return {name: getattr(module, name) for name in module.__all__}


def _module(name: str, names: dict[str, Any]) -> ModuleType:
    """One without a file: nobody takes it for a package that could be loaded ahead."""
    made = sys.modules[name] = ModuleType(name)
    vars(made).update(names, __path__=[], __all__=list(names))
    return made
