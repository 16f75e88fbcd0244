"""Plain values in which the states of optimizers, schedulers and the like differ from those that are to be loaded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.checkpoint.tensor_layout import Layout
from reknit.runtime import msgpack_codec

from .tracked import Tracked


def differences(tracked: Tracked, layout: Layout) -> list[str]:
    """Return each in words, such as `opt.param_groups.0.lr is 0.2 here and 0.1 there`."""
    objects = msgpack_codec.unpack(layout.skeleton)["objects"]
    found = []
    for name, other in tracked.others.items():
        theirs = dict(_plain(decode(objects.get(name), lambda _: torch.empty(0)), name))
        for path, mine in _plain(other.state_dict(), name):
            there = theirs.get(path, mine)
            if type(there) is type(mine) and there != mine:
                found.append(f"{path} is {mine} here and {there} there")
    return found


def _plain(value: Any, path: str) -> Iterator[tuple[str, bool | int | float | str]]:
    if isinstance(value, bool | int | float | str):
        yield path, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _plain(item, f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value):
            yield from _plain(item, f"{path}.{number}")
