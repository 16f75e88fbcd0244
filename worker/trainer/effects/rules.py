"""Finds the merge rule of a value: that of ``--merge``, or else that of a well-known library."""

from __future__ import annotations

import fnmatch
import functools
import re
from collections.abc import Mapping
from typing import Any

from reknit._compat.torch_internals import is_norm_layer, is_persistent, is_recomputed_weight
from reknit.worker.process.fields import fields
from reknit.worker.state.attributes.descriptions import Address
from reknit.worker.state.attributes.watch import Change

BUFFERS = "buffers"  # The root that has the dictionary of buffers of each module.
LOGS = "log()"  # The root that has what the slots have logged.
NORMALIZATION = "normalization"  # The rule of running statistics, which only this module assigns.
CONSTANT = "constant"  # Like `cache`, but the value is saved. Each worker sets the same one.
COUNT_OF_BATCHES = "num_batches_tracked"

_NORMALIZATION_RULES = {
    "running_mean": NORMALIZATION,
    "running_var": NORMALIZATION,
    COUNT_OF_BATCHES: "sum",
}
# The classes whose transient buffers grow with the sequences, and the flags for a single warning.
_POSITION_TABLES = re.compile("Rotary|RoPE|Rope|Sinusoidal|Position(al)?(Embedding|Encoding)")
_WARNING_FLAGS = re.compile("(^|_)warn(ed|ing)?(_|$)", re.IGNORECASE)
_MAX_CACHED_NAMES = 4096


class Rules:
    """Shell patterns with their rules. A pattern also covers the members of what it matches.

    Args:
        patterns: The rules by pattern. A later one overrides the earlier ones.
        modules: The modules by path, whose classes can determine a rule.
    """

    def __init__(self, patterns: Mapping[str, str], modules: Mapping[str, Any]) -> None:
        self._patterns = patterns
        self._modules = modules
        self._by_name = functools.lru_cache(_MAX_CACHED_NAMES)(self._match)

    @property
    def may_merge_model(self) -> bool:
        """Whether an attribute of the model can have a rule that needs a merge."""
        declared = (key for key, rule in self._patterns.items() if rule not in ("cache", CONSTANT))
        if not all(pattern.startswith(("trainer.", LOGS)) for pattern in declared):
            return True
        return any("dynamic" in _rope_type(module) for module in self._modules.values())

    def find(self, address: Address) -> str | None:
        """Return the rule of the value at an address."""
        path, *keys = address[1:] if address[0] == BUFFERS else address
        if (module := self._modules.get(path)) is not None and keys:
            # Dynamic RoPE keeps the frequencies of the longest sequence so far.
            if rope_type := _rope_type(module):
                return "same" if "dynamic" in rope_type else "cache"
            # `train()` selects the kernel of such a layer again after an evaluation.
            is_kernel = keys[0] == "forward" and hasattr(type(module), "kernel_layer_name")
            if is_kernel or is_recomputed_weight(module, keys[0]):
                return "cache"
            if is_norm_layer(module) and keys[0] in _NORMALIZATION_RULES:
                return _NORMALIZATION_RULES[keys[0]]
        return self._by_name(name_of(address))

    def is_statistic(self, address: Address) -> bool:
        """Return whether an address is that of a normalization layer's own buffer."""
        is_named_so = address[0] == BUFFERS and address[-1] in _NORMALIZATION_RULES
        return is_named_so and is_norm_layer(self._modules[address[1]])

    def is_cache(self, change: Change) -> bool:
        """Return whether a change does not affect the result, so that each worker keeps its own."""
        address = change.address
        if rule := self.find(address):
            return rule in ("cache", CONSTANT)
        if change.new is True and _WARNING_FLAGS.search(str(address[-1])):
            return True
        if address[0] != BUFFERS or change.kind != "assigned" or len(address) != 3:
            return False
        _, path, name = address
        module = self._modules[path]
        is_resized = getattr(change.old, "shape", None) != getattr(change.new, "shape", None)
        is_table = _POSITION_TABLES.search(type(module).__name__) is not None
        return is_table and is_resized and not is_persistent(module, name)

    def _match(self, name: str) -> str | None:
        for pattern, rule in reversed(list(self._patterns.items())):
            if fnmatch.fnmatchcase(name, pattern) or fnmatch.fnmatchcase(name, f"{pattern}.*"):
                return rule
        return None


def name_of(address: Address) -> str:
    """Return a name such as ``trainer.sums.loss``. A buffer is named like an attribute."""
    return ".".join(map(str, address[1:] if address[0] == BUFFERS else address))


def _rope_type(module: Any) -> str:
    """Return the kinds of scaling of a rotary embedding of transformers, or else an empty text."""
    attributes = fields(module)
    is_rotary = "rope_type" in attributes and "RotaryEmbedding" in type(module).__name__
    return str(attributes["rope_type"]) if is_rotary else ""
