"""Private APIs of torchdata that reknit uses. Importing this module does not import torchdata."""

from __future__ import annotations

from typing import Any

from reknit._utils.optional_classes import class_if_imported


def is_unstarted_loader(item: object) -> bool:
    """Return whether an object is a ``StatefulDataLoader`` that has no iterator yet.

    Calling ``state_dict()`` on such a loader would create its iterator, which draws a seed and
    fixes the order of the samples. If torchdata no longer has the attribute, every loader counts as
    started.
    """
    return isinstance(item, _loader_class()) and getattr(item, "_iterator", True) is None


def pending_state(loader: Any) -> dict[str, Any]:
    """Return the state from which a loader will start, without creating its iterator.

    The loader must satisfy :func:`is_unstarted_loader`. torchdata keeps the argument of
    ``load_state_dict()`` in ``next_iter_state`` until the next iteration. The result is empty if no
    state was loaded, so that the loader will start from its first sample.
    """
    return loader.next_iter_state or {}


def set_pending_state(loader: Any, state: dict[str, Any]) -> None:
    """Restore the result of :func:`pending_state`, which may be empty.

    The state has the format of ``StatefulDataLoader`` itself. A subclass's ``load_state_dict()``
    may expect a different format, so it is bypassed.
    """
    _loader_class().load_state_dict(loader, state)


def _loader_class() -> Any:
    """Return the class, or ``()``, which matches no object, if torchdata is not imported."""
    return class_if_imported("torchdata.stateful_dataloader", "StatefulDataLoader")
