"""The base classes of events and heartbeats, and the records that several events contain."""

from __future__ import annotations

import enum
from typing import Literal, TypeAlias

import msgspec


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", omit_defaults=False):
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
    `field(name=...)` gives the name under which existing logs and checkpoints store a field.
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
    # Maps the user's source files to their digests. The script comes first.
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


class RankError(Record, frozen=True):
    """An uncaught exception in a rank (restart mode)."""

    # The exception's type and the first line of its message.
    summary: str
    traceback: str
    # The exception's type and the file and line that raised it. Identifies a repeated failure.
    origin: str
    # Raised by torch.distributed, so probably caused by another rank's failure.
    communication: bool = False
    # A restart cannot help, for example because the user quit the debugger.
    fatal: bool = False


class Range(Record, frozen=True):
    """The micro-batch indices `[first, end)` that one worker computes in a training step."""

    worker: str  # The worker that computes these slots.
    first: int  # Index of the first slot.
    end: int  # Index after the last slot. The range is empty if this equals `first`.


class ListedHost(Record, frozen=True):
    """An entry in the `--discover` list of the hosts that should take part in the job."""

    # Host name as it appears in the host list.
    host: str
    # Total number of workers to run on the host. 0 keeps the number that its nodes started with.
    slots: int = 0
    # Addresses of the host, resolved on the node that read the list. May be empty.
    addresses: tuple[str, ...] = ()


class SlotNotFinite(Record, frozen=True):
    """A micro-batch whose gradient or loss contains NaN or Inf."""

    slot: int
    worker: str  # The worker that computed the micro-batch.
    samples: tuple[int, ...] = ()  # Dataset indices of the samples in the micro-batch.


_Conclusive: TypeAlias = Literal[
    "exit",  # The agent has collected the process's exit status.
    "dying",  # The process is being terminated.
    "refused",  # A TCP probe of the worker's port was refused.
    "verification",  # The worker failed a redundant computation check.
    "leave",  # The worker's agent has left.
    "join",  # A newer process has taken the worker's name or address.
]
_Inconclusive: TypeAlias = Literal[
    "disconnect",  # The connection to the broker has closed.
    "heartbeat",  # Heartbeats are overdue.
    "unreachable",  # A TCP probe has timed out.
    "ring",  # A ring connection has broken.
    "gossip",  # The node does not reply to the probes of other agents.
    "progress",  # Other workers are waiting for this worker.
    "frozen",  # The kernel reports that the process is stopped.
    "asked",  # Accepted when decoding, but never published.
]
EvidenceSource: TypeAlias = Literal[_Conclusive, _Inconclusive]


class Evidence(Record, frozen=True):
    """An observation from which the membership service decides whether a worker or node failed."""

    about: str  # Name of the worker or node that was observed.
    source: EvidenceSource  # The kind of observation, such as `exit` or `heartbeat`.
    observer: str  # Name of the worker, node or service that made the observation.
    detail: str = ""  # Human-readable description of the observation.
    certain: bool = False  # Whether the observation is conclusive without further evidence.
