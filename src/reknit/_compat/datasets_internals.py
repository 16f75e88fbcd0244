"""Private APIs of Hugging Face datasets that reknit uses."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from reknit._utils.errors import UsageError

_MODULE = "datasets.iterable_dataset"
_SELECTIONS = ("SkipExamplesIterable", "TakeExamplesIterable")
_SHUFFLES = ("BufferShuffledExamplesIterable", "RandomlyCyclingMultiSourcesExamplesIterable")


def is_from_datasets(value: Any) -> bool:
    """Return whether this library defines a value's class. Its attributes are then private."""
    return type(value).__module__.startswith("datasets.")


def counts_samples(value: Any) -> bool:
    """Return whether a value is a stage of a stream that depends on the index of a sample."""
    if _is_stage(value, "MappedExamplesIterable"):  # A filter is a subclass.
        return bool(value.with_indices)
    return _is_stage(value, *_SELECTIONS)


def is_shuffled(value: Any) -> bool:
    """Return whether a value is a stage of a stream whose order depends on the epoch."""
    # `take` and `skip` keep the order of the files, but an index does not.
    return _is_stage(value, *_SHUFFLES) or (
        _is_stage(value, "MappedExamplesIterable") and (value.with_indices)
    )


def is_shuffle_buffer(value: Any) -> bool:
    """Return whether a value is a stage of a stream whose state omits the samples that it holds."""
    return _is_stage(value, "BufferShuffledExamplesIterable")


@contextmanager
def sharded_stages() -> Iterator[list[Any]]:
    """Collect the stages that may count samples, and that are divided among loader processes."""
    stages: list[Any] = []
    module = sys.modules.get(_MODULE)
    names = (*_SELECTIONS, "MappedExamplesIterable", "FilteredExamplesIterable")
    originals: dict[Any, Any] = {
        kind: vars(kind)["shard_data_sources"]
        for kind in (getattr(module, name, object) for name in names)
        if "shard_data_sources" in vars(kind)
    }
    for kind, original in originals.items():

        def shard(stage: Any, *args: Any, _original: Any = original, **kwargs: Any) -> Any:
            stages.append(stage)
            return _original(stage, *args, **kwargs)

        kind.shard_data_sources = shard
    try:
        yield stages
    finally:
        for kind, original in originals.items():
            kind.shard_data_sources = original


def may_hold_stream(value: Any) -> bool:
    """Return whether to search a value for stages. Rows and features would exhaust the search."""
    if isinstance(value, list | tuple | dict):
        members = value.values() if isinstance(value, dict) else value
        return any(hasattr(each, "__dict__") for _, each in zip(range(8), members, strict=False))
    module = type(value).__module__
    return module == _MODULE or not module.startswith(("datasets.", "transformers.", "pyarrow"))


def _is_stage(value: Any, *names: str) -> bool:
    if type(value).__module__ != _MODULE:
        return False
    module = sys.modules[_MODULE]
    if missing := [name for name in names if not hasattr(module, name)]:
        raise UsageError(
            f"reknit does not support this version of datasets, which lacks {missing[0]}",
            hint="upgrade reknit, or install another version of datasets",
        )
    return isinstance(value, tuple(getattr(module, name) for name in names))
