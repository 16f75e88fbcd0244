"""Lets reknit provide the iterator when Lightning opens the training loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import wrapt

from . import _compat


class InterceptedLoader(wrapt.ObjectProxy):  # type: ignore[type-arg]
    """Stands for a loader while Lightning creates its iterator."""

    def __init__(self, loader: Any, open_loader: Callable[[Any], Iterator[Any]]) -> None:
        super().__init__(loader)
        self._self_open = open_loader  # wrapt keeps attributes with this prefix on the proxy.

    def __iter__(self) -> Iterator[Any]:
        return self._self_open(self.__wrapped__)


@contextmanager
def intercepting(
    trainer: Any, loader: Any, open_loader: Callable[[Any], Iterator[Any]]
) -> Iterator[None]:
    """Make ``iter()`` on the training loader call ``open_loader`` in this context."""
    _compat.set_training_loader(trainer, InterceptedLoader(loader, open_loader))
    try:
        yield
    finally:
        _compat.set_training_loader(trainer, loader)
