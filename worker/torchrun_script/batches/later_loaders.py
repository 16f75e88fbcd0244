"""A script may make its loader anew for an epoch. The ring keeps the first one, so they must give the same batches."""

from __future__ import annotations

import functools
from types import FunctionType, MethodType
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from reknit.core.errors import UsageError
from reknit.worker.script import value_snapshot

from .script_loader_adapter import HasSteps, is_torchs

_DEEPEST = 3
_HINT = "a run has one dataset and one batch size: make a run of each part, or start it with `reknit run --restart`"


class FirstLoader:
    """What the script's loader was like in the first step."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader, self._sizes = loader, _sizes(loader)

    def check(self, loader: DataLoader[Any]) -> DistributedSampler[Any] | None:
        """An epoch begins with this one; returns its sampler if that is torch's own, which the ring can follow.

        Raises:
            UsageError: its batches are others than the ring's.
        """
        other = [name for name, size in _sizes(loader).items() if size != self._sizes[name]]
        first, sampler = _sampler(self._loader), _sampler(loader)
        follows = is_torchs(first) and is_torchs(sampler)
        if not follows and not isinstance(loader, HasSteps) and not _alike(first, sampler):
            other.append("sampler")
        if not _alike(self._loader.collate_fn, loader.collate_fn):
            other.append("collate_fn")
        if other:
            raise UsageError(f"the loader to train with has another {other[0]} than in the first step", hint=_HINT)
        return sampler if follows else None


def _sampler(loader: DataLoader[Any]) -> Any:
    inner = loader.batch_sampler
    return loader.sampler if inner is None else inner.sampler if type(inner) is BatchSampler else inner


def _sizes(loader: DataLoader[Any]) -> dict[str, Any]:
    inner, sampler = loader.batch_sampler, _sampler(loader)
    sizes = {name: type(inner) is BatchSampler and getattr(inner, name) for name in ("batch_size", "drop_last")}
    sizes["batch_size"] = getattr(loader, "total_batch_size", sizes["batch_size"])  # Accelerate's
    return sizes | {"number of samples": is_torchs(sampler) and sampler.total_size}


def _alike(one: Any, other: Any, depth: int = 0) -> bool:
    """False if they are seen to differ, but for the epoch of a sampler, which the ring sets."""
    if one is other or depth > _DEEPEST:
        return True
    if type(one) is not type(other) or (isinstance(one, FunctionType) and one.__code__ is not other.__code__):
        return False
    if (mark := value_snapshot.mark(one)) is not None:
        return mark == value_snapshot.mark(other)
    here, there = _parts(one), _parts(other)
    names = here.keys() & there.keys() - ({"epoch", "rank"} if hasattr(one, "set_epoch") else {"rank"})
    return all(_alike(here[name], there[name], depth + 1) for name in names)


def _parts(one: Any) -> dict[Any, Any]:
    match one:
        case functools.partial():
            return dict(enumerate((one.func, *one.args))) | one.keywords
        case MethodType():
            return {0: one.__func__, 1: one.__self__}
        case FunctionType():
            return dict(enumerate((one.__defaults__, *(cell.cell_contents for cell in one.__closure__ or ()))))
        case _:
            return dict(getattr(one, "__dict__", {}))
