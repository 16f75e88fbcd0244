"""The base classes of events and heartbeats, and the records that several events contain."""

from __future__ import annotations

import enum
from typing import Literal, TypeAlias

import msgspec


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind"):
    """Base class of all events in the event log.

    The tag `<area>.<name>` is the suffix of the NATS subject.
    """


Mode: TypeAlias = Literal["restart", "ring"]
"""How a run recovers from failures: by restarting all ranks (`restart`), or by continuing with the
remaining workers (`ring`).
"""
GradientDtype: TypeAlias = Literal["fp32", "bf16"]
"""The precision in which gradients of at most 32 bits are sent and added."""


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind"):
    """Base class of heartbeats, which are sent over core NATS and are not stored."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of the records that are nested in events."""


class DatasetFingerprint(Record, frozen=True):
    """A fingerprint of a dataset, used to check that all workers train on the same data."""

    # Maps a few sample indices to the digests of those samples.
    samples: dict[str, int] = {}
    # Maps a sample count to checksums over that many samples.
    sums: dict[str, tuple[int, ...]] = {}


class Order(enum.StrEnum):
    """How the sample order of an epoch is determined. Logs and checkpoints store the values."""

    # By reknit's seeded permutation.
    SHUFFLED = "shuffled"
    # By ascending sample index.
    SEQUENTIAL = "in order"
    # By the script's own sampler.
    CUSTOM_SAMPLER = "drawn"
    # There is no dataset, and the script generates its batches itself.
    GENERATED = "draws"
    # By an iterable dataset, whose samples have no indices.
    STREAM = "stream"


def encode_adaptive_accumulation(max_accumulation: int) -> dict[int, int]:
    """Return the stored form of an accumulation that adapts to the gradient noise, up to a limit.

    Its key is not a valid step, so it never equals a fixed schedule.
    """
    return {-1: max_accumulation}


class RunConfiguration(Record, frozen=True):
    """The run configuration that a joining worker must share with the job to be admitted.

    Configurations are compared field by field, and the first difference is reported.
    `field(name=...)` gives the name under which event logs and checkpoints store a field.
    """

    # Micro-batches per step, across all workers.
    slots: int
    # Samples per micro-batch.
    micro_batch: int
    # Length of the dataset, or 1 for a stream.
    samples: int
    epochs: int
    seed: int
    # `name dtype shape` of each tracked tensor, in reduction order.
    parameters: tuple[str, ...] = ()
    # The settings that affect numerical results: torch version, intra-op threads, CPU instruction
    # set and flags.
    numerics: dict[str, str] = {}
    # False if the model is on an accelerator without deterministic algorithms. The hardware may
    # then differ.
    deterministic_kernels: bool = True
    # Whether the workers compare their weights at every step.
    verify: bool = False
    # Name of the all-reduce transport.
    transport: str = "tcp"
    dataset_fingerprint: DatasetFingerprint = msgspec.field(
        default=DatasetFingerprint(), name="content"
    )
    # Maps the user's source files to their digests. The script is first.
    source_digests: dict[str, str] = msgspec.field(default_factory=dict, name="code")
    order: Order = Order.SHUFFLED
    # Number of samples dropped from each epoch by the loader's `drop_last`.
    dropped_samples: int = msgspec.field(default=0, name="left_out")
    # Micro-batches per epoch of a custom sampler or a stream, or else 0.
    batches: int = 0
    # Maximum number of steps in the run, or 0 for no limit.
    max_steps: int = msgspec.field(default=0, name="most")
    # Digest of the sample order that the script's sampler draws for the first epoch.
    sampler_order_digest: int = msgspec.field(default=0, name="drawn")
    # Number of micro-batches per block of the gradient sum, which determines its rounding.
    block_size: int = 1
    gradient_dtype: GradientDtype = "fp32"
    # Identifies the gradient accumulation, and is only compared for equality. It is empty without
    # accumulation, the result of `encode_adaptive_accumulation`, or a fixed schedule. For example,
    # the schedule `{0: 1, 500: 4}` accumulates 4 steps per optimizer update from step 500 on.
    accumulate: dict[int, int] = {}


Layout = tuple[tuple[str, int], ...]
"""The nodes of an attempt in restart mode, in rank order, each with its number of ranks."""


class Member(Record, frozen=True, gc=False):
    """A worker that takes part in a job.

    Its index in `WorldChanged.members` is its position in the all-reduce ring.
    """

    # Worker ID, such as `node-0`.
    worker: str
    # Distinguishes the processes that have used this worker ID. A replacement has a higher value.
    incarnation: int
    # Name of the worker's node.
    node: str
    # Process ID of the worker on its node.
    pid: int
    # `host:port` at which the worker accepts ring connections.
    address: str
    # Whether the worker computes micro-batches (`active`) or only keeps its state up to date in
    # reserve (`spare`). The role does not indicate whether the worker is still syncing its state.
    role: Literal["active", "spare"] = "active"
