"""Gives the other workers what the main process has changed outside the slots.

A callback may update a value only on the main process, whose successor then needs it. A small value
travels with the main process's decisions. A large one stays where it is, and a worker that has not
changed it too has only a *partial* state, from which the run must not continue.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import nn

from reknit.worker.device.checksums import checksums
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.state.attributes.descriptions import Place, TooLarge, pack, unpack
from reknit.worker.state.attributes.item import ChangedAttributes, Entry
from reknit.worker.state.attributes.owners import spread

from .effects import name_places
from .rules import BUFFERS

_MAX_VALUE_BYTES = 2**18
_MAX_TOTAL_BYTES = 2**20
_SAMPLED_PARAMETERS = 64
_SAMPLED_ELEMENTS = 256


class SharedAttributes:
    """After the same code and a poll, call `export` on the main process and `adopt` on others.

    Args:
        modules: Returns the modules that only some workers may update, such as a moving average.

    Attributes:
        missing: The places whose latest values this worker lacks.
        has_large_values: Whether the main process has ever changed a value that cannot travel.
    """

    def __init__(
        self, attributes: ChangedAttributes, modules: Callable[[], Mapping[Place, nn.Module]]
    ) -> None:
        self.missing: set[Place] = set()
        self.has_large_values = False
        self._attributes = attributes
        self._modules = modules

    def export(self) -> bytes:
        """Return the values that have changed since `start_period`."""
        entries: list[tuple[Place, bytes | None]] = []
        remaining = _MAX_TOTAL_BYTES
        for place in self._recent():
            try:
                if packed := self._pack(place, min(remaining, _MAX_VALUE_BYTES)):
                    entries.append((place, packed))
                    remaining -= len(packed)
            except TooLarge:
                entries.append((place, None))
                self.has_large_values = True
        digests = self._digests()
        self.has_large_values |= bool(digests)
        return pack((entries, list(digests.items()))) if entries or digests else b""

    def adopt(self, exported: bytes) -> None:
        """Take the values of the main process, and note those that it has not sent."""
        attributes = self._attributes
        entries, digests = unpack(exported) if exported else ((), ())
        large = {place for place, packed in entries if packed is None}
        if not large <= attributes.recent | self.missing:
            attributes.poll(thorough=True)
        self.missing |= large - attributes.recent
        self.has_large_values |= bool(large or digests)
        for place, packed in entries:
            if packed is not None:
                self._load(place, packed)

        own = self._digests() if digests else {}
        for place, digest in digests:
            (self.missing.discard if own.get(place) == digest else self.missing.add)(place)

    def start_period(self) -> None:
        """Stop sending the earlier changes. Call it only after a decision that no worker skips."""
        self._attributes.recent.clear()

    def require_all(self) -> None:
        """Make a main process with a partial state restart, so that a whole one is restored."""
        if self.missing:
            reason = (
                f"only the former main process had the latest {name_places(self.missing)}, so the "
                "run returns to its latest saved state"
            )
            print_notice(reason)
            raise Left(reason, os.EX_TEMPFAIL)

    def _recent(self) -> list[Place]:
        # The ring itself compares the buffers of all workers.
        return sorted(place for place in self._attributes.recent if place[0] != BUFFERS)

    def _load(self, place: Place, packed: bytes) -> None:
        attributes = self._attributes
        self.missing.discard(place)
        entry = Entry(*unpack(packed))
        if place in attributes.recent:
            # Each worker may note whether it is the main process.
            if type(entry.description) is type(attributes.value(place)) is bool:
                return
            try:  # Loading an equal value would replace objects to which the script may refer.
                if self._pack(place, _MAX_VALUE_BYTES) == packed:
                    return
            except TooLarge:
                pass
        if not attributes.load_entry(place, entry):
            self.missing.add(place)

    def _pack(self, place: Place, max_bytes: int) -> bytes | None:
        entry = self._attributes.entry(place, max_bytes)
        return entry and pack(tuple(entry))

    def _digests(self) -> dict[Place, int]:
        digests = {place: sample_digest(module) for place, module in self._modules().items()}
        return {place: digest for place, digest in digests.items() if digest is not None}

    def state_dict(self) -> dict[str, Any]:
        """Return what a joining worker must know in order to judge the next decision."""
        return {
            "recent": self._recent(),
            "missing": sorted(self.missing),
            "has_large_values": self.has_large_values,
        }

    def load_state_dict(self, saved: Mapping[str, Iterable[Any]]) -> None:
        """Reverse `state_dict`."""
        self._attributes.recent = set(saved["recent"])
        self.missing = set(saved["missing"])
        self.has_large_values = bool(saved["has_large_values"])


def sample_digest(module: nn.Module) -> int | None:
    """Hash the first elements of some weights, or return None if there are none."""
    trained = [weight for weight in module.parameters() if weight.requires_grad]
    weights = spread(trained or list(module.parameters()), _SAMPLED_PARAMETERS)
    samples = [weight.detach().flatten()[:_SAMPLED_ELEMENTS] for weight in weights]
    return hash(tuple(checksums(samples))) if samples else None
