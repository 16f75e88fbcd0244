"""Sketches the weights and the data of a script before its first step, without changing them.

Records of runs store the results, so a change of the selection or the sums would appear as other
inputs.
"""

from __future__ import annotations

import fcntl
import functools
import gc
import hashlib
import math
import os
import random
import select
import signal
import stat
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from msgspec.structs import replace
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from reknit._utils.imports import class_if_imported
from reknit.job.run.inputs import DataSample, Sketch, Weight
from reknit.worker.state.items.items import Items
from reknit.worker.state.loaders import is_indexed, length, live_loaders, samples_per_step
from reknit.worker.state.tensors import content_digest

from .levels import readable_shard

Group = dict[str, Sketch | None]

_ELEMENTS = 4096  # The elements of a tensor that its sums cover.
_SUMS = 3
# The samples up to the end of each group. With fewer than 8, two loads could agree by chance
# despite a random flip.
_GROUP_ENDS = (8, 32, 128, 512, 2048, 8192)
_MAX_DATASETS = 4
_MAX_DEPTH = 4
_MAX_FIELDS = 16
_LOAD_TIMEOUT = 2.0
_EXIT_TIMEOUT = 1.0
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR


def sketch_weights(items: Items) -> dict[str, Weight]:
    """Return a sketch of this rank's part of each parameter of the declared modules."""
    weights = {}
    for item, module in items.modules().items():
        for name, parameter in module.named_parameters():
            shard = readable_shard(parameter)
            if shard is not None and shard.numel():
                # A conversion fails for packed formats, and on a device that is full.
                with suppress(RuntimeError):
                    digest = content_digest.digest((shard.dtype, tuple(shard.shape)))
                    sketch = _sketch(digest, [_some_elements(shard)])
                    weights[f"{item}.{name}"] = Weight(sketch, not parameter.requires_grad)
    return weights


def _some_elements(values: Tensor | npt.NDArray[Any]) -> npt.NDArray[np.float64]:
    # An even stride could stay in one column.
    stride = math.ceil(math.prod(values.shape) / _ELEMENTS) | 1
    if isinstance(values, Tensor):
        some = values.detach().reshape(-1)[::stride].cpu()
        return np.asarray((some.abs() if some.is_complex() else some).double())
    return values.reshape(-1)[::stride].astype(np.float64)


def _sketch(digest: int, arrays: Sequence[npt.NDArray[np.float64]]) -> Sketch:
    values = np.nan_to_num(np.concatenate([np.zeros(0), *arrays]), posinf=0.0, neginf=0.0)
    if not values.any():
        return Sketch(digest, (0.0,) * _SUMS)
    # A number such as the minimum of float64, which serves as a mask, would overflow.
    values = values.clip(-1e100, 1e100)
    signs = np.resize(_signs()[: _SUMS * len(values)], (_SUMS, len(values)))
    return Sketch(digest, tuple((signs * values).sum(1).tolist()), math.sqrt((values**2).sum()))


@functools.cache
def _signs() -> npt.NDArray[np.int8]:
    random_bytes = hashlib.shake_128(b"inputs").digest(65537)  # A prime hides the period.
    return np.where(np.frombuffer(random_bytes, np.uint8) & 1, 1, -1).astype(np.int8)


def find_training_data(outermost: object = None) -> tuple[list[Any], bool]:
    """Return the longest map-style datasets of the script's loaders, or else a list of batches.

    The loader of the training is not known yet, because its loop starts only after the restore.
    The second result is whether a loader divides such a dataset among the ranks.
    """
    loaders = list(filter(is_indexed, live_loaders()))
    if not loaders and isinstance(outermost, list | tuple):
        return [outermost], False
    longest = max((length(one.dataset) or 0 for one in loaders), default=0)
    loaders = [one for one in loaders if length(one.dataset) == longest]
    datasets = list({id(one.dataset): one.dataset for one in loaders}.values())
    if len(datasets) > _MAX_DATASETS:
        return [], False
    return datasets, any(map(samples_per_step, loaders))


def sample_data(dataset: Any, cpu_seconds: float) -> DataSample:
    """Load the first group of samples, and further ones as far as the time allows."""
    size = length(dataset) or 0
    groups: list[Group] = []
    if _is_plain(dataset):
        with suppress(Exception):  # The step that uses a bad sample reports it.
            groups.extend(_load_groups(dataset, size, cpu_seconds, may_be_random=False))
    else:
        groups = _load_in_child(dataset, size, cpu_seconds)
    return DataSample(size, tuple(groups))


def _is_plain(dataset: Any) -> bool:
    """Return whether reading a sample runs none of the script's code."""
    kind = type(dataset)
    if kind is Subset:
        return _is_plain(dataset.dataset)
    if kind is ConcatDataset:
        return all(map(_is_plain, dataset.datasets))
    if kind is class_if_imported("datasets", "Dataset"):
        return bool(dataset.format["type"] != "custom")
    return kind in (list, tuple, range, Tensor, np.ndarray, TensorDataset)


def _load_groups(
    dataset: Any, size: int, cpu_seconds: float, *, may_be_random: bool
) -> Iterator[Group]:
    # Multiples of the golden ratio are evenly spread, for any number of them.
    stride = round(size * 0.618)
    while math.gcd(stride, size) > 1:
        stride += 1
    started, start = time.thread_time(), 0
    for end in _GROUP_ENDS:
        end = min(end, size)  # noqa: PLW2901
        if start == end or (start and (time.thread_time() - started) * end / start > cpu_seconds):
            return
        indices = [(size - 1 + position * stride) % size for position in range(start, end)]
        if not may_be_random:
            yield {**_load(dataset, indices)}
        else:
            group, again, reseeded = (_load(dataset, indices, seed) for seed in (0, 0, 1))
            repeatable = {
                field: replace(one, is_augmented=reseeded.get(field) != one)
                for field, one in group.items()
                if again.get(field) == one
            }
            yield dict.fromkeys(group) | repeatable
        start = end


def _load(dataset: Any, indices: Sequence[int], seed: int | None = None) -> dict[str, Sketch]:
    if seed is not None:
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
    exact, floats = defaultdict(list), defaultdict(list)
    for index in indices:
        for field, value in _fields(dataset[index], "", 0):
            if isinstance(value, float | np.floating):
                floats[field].append(np.array([value], np.float64))
            elif _has_floats(value):
                exact[field].append(content_digest.digest(tuple(value.shape)))
                floats[field].append(_some_elements(value))
            elif isinstance(value, str | Path) and str(value).startswith("/"):
                # The same data may be at another path.
                exact[field].append(content_digest.digest(Path(value).name))
            else:
                exact[field].append(content_digest.digest(value))
    return {
        field: _sketch(content_digest.digest(exact[field]), floats[field])
        for field in {*exact, *floats}
    }


def _has_floats(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.is_floating_point() and value.layout is torch.strided
    return isinstance(value, np.ndarray) and value.dtype.kind == "f"


def _fields(value: object, path: str, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the parts of a sample. A list of numbers or of many values is one part."""
    if isinstance(value, list) and value and type(value[0]) in (int, float):
        with suppress(ValueError):  # Converting is much faster than visiting each token.
            value = np.array(value)
    if (
        isinstance(value, list | tuple | Mapping)
        and len(value) <= _MAX_FIELDS
        and depth < _MAX_DEPTH
    ):
        members = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, member in members:
            yield from _fields(member, f"{path}.{key!a}", depth + 1)
    else:
        yield path, value


def _load_in_child(dataset: Any, size: int, cpu_seconds: float) -> list[Group]:
    """Load the groups in a fork, because a load may advance a generator or a counter."""
    reader, writer = os.pipe()
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            pid = os.fork()
    except OSError:
        os.close(reader)
        os.close(writer)
        return []
    if pid == 0:
        _run_child(dataset, size, cpu_seconds, writer)
    os.close(writer)
    received = b""
    deadline = time.monotonic() + _LOAD_TIMEOUT + _EXIT_TIMEOUT
    poller = select.poll()
    poller.register(reader, select.POLLIN)
    try:
        while poller.poll(max(0.0, deadline - time.monotonic()) * 1000):
            if not (piece := os.read(reader, 1 << 16)):
                break
            received += piece
    finally:
        os.close(reader)
        with suppress(ProcessLookupError, ChildProcessError):  # The script may ignore SIGCHLD.
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return [msgspec.json.decode(line, type=Group) for line in received.split(b"\n")[:-1]]


def _run_child(dataset: Any, size: int, cpu_seconds: float, writer: int) -> NoReturn:
    try:
        gc.disable()  # A finalizer could delete the parent's temporary files.
        signal.signal(signal.SIGALRM, lambda *_: sys.exit())
        signal.setitimer(signal.ITIMER_REAL, _LOAD_TIMEOUT)
        _isolate_descriptors(keep=writer)
        sys.addaudithook(_forbid_writes)
        torch.set_num_threads(1)  # The parent's threads do not exist here.
        for group in _load_groups(dataset, size, cpu_seconds, may_be_random=True):
            os.write(writer, msgspec.json.encode(group) + b"\n")
    finally:
        os._exit(0)


def _isolate_descriptors(*, keep: int) -> None:
    """Give this process its own positions in the open files, and disconnect everything else."""
    null = os.open(os.devnull, os.O_RDWR)
    for path in list(Path("/proc/self/fd").iterdir()):
        descriptor = int(path.name)
        if descriptor in (keep, null):
            continue
        replacement = null
        with suppress(OSError):
            is_writable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_WRONLY
            if stat.S_ISREG(os.fstat(descriptor).st_mode) and not is_writable:
                replacement = os.open(path, os.O_RDONLY)
                os.lseek(replacement, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(replacement, descriptor)


def _forbid_writes(event: str, args: tuple[Any, ...]) -> None:
    """End the child before it leaves a trace, such as half of a cache file."""
    is_write = event == "open" and args[2] & _WRITE_FLAGS and args[0] != os.devnull
    if is_write or event in ("os.remove", "os.rename", "os.kill"):
        sys.exit()  # Unlike a kill, an exception releases the locks that the parent shares.
