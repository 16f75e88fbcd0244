"""Keeps the garbage collector from slowing down the import of a framework."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from .record import SHARED

# Their imports create almost no garbage. The import of any other package might run a whole
# training, which must not lose the collector.
_FRAMEWORKS = (
    "accelerate",
    "datasets",
    "lightning",
    "peft",
    "pytorch_lightning",
    "transformers",
    "trl",
)


@contextmanager
def paused_for(module: str) -> Iterator[None]:
    """Collect garbage only once, at the end of the block, if it imports a framework.

    Otherwise, repeated collections take a fifth of the import of transformers' ``Trainer``.
    """
    is_framework = module in SHARED or module.partition(".")[0] in _FRAMEWORKS
    if not is_framework or not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        # One pass moves the new objects to the oldest generation. Automatic collections need two.
        gc.collect(1)
        gc.enable()
