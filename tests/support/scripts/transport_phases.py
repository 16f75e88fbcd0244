"""A ring mode script that can block in each phase of an all-reduce over a process group with
several buckets.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch

from reknit.network.links.ring_links import RingLinks
from reknit.worker.ring.gradients.layout import Sum
from reknit.worker.ring.transports import group, nccl, tcp
from support.scripts import on_device
from support.worker_group import Gate

BUCKET_BYTES = 256 << 10
"""This gives three buckets."""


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


class _Points:
    """Blocks or kills this worker at the points that the test has selected."""

    def __init__(self, gate: Gate, linger: float) -> None:
        self._gate = gate
        self._linger = linger
        self.apply = False  # Whether the points apply to the current sum.

    def is_wanted(self, point: str) -> bool:
        return self.apply and self._gate.wanted(point)

    def reach(self, point: str) -> None:
        if self.is_wanted(point):
            time.sleep(self._linger)
            self._gate.hold(point)

    def die_at(self, point: str) -> None:
        if self.is_wanted(point):
            os.kill(os.getpid(), signal.SIGKILL)


def train(
    ring: Any,
    gate: Gate,
    *,
    hold_step: int,
    bucket_bytes: int = BUCKET_BYTES,
    linger: float = 0.0,
    **options: Any,
) -> dict[str, str]:
    """Run `on_device.train`, and block at the points that `WorkerGroup.want` selects.

    The points are:

    * ``start``: all workers have their gradients, but this one has not started the sum.
    * ``rendezvous``: the worker is creating the process group, but has not shared its address.
    * ``connect``: the workers have shared their addresses, but this worker has not connected.
    * ``first_transfer``: the group exists, but this worker has not sent or received anything.
    * ``launched``: the worker launches its first transfer behind a kernel that does not end.
    * ``partial_sums``: the first worker has sent one bucket, and no fully reduced bucket exists.
    * ``reduced_buckets``: all partial sums have arrived, and only the last worker has all reduced
      buckets.
    * ``trailer``: the worker has all reduced buckets.
    * ``vote``: the worker has the whole total, but has not voted.

    At two further points, the worker kills itself, because NCCL would continue while it blocks:

    * ``initializing``: NCCL has started to create the communicator.
    * ``transferring``: the worker has launched its second transfer.

    Args:
        hold_step: The points apply to sums of three workers, from this step on.
        bucket_bytes: The size of the buckets in those sums.
        linger: The seconds between reaching a point and reporting it, in which the peers advance
            as far as they can.
    """
    points = _Points(gate, linger)
    transfers = 0

    def before_sum(_transport: object, links: RingLinks, work: Sum) -> None:
        nonlocal transfers
        transfers = 0
        points.apply = work.step >= hold_step and links.size == 3
        group.BUCKET_BYTES = bucket_bytes if points.apply else BUCKET_BYTES
        points.reach("start")

    def before_tick(pipeline: group.Pipeline, tick: int, *_: object) -> None:
        if tick == 1:
            points.reach("partial_sums")
        if tick == len(pipeline._buckets) + pipeline._last - 1:
            points.reach("reduced_buckets")

    def before_transfer(*_: object) -> None:
        points.reach("first_transfer")
        if points.is_wanted("launched"):
            _occupy_stream()
            # This thread may block behind the kernel before or after the launch.
            threading.Thread(target=points.reach, args=["launched"], daemon=True).start()

    def after_transfer(*_: object) -> None:
        nonlocal transfers
        transfers += 1
        if transfers == 2:
            points.die_at("transferring")

    _wrap(
        group.GroupTransport,
        "ordered_sum",
        before=before_sum,
        after=lambda *_: points.reach("vote"),
    )
    _wrap(
        group._RendezvousStore,
        "_rendezvous",
        before=lambda *_: points.reach("rendezvous"),
        after=lambda *_: points.reach("connect"),
    )
    _wrap(nccl.NcclGroup, "_wait_until", before=lambda *_: points.die_at("initializing"))
    _wrap(nccl.NcclGroup, "exchange", before=before_transfer, after=after_transfer)
    _wrap(group.Pipeline, "_transfers", before=before_tick)
    _wrap(tcp, "ordered_sum", before=lambda *_: points.reach("trailer"))
    return on_device.train(ring, gate, **options)


def _occupy_stream() -> None:
    seconds = 1000
    if emulator := sys.modules.get("cuda_emulator"):
        emulator.busy(seconds)
    else:
        torch.cuda._sleep(seconds * 10**9)
