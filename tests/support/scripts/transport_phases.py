"""A ring mode script that can block in each phase of an all-reduce over a process group with
several buckets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit.network.links.ring_links import RingLinks
from reknit.worker.ring.gradients.layout import Sum
from reknit.worker.ring.transports import group, tcp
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

    * ``start``: all workers have their gradients, but this one has not started the sum.
    * ``rendezvous``: the worker is creating the process group, but has not shared its address.
    * ``connect``: the workers have shared their addresses, but this worker has not connected.
    * ``partial_sums``: the first worker has sent one bucket, and no fully reduced bucket exists.
    * ``reduced_buckets``: all partial sums have arrived, and only the last worker has all reduced
      buckets.
    * ``trailer``: the worker has all reduced buckets.
    * ``vote``: the worker has the whole total, but has not voted.
    """
    reducing = -1

    def reach(point: str) -> None:
        if reducing == hold_step and gate.wanted(point):
            gate.hold(point)

    def before_sum(_transport: object, _links: RingLinks, work: Sum) -> None:
        nonlocal reducing
        reducing = work.step
        reach("start")

    def before_transfers(pipeline: group.Pipeline, tick: int, *_: object) -> None:
        if tick == 1:
            reach("partial_sums")
        if tick == len(pipeline._buckets) + pipeline._last - 1:
            reach("reduced_buckets")

    group.BUCKET_BYTES = 256 << 10
    _wrap(group.GroupTransport, "ordered_sum", before=before_sum, after=lambda *_: reach("vote"))
    _wrap(
        group._RendezvousStore,
        "set",
        before=lambda *_: reach("rendezvous"),
        after=lambda *_: reach("connect"),
    )
    _wrap(group.Pipeline, "_transfers", before=before_transfers)
    _wrap(tcp, "ordered_sum", before=lambda *_: reach("trailer"))
    return on_device.train(ring, gate, **options)
