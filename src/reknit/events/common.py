"""The base classes of events and heartbeats, and the records that several events contain."""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", omit_defaults=False):
    """Base of all durable events; the tag is `<area>.<what>` and so the tail of the subject."""


Mode: TypeAlias = Literal["undecided", "restart", "ring"]
"""How a run recovers from failures. An undecided run is supervised like one in restart mode."""


class Pulse(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind"):
    """Base of heartbeats: core NATS, never stored."""


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """Base of the records inside events."""


class Content(Part, frozen=True):
    """What a worker's dataset holds, as far as it was looked at; made and compared by `samples.dataset_content`."""

    samples: dict[str, int] = {}  # number of a sample -> its digest, for a few
    sums: dict[str, tuple[int, ...]] = {}  # so many samples -> what tells whether one of them differs


Order = Literal["shuffled", "in order", "drawn", "draws", "stream"]
"""How the samples of an epoch follow each other: by the run's own permutation, by their numbers, or as a sampler of the
script's has `drawn` them. `draws`: there are none, the script draws batches itself; `stream`: they have no numbers."""


class Terms(Part, frozen=True):
    """What all workers of a run must agree on before one is let in; compared field by field, first difference named."""

    slots: int
    micro_batch: int
    samples: int
    epochs: int
    seed: int
    parameters: tuple[str, ...] = ()  # one entry a tracked tensor, `name dtype shape`, in reduction order
    numerics: dict[str, str] = {}
    """The numeric contract: torch version, intra-op threads, ISA cap, flags that change bits."""
    verify: bool = False  # the weights are compared in every step: all workers do, or none
    transport: str = "tcp"  # what adds up gradients
    content: Content = Content()  # of the dataset
    code: dict[str, str] = {}  # file of the script's own -> digest, as it was loaded; the script itself is the first
    order: Order = "shuffled"
    left_out: int = 0  # samples that each epoch leaves out (a loader's `drop_last`)
    batches: int = 0  # micro-batches that a sampler draws an epoch; 0: none does
    most: int = 0  # steps after which the run ends, though its epochs have more
    drawn: int = 0  # digest of the order that it draws for the first epoch
    accumulate: dict[int, int] = {}
    """From which step on how many of them are added up before the optimizer steps; -1: as many as the noise of the
    gradients asks for, at most. Empty: none are."""


class Member(Part, frozen=True):
    """One worker in a world. `index` in the world's tuple is its place in the ring."""

    worker: str
    incarnation: int
    node: str
    pid: int
    address: str  # `host:port` of the worker's ring listener
    role: Literal["active", "spare"] = "active"
    """active: may hold slots; spare: current state, no slots. Whether a member still *learns* is its own business."""


class RankError(Part, frozen=True):
    """An uncaught exception in a rank (restart mode)."""

    summary: str  # The exception's type and the first line of its message.
    traceback: str
    origin: str  # The exception's type and the file and line that raised it. Identifies a repeated failure.
    communication: bool = False  # Raised by torch.distributed, so probably caused by another rank's failure.
    fatal: bool = False  # A restart cannot help, for example because the user quit the debugger.


class Range(Part, frozen=True):
    """Slots `[first, end)` of a step, computed by one worker."""

    worker: str
    first: int
    end: int


class ListedHost(Part, frozen=True):
    """A host that shall take part."""

    host: str  # as the list calls it
    slots: int = 0  # workers that its nodes shall have together; 0: as many as they have anyway
    addresses: tuple[str, ...] = ()  # what the name resolves to where the list was read; () if it does not


class SlotNotFinite(Part, frozen=True):
    """A slot whose gradient or loss holds NaN or Inf."""

    slot: int
    worker: str  # who computed it
    samples: tuple[int, ...] = ()  # ids of its samples


class Scores(Part, frozen=True):
    """What some micro-batches of an evaluation measured, all of them the same metrics."""

    names: tuple[str, ...]
    numbers: tuple[int, ...]  # numbers of the micro-batches
    sums: tuple[float, ...]  # for each number, for each name
    weights: tuple[float, ...]  # likewise; the mean is the sum of all sums over the sum of all weights


_Final: TypeAlias = Literal["exit", "dying", "refused", "audit", "leave", "join"]
_Doubt: TypeAlias = Literal["disconnect", "heartbeat", "unreachable", "ring", "gossip", "progress", "frozen", "asked"]
EvidenceSource: TypeAlias = Literal[_Final, _Doubt]


class Evidence(Part, frozen=True):
    """One observation that speaks for or against a member."""

    about: str  # worker or node id
    source: EvidenceSource
    observer: str
    detail: str = ""
    certain: bool = False
