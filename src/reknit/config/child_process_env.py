"""What a process is told by the one that starts it: one JSON value in one environment variable each.

The launcher gives `REKNIT_ENDPOINT` to services, `REKNIT_AGENT` to an agent; the agent gives `REKNIT_WORKER` to a
worker. Nothing of it is ever added to the user's command line.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Collection
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from reknit.events import Mode
from reknit.runtime.errors import UsageError
from reknit.runtime.non_utf8_text import from_json, to_json

ENDPOINT = "REKNIT_ENDPOINT"
AGENT = "REKNIT_AGENT"
WORKER = "REKNIT_WORKER"
RANK = "REKNIT_RANK_WORKER"
"""Set, to the worker's name, in a process that runs as a rank rather than as a ring worker."""


class Endpoint(msgspec.Struct, frozen=True, kw_only=True):
    """Where the broker is and how to get in."""

    url: str
    user: str = ""
    password: str = ""
    system_user: str = ""
    """Credentials of the system account (disconnect notices); empty: that evidence is not available."""
    system_password: str = ""
    replicas: int = 0  # on how many brokers of a cluster each event is stored; 0: 3 if it has as many, else 1
    key: str = ""  # path of a key file, which a secured broker wants in place of passwords; only with it:
    store: str = ""  # name of the broker's store, if reknit keeps it
    role: str = ""  # what to connect as; empty: the key's own role
    job: str = "*"
    member: str = "-"  # whose heartbeats may be sent

    def acting_as(self, role: str, job: str, member: str = "-") -> Endpoint:
        """Return the same broker, with no more rights there than a role has in a job."""
        return msgspec.structs.replace(self, role=role, job=job, member=member) if self.key else self


class RunContext(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration that an agent and its workers receive.

    A field is filled automatically from the field of the same name in `NodeSettings` or `JobSubmitted`.
    """

    endpoint: Endpoint
    job: str
    run: str
    node: str
    secret: str = ""
    host: str = "127.0.0.1"  # address that peers can reach; the workers' listeners bind to it
    slots: int = 0
    seed: int = -1  # of what the script draws without a seed of its own; -1: the run's id
    min_nodes: int = 1  # nodes without which the run waits
    max_nodes: int = 1  # that take part at most
    nproc_per_node: int = 0  # workers a node that the run began with
    grace: float = 30.0  # seconds between SIGTERM and SIGKILL when draining
    health_port: int = 0  # at which the agent answers probes; 0: none
    checkpoint_dir: str = ""
    # The checkpoint intervals. Workers in ring mode apply them only while the broker is unreachable.
    checkpoint_every_steps: int = 0
    checkpoint_every_seconds: float = 0.0
    checkpoint_overhead: float = 0.0
    keep_best: str = ""  # a metric; each state that it is measured of is saved
    checkpoint_keep: int = 3  # copies of checkpoints in an object store that a node keeps
    upload_limit: float = 0.0  # MiB a second that the node sends there; 0: no limit
    resume: bool = False
    """A run without any live state may begin from a checkpoint of the line that it was resumed from."""
    resume_run: str = ""  # newest run of that line; empty: that of the job's newest checkpoint
    first_run: str = ""  # first run of that line; empty: this one begins it
    init_from: str = ""  # weights that the run begins with, if it has no checkpoint; empty: as built
    init_digest: str = ""  # hash of them
    lanes: bool = True  # workers of one host share memory for what passes between them
    encrypt_links: bool = True  # where the endpoint has a key
    overlap: bool = False  # Whether the reduction starts during the backward pass.
    transport: str = "tcp"  # how gradients travel: tcp or nccl; the same in all workers of a run
    verify_weights: bool = False
    """Compare the weights with all other workers' in every step; all workers of a run do, or none."""
    mode: Mode = "ring"  # The mode at submission.
    ring: bool = False  # `--ring` was given: substitute the ring Trainers, and fail if nothing joins the ring.
    max_restarts: int = 0  # of failed workers, in the whole job
    last_call: float = 3.0  # seconds to wait for more workers once the minimum is there
    chaos: bool = False  # workers obey `job.chaos`
    data_dir: str = ""  # folder of what `reknit.open` has read; empty: it keeps nothing
    data_size: int = 0  # GiB that it may take on this node; 0: all but a tenth of the disk
    data_copies: int = 2  # nodes that keep each file


def matching_fields(target: type[msgspec.Struct], *sources: object, without: Collection[str] = ()) -> dict[str, Any]:
    """Return the attributes of ``sources`` that have the name of a field of ``target``, as keyword arguments for it.

    Later sources take precedence. ``without`` names the fields that the caller passes itself.
    """
    names = [name for name in target.__struct_fields__ if name not in without]
    return {name: getattr(source, name) for source in sources for name in names if hasattr(source, name)}


class RankOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How one node starts its ranks in restart mode. Fields named after a torchrun flag have that flag's meaning."""

    run_id: str = "none"  # The value of `--rdzv-id`, passed on as TORCHELASTIC_RUN_ID.
    role: str = "default"
    node_rank: int = -1  # -1 if not given.
    master_port: int = 0  # Port for the store of rank 0; 0 selects a free port for each attempt.
    no_python: bool = False
    virtual_local_rank: bool = False
    log_dir: str = ""  # Empty selects a directory next to the worker logs.
    redirects: dict[int, int] = {}
    """Local rank -> bit mask of streams (1 is stdout, 2 is stderr). The key -1 applies to all ranks."""
    tee: dict[int, int] = {}  # Same format as `redirects`.
    local_ranks_filter: tuple[int, ...] = ()
    duplicate_stdout_filters: tuple[str, ...] = ()
    duplicate_stderr_filters: tuple[str, ...] = ()
    stop_signals: tuple[int, ...] = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
    """The value of `--signals-to-handle`. The agent forwards these signals to the ranks and then leaves the job."""
    tf_config: bool = False  # Set TF_CONFIG for TensorFlow.
    allow_remote_ranks: bool = True  # False in a secured cluster without `--trust-network`.
    console: tuple[int, ...] = ()
    """The launcher's stdin, stdout and stderr as file descriptors of the agent. Empty selects the agent's own."""


class AgentContext(RunContext, frozen=True, kw_only=True):
    """The configuration of an agent. Its additional fields are filled by name too, but do not reach the workers."""

    nproc: int
    script: str
    args: tuple[str, ...] = ()
    module: bool = False  # true: `script` is a module name (`-m`)
    log_dir: str = ""
    log_bytes: int = 0  # after so many a worker's log is begun anew; 0: never
    memory_bytes: int = 0  # that the node's workers may take together; 0: what the machine has
    evict_grace: float = 10.0
    """Seconds that an evicted but living worker gets to come back before it is killed and started afresh."""
    threads: int = 0
    """Intra-op threads a worker; 0: one, so that bits do not depend on how many workers share the cores."""
    identity: str = ""  # what the platform calls the run
    labels: dict[str, str] = {}  # what the node says of itself
    gossip: str = "off"  # figures of the gossip between agents: train, fast, or off
    spares: int = 0  # How many of the `nproc` workers are spares. Only ring mode starts them.
    preload: bool = True  # Restart ranks from a process that has the script's imports loaded.
    ranks: RankOptions = RankOptions()


class WorkerContext(RunContext, frozen=True, kw_only=True):
    """What a worker needs to know."""

    worker: str
    incarnation: int
    attempt: int = 0
    sources: str = ""  # file with the script as it was when the run began; a node's first worker writes it
    trace: str = ""  # traceparent of the story of this worker's coming
    asked_at: int = 0  # when its agent asked for the process, nanoseconds since the epoch
    memory: tuple[str, ...] = ()  # The files in which the agent holds snapshots of the state.

    @property
    def alone(self) -> bool:
        """A world of one, without a launcher."""
        return not self.endpoint.url

    @property
    def processes(self) -> int:
        """How many torchrun would start for the same flags, unless `--slots` says it."""
        return self.slots or max(1, self.nproc_per_node) * max(1, self.max_nodes)


C = TypeVar("C", Endpoint, AgentContext, WorkerContext)


def to_env(context: msgspec.Struct) -> str:
    """Encode a context for the environment."""
    return to_json(context).decode()


def from_env(name: str, kind: type[C]) -> C:
    """Read a context from the environment; the value may also be `@/path/of/a/file`."""
    value = os.environ.get(name, "")
    if not value:
        raise UsageError(f"{name} is not set", hint="this process is started by `reknit run`, `up` or `service`")
    if value.startswith("@"):
        value = Path(value[1:]).read_text(encoding="utf-8")
    try:
        return from_json(value, kind)
    except ValueError as error:
        raise UsageError(f"{name} does not hold a valid {kind.__name__}: {error}") from error
