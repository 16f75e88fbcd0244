"""The last round of a step once more, if the script has come to collectives in it: now with what all have brought.

See `step_collectives`. What the model gave for the batch is still there, so that little is computed twice. The round
leaves no trace but in what the script notes; and it must come to the same loss, else that depends on what the others
have, which the gradients that were computed did not know.
"""

from __future__ import annotations

from typing import Any

import torch

from reknit.core import msgpack_codec
from reknit.core.errors import UsageError
from reknit.worker.data.batches import seed_all
from reknit.worker.state.tracked import Place, Tracked
from reknit.worker.training_loop.step_api import Step

from .collectives.step_collectives import StepCollectives
from .distributed_model import SteeredModel

_Buffers = list[tuple[Place, torch.Tensor]]
_CLOSE = 1e-3
"""By how much a buffer may differ from the mean of what the slots have made of it."""


class RoundAgain:
    """See the module.

    Args:
        size: how many processes there are, V.
        asks: the script is known to have such collectives.

    Attributes:
        collectives: of the round that the script is in.
    """

    def __init__(self, size: int, *, asks: bool) -> None:
        self.collectives = StepCollectives(size)
        self._outputs = SteeredModel.outputs
        self._outputs.collectives = lambda: self.collectives.met
        self._asks = asks
        self._ready = False  # all is there that the round began with
        self._seed = 0
        self._loss = torch.zeros(())
        self._before: _Buffers = []
        self._after: _Buffers = []
        self._replays = ""  # place of the first collective of the round that is gone through again

    def begin(self, step: Step, tracked: Tracked, seed: int) -> None:
        """The script begins with a slot, whose random numbers have this seed, or with a round that leaves no trace."""
        self._replays = ""
        self._outputs.begin(keep=self._asks and not step.complete)
        self.collectives.begin(_brought(step) if step.complete else None)
        if not step.complete:
            self._ready = self._asks
            self._seed = seed
            self._before = _buffers(tracked) if self._asks else []

    def computed(self, tracked: Tracked, loss: torch.Tensor) -> list[Any]:
        """The slot's last gradient is there; returns what the process has brought to its collectives."""
        self._loss = loss
        self._after = _buffers(tracked) if self._before and self.collectives.first else []
        return self.collectives.pack()

    @property
    def wanted(self) -> bool:
        """The step is complete: are its last slot's rounds to be gone through again?"""
        return bool(self.collectives.first)

    def repeat(self, step: Step) -> None:
        """They are, from now on."""
        self._asks, self._replays = True, self.collectives.first
        self.collectives.begin(_brought(step))
        self._outputs.repeat()
        seed_all(self._seed)
        with torch.no_grad():
            for place, value in self._before:
                tensor = _now(place)
                if tensor is not None and tensor.shape == value.shape:
                    tensor.copy_(value)

    def look(self, loss: torch.Tensor) -> _Buffers:
        """They were: return what the buffers are that depend on the others.

        Raises:
            UsageError: the loss does.
        """
        if not self._replays or not self._ready:
            return []
        exact = loss.device.type == "cpu"
        if not torch.allclose(loss, self._loss, rtol=0 if exact else 1e-5, atol=0, equal_nan=True):
            raise UsageError(
                f"{self._replays}: the loss of a batch depends on what other processes bring to a collective before "
                "loss.backward()",
                hint="a worker computes one process's batch after the other: start the script with "
                "`reknit run --restart`, or compute the loss of what the process has itself",
            )
        found: _Buffers = []
        for (place, before), (_, after) in zip(self._before, self._after, strict=False):
            now = _now(place)
            # what is as before belongs to a model whose outputs were still there
            if now is not None and not _same(now, before) and not _same(now, after):
                found.append((place, now.clone()))
        return found

    def check(self, depend: _Buffers) -> None:
        """The step's result is in place: buffers are means over the slots, which have to be what all came to.

        Raises:
            UsageError: they are not.
        """
        for place, value in depend:
            now = _now(place)
            if now is not None and not torch.allclose(now.double(), value.double(), rtol=_CLOSE, atol=1e-6):
                raise UsageError(
                    f"{self._replays}: {place.name} is made of what all processes bring to a collective, and not by a "
                    "mean",
                    hint="start the script with `reknit run --restart`",
                )


def _brought(step: Step) -> dict[int, list[Any]]:
    return {slot: msgpack_codec.unpack(data)[0] for slot, data in step.attached}


def _buffers(tracked: Tracked) -> _Buffers:
    places = [one for one in tracked.places() if one.kind != "parameter" and one.tensor is not None]
    return [(one, one.tensor.detach().clone()) for one in places if one.tensor is not None]


def _same(one: torch.Tensor, other: torch.Tensor) -> bool:
    return one.shape == other.shape and torch.equal(one, other)


def _now(place: Place) -> torch.Tensor | None:
    return place.module._buffers.get(place.attribute)  # noqa: SLF001 - forward may have assigned another
