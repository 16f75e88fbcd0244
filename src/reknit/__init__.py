"""Elastic, fault-tolerant PyTorch training.

Start a script with `reknit run`, and see `State` and `join`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from . import errors
from ._utils import version as _version

if TYPE_CHECKING:
    from .checkpoint.export import load
    from .launcher.subscription import subscribe
    from .worker.api import State, join
    from .worker.leases.api import lease
    from .worker.leases.file_cache import open as open  # noqa: A004
    from .worker.process.metrics import log
    from .worker.restart.accumulation import accumulation_steps
    from .worker.ring.gradients.accumulation import GradientNoise
    from .worker.ring.script.api import Ring
    from .worker.ring.script.step import Step

__version__: str = _version.VERSION

__all__ = [
    "GradientNoise",
    "Ring",
    "State",
    "Step",
    "accumulation_steps",
    "errors",
    "join",
    "lease",
    "load",
    "log",
    "subscribe",
]
# `open` is not in `__all__`, so that `from reknit import *` does not shadow the built-in function.
_LAZY_IMPORTS = {
    "accumulation_steps": "reknit.worker.restart.accumulation",
    "GradientNoise": "reknit.worker.ring.gradients.accumulation",
    "join": "reknit.worker.api",
    "lease": "reknit.worker.leases.api",
    "load": "reknit.checkpoint.export",
    "log": "reknit.worker.process.metrics",
    "open": "reknit.worker.leases.file_cache",
    "Ring": "reknit.worker.ring.script.api",
    "State": "reknit.worker.api",
    "Step": "reknit.worker.ring.script.step",
    "subscribe": "reknit.launcher.subscription",
}


def __getattr__(name: str) -> Any:
    # Import lazily, so that the CLI starts without importing torch.
    if name in _LAZY_IMPORTS:
        import importlib  # noqa: PLC0415

        return getattr(importlib.import_module(_LAZY_IMPORTS[name]), name)
    raise AttributeError(f"module 'reknit' has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, "open", "__version__"]
