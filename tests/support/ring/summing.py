"""Members on threads that sum random slots over real links. The reference is a loop in torch."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import numpy as np
import torch

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Member, WorldChanged
from reknit.network.links.listener import Listener
from reknit.network.links.ring_links import RingLinks
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.ring.gradients.layout import Shape, SlotSum, Sum

DTYPES = {"bf16": torch.bfloat16, "f4": torch.float32, "f8": torch.float64}


def random_sum(
    shape: Shape, owned: Sequence[int], block_size: int, step: int = 0
) -> tuple[list[Sum], bytes]:
    """Return the work of members that own these numbers of slots, and the expected total."""
    generator = torch.Generator().manual_seed(step)
    sections, expected = [], b""
    for section in shape.sections:
        dtype = DTYPES[section.dtype]
        size = (section.end - section.start) // dtype.itemsize
        values = torch.randn(sum(owned), size, generator=generator, dtype=dtype)
        block_sums = [functools.reduce(torch.add, block) for block in values.split(block_size)]
        expected += functools.reduce(torch.add, block_sums).view(torch.uint8).numpy().tobytes()
        sections.append(values.view(torch.uint8))
    terms = [
        SlotSum(range(slot, slot + 1), row.numpy(), row[: shape.gradient_bytes])
        for slot, row in enumerate(torch.cat(sections, dim=1))
    ]
    ranges = [range(*pair) for pair in itertools.pairwise(itertools.accumulate(owned, initial=0))]
    blocks = Blocks(block_size, sum(owned))
    works = []
    for slots in ranges:
        total = SlotSum(range(blocks.used), np.zeros(shape.nbytes, np.uint8))
        works.append(Sum(step, 77, shape, blocks, ranges, terms[slots.start : slots.stop], total))
    return works, expected


class Members:
    """A connected ring with one member for each letter, which names its node."""

    def __init__(self, stack: contextlib.ExitStack, nodes: str) -> None:
        self.stack = stack
        run = {"endpoint": Endpoint(url=""), "job": "j", "run": "r", "secret": "secret"}
        self.contexts = [
            WorkerContext(**run, node=node, worker=f"w{rank}", incarnation=1)
            for rank, node in enumerate(nodes)
        ]
        self.connect()

    def connect(self) -> None:
        """Replace the links with those of a new ring."""
        listeners = [(context, Listener(context)) for context in self.contexts]
        members = tuple(
            Member(worker=own.worker, incarnation=1, node=own.node, pid=0, address=listener.address)
            for own, listener in listeners
        )
        world = WorldChanged(generation=1, run="run", status="running", members=members)
        self.links = [RingLinks(context, listener, world, 1) for context, listener in listeners]
        for links, (_, listener) in zip(self.links, listeners, strict=True):
            self.stack.callback(listener.close)
            self.stack.callback(links.close)
        for connected in self.run(RingLinks.connect):
            connected.result()

    def run(self, call: Callable[[RingLinks], Any]) -> list[Future[Any]]:
        """Call a function on all members at once, and return the completed futures."""
        with ThreadPoolExecutor(len(self.links)) as threads:
            return [threads.submit(call, links) for links in self.links]
