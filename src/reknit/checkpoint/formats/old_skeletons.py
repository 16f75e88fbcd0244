"""Converts the skeletons of versions 0.1.0 and 0.2.0, so that no other module needs to know them.

These versions stored a table of module tensors (`places`) and a table of other state (`objects`). Ring mode named a
module tensor after its location, which is not always its key in `state_dict()`. Restart mode resumes from its own
metadata, and wrote the skeleton only for `reknit.load`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch

from reknit.checkpoint.tensor_layout import Layout
from reknit.runtime import msgpack_codec

from .non_tensor_codec import Encoder
from .skeleton import FORMAT, RING, Skeleton

BY_LOCATION = "by_location"
"""The key that marks the extras of a converted module. Its value holds the attributes that the script had changed."""


def convert(old: Mapping[str, Any], layout: Layout) -> Skeleton:
    """Return the current form of an old skeleton."""
    places: dict[str, list[list[Any]]] = {}
    for name, *rest in old["places"]:
        root, _, path = name.partition(".")
        places.setdefault(root, []).append([path, *rest])
    items = {
        name: _module(name, places[name], coded, old.get("settings", {})) if name in places else ["object", coded]
        for name, coded in old["objects"].items()
        if name != "reknit_bounds"  # The state of a transport that no longer exists.
    }
    if "tensors" not in old:
        flags = [(name, kind, more[0]) for name, kind, _, *more in old["places"] if more]
        ring = {
            "initially_trained": {name: bool(flag & 2) for name, kind, flag in flags if kind == "parameter"},
            "initial_groups": old.get("built", {}),
            "caches": [name for name, kind, flag in flags if kind != "parameter" and flag],
        }
        items[RING] = ["value", _encode(ring)]
    fields = {
        "format": FORMAT,
        "tensors": old.get("tensors", [[[], [[number, []]]] for number in range(len(layout.entries))]),
        "items": items,
        "optimizers": {name: {"kind": "", "groups": groups} for name, groups in old.get("groups", {}).items()},
        "parallel": old.get("parallel", ()),
        "configurations": old.get("configurations", {}),
    }
    return msgpack_codec.typed(fields, Skeleton)


def _module(name: str, places: list[list[Any]], extra_state: list[Any], settings: Mapping[str, Any]) -> list[Any]:
    state: list[Any] = ["d"]
    buffers: list[Any] = ["d"]
    for path, kind, number, *_ in places:
        if kind != "transient" and number is not None:
            state += [path, ["T", number]]
        if kind != "parameter":
            buffers += [path, None if number is None else ["T", number]]
    for path, value in zip(extra_state[1::2], extra_state[2::2], strict=True):
        state += [f"{path}._extra_state".removeprefix("."), value]
    plain: dict[str, Any] = {
        "transient": [path for path, kind, *_ in places if kind == "transient"],
        BY_LOCATION: {
            owner.partition(".")[2]: {key: value for key, (_, value) in changes.items()}
            for owner, changes in settings.items()
            if owner.partition(".")[0] == name
        },
    }
    if all(more for _, _, _, *more in places):
        plain["frozen"] = [path for path, kind, _, flag in places if kind == "parameter" and not flag & 1]
    return ["module", state, [*_encode(plain), "buffers", buffers]]


def _encode(plain: Mapping[str, Any]) -> Any:
    return Encoder(lambda *_: 0).encode(plain, "")


def prepare_module(module: torch.nn.Module, state: Mapping[str, Any], extras: Mapping[str, Any]) -> dict[str, Any]:
    """Restore the attributes of a converted module, and return its state with the keys of its ``state_dict()``."""
    for path, attributes in extras[BY_LOCATION].items():
        for key, value in attributes.items():
            setattr(module.get_submodule(path), key, value)
    located = [*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)]
    saved = {id(tensor): state[path] for path, tensor in located if path in state}
    paths = {path for path, _ in located}
    by_key = {key: saved[id(live)] for key, live in module.state_dict(keep_vars=True).items() if id(live) in saved}
    return by_key | {key: value for key, value in state.items() if key not in paths}


def unpack_values(items: Mapping[str, Any], objects: Collection[str], values: Collection[str]) -> dict[str, Any]:
    """Replace each saved ``reknit.Values`` with its attributes, if the script now declares them as plain values.

    Args:
        items: The saved items.
        objects: The names of the script's items that have a ``state_dict()``.
        values: The names of the script's plain values.
    """
    unpacked = dict(items)
    for name, (kind, coded, *_) in items.items():
        if kind == "object" and name not in objects and isinstance(coded, list) and coded[0] == "d":
            keys = coded[1::2]
            if all(isinstance(key, str) and key in values and (key == name or key not in unpacked) for key in keys):
                del unpacked[name]
                unpacked |= {key: ["declared value", value] for key, value in zip(keys, coded[2::2], strict=True)}
    return unpacked
