"""The last piece of a step: what it tells is compared with what is known here, before anything is committed.

A difference breaks the ring; the roll call that follows finds out who is wrong.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from reknit.runtime.errors import WireError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.links.link import LinkBroken

from . import pieces, step_agreement
from .pieces import Piece
from .step_agreement import Settled, SlotNote, Wishes

C = TypeVar("C", Wishes, Settled)


def decode(payload: bytes, kind: type[C]) -> C:
    """Decode what came from the previous worker."""
    try:
        value = step_agreement.decode(payload)
    except WireError as error:
        raise LinkBroken("previous", str(error)) from error
    if not isinstance(value, kind):
        raise LinkBroken("previous", f"control piece holds {type(value).__name__}, not {kind.__name__}")
    return value


def compare(told: Wishes | Settled, step: int, *, chain: int, weights: int, state: int = 0) -> None:
    """Compare digests with those that we have; 0 is none."""
    if told.chain != chain:
        why = f"before step {step} the chain is {told.chain:016x} there and {chain:016x} here"
    elif told.weights and weights and told.weights != weights:
        why = f"step {step} was computed with weights {told.weights:016x} there, {weights:016x} here"
    elif told.state and state and told.state != state:
        why = f"in step {step} the optimizer's state is {told.state:016x} there, {state:016x} here"
    else:
        return
    raise LinkBroken("previous", f"diverged: {why}", diverged=True)


def with_culprits(
    wishes: Wishes, slots: Sequence[Buffer], first: int, cut: Sequence[Piece], samples: Callable[[int], tuple[int, ...]]
) -> Wishes:
    """Name the slots whose gradient is not finite, from `first` on, with their samples."""
    notes = {note.slot: note for note in wishes.notes}
    for slot, buffer in enumerate(slots, first):
        if not pieces.finite(buffer, cut):
            note = notes.get(slot) or SlotNote(slot)
            notes[slot] = dataclasses.replace(note, nonfinite=samples(slot))
    return msgspec.structs.replace(wishes, notes=tuple(notes[slot] for slot in sorted(notes)))
