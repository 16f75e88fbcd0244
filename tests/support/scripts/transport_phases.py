"""A ring mode script that can block in each phase of an all-reduce over a process group with
several buckets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit.network.links.frames import PIECE
from reknit.worker.ring.collective import group_transport, ordered_reduce
from reknit.worker.ring.collective.all_reduce import Reduction, RingRoute, _ControlExchange
from support.scripts import on_device
from support.worker_group import Gate


def _ignore(*_: Any) -> None:
    pass


def _wrap(
    owner: Any,
    name: str,
    *,
    before: Callable[..., None] = _ignore,
    after: Callable[..., None] = _ignore,
) -> None:
    """Make a function call hooks with its positional arguments, for the rest of this process."""
    original = getattr(owner, name)

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        before(*args)
        result = original(*args, **kwargs)
        after(*args)
        return result

    setattr(owner, name, wrapper)


def train(ring: Any, gate: Gate, *, hold_step: int, **options: Any) -> dict[str, str]:
    """Run `on_device.train` with three buckets.

    In `hold_step`, block at the points that `WorkerGroup.want` selects.

    The points are:

    * ``assemble``: the worker has its gradients, but has not notified the other workers.
    * ``rendezvous``: the worker is creating the process group, but has not shared its address.
    * ``connect``: the workers have shared their addresses, but this worker has not connected.
    * ``partial_sums``: the first worker has sent one bucket, and no fully reduced bucket exists.
    * ``reduced_buckets``: all partial sums have arrived, and only the last worker has all reduced
      buckets.
    * ``trailer``: the worker has all reduced buckets.
    * ``control_message``: the worker has received the decision for the step, but has not forwarded
      it.
    """
    reducing = -1

    def reach(point: str, step: int) -> None:
        if step == hold_step and gate.wanted(point):
            gate.hold(point)

    def before_assemble(work: Reduction) -> None:
        nonlocal reducing
        reducing = work.step
        work.gradients.complete_sums()
        reach("assemble", reducing)

    def before_transfers(tick: int, _place: int, route: RingRoute, buckets: int) -> None:
        if tick == 1:
            reach("partial_sums", reducing)
        if tick == buckets + route.last_position - 1:
            reach("reduced_buckets", reducing)

    ordered_reduce.BUCKET_BYTES = PIECE
    _wrap(Reduction, "assemble", before=before_assemble)
    _wrap(
        group_transport,
        "all_gather",
        before=lambda *_: reach("rendezvous", reducing),
        after=lambda *_: reach("connect", reducing),
    )
    _wrap(ordered_reduce, "outgoing_buckets", before=before_transfers)
    _wrap(Reduction, "conclude", before=lambda *_: reach("trailer", reducing))
    _wrap(
        _ControlExchange, "receive_decision", before=lambda *_: reach("control_message", reducing)
    )
    return on_device.train(ring, gate, **options)
