"""The configuration that reknit passes to its child processes, as JSON in environment variables.

The launcher sets `REKNIT_ENDPOINT` for services, `REKNIT_SERVER` for a reduction server and
`REKNIT_AGENT` for an agent. The agent sets `REKNIT_WORKER` for each worker. Nothing is added to the
user's command line.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from reknit._utils.errors import UsageError
from reknit._utils.formats import FIRST_FORMAT
from reknit._utils.non_utf8_text import from_json, to_json
from reknit.events import Mode

from .node_options import NodeOptions

ENDPOINT = "REKNIT_ENDPOINT"
AGENT = "REKNIT_AGENT"
AGENT_GATE = "REKNIT_AGENT_GATE"  # A pipe that is closed when the agent may read its configuration.
WORKER = "REKNIT_WORKER"
REDUCTION_SERVER = "REKNIT_SERVER"
DASHBOARD = "REKNIT_DASHBOARD"
# The names of the nodes that run the broker and that ran the previous one, if the broker can move.
BROKER_HOST = "REKNIT_BROKER_HOST"
PREVIOUS_BROKER_HOST = "REKNIT_PREVIOUS_BROKER_HOST"

# An agent's line that starts with this is the current text of a worker's progress bar.
REDRAWN = "\r"

# The value of `Endpoint.role` that selects the role of the credentials file.
ROLE_OF_KEY = ""


class Endpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The broker's URL and the credentials for connecting to it."""

    url: str
    # The path of a `UrlFile`, whose contents replace `url` if the broker can move to another node.
    url_file: str = ""
    user: str = ""
    password: str = ""
    # The broker's certificate in PEM format. If it is set, a client sends the password only over
    # TLS, and only to the holder of this certificate.
    certificate: str = ""
    # User of the NATS system account, which receives disconnect advisories. If empty, advisories
    # are unavailable.
    system_user: str = ""
    system_password: str = ""
    # Replicas of the event log in a broker cluster. 0 uses 3 if possible, and otherwise 1.
    replicas: int = 0
    # Path of the credentials file that a secured broker requires instead of a password.
    key: str = ""
    # Name of the broker's store, if reknit manages the broker.
    store: str = ""
    # Role to connect as with a credentials file. Empty uses the file's own role.
    role: str = ""
    # The job to which the role applies, or `*` for all jobs.
    job: str = "*"
    # The worker or node whose heartbeats this connection may publish. `-` stands for neither.
    member: str = "-"
    format: int = FIRST_FORMAT

    def acting_as(self, role: str, job: str, member: str = "-") -> Endpoint:
        """Return a copy that connects with the permissions of one role in one job.

        If the broker is not secured, the endpoint is returned unchanged.
        """
        if not self.key:
            return self
        return msgspec.structs.replace(self, role=role, job=job, member=member)


class RunContext(NodeOptions, frozen=True, kw_only=True):
    """The configuration that an agent and its workers receive.

    The fields of `NodeOptions` are settings. The launcher derives the fields below.
    """

    # --- The job and this node ---
    endpoint: Endpoint
    job: str
    run: str
    node: str
    secret: str = ""
    # The address that workers listen on, which must be reachable from other nodes.
    host: str = "127.0.0.1"
    # Whether the user has passed `--trust-network` on this node.
    trust_network: bool = False
    # The node's labels, such as rack and zone.
    labels: dict[str, str] = msgspec.field(default_factory=dict)
    mode: Mode = "ring"

    # --- Membership and failures ---
    # Training waits until this many nodes have joined.
    min_nodes: int = 1
    # Maximum number of nodes that train at the same time.
    max_nodes: int = 1
    # The value of `--nproc-per-node` on the node that submitted the run.
    nproc_per_node: int = 0
    # Whether workers act on `job.chaos` fault injection requests.
    chaos: bool = False

    # --- Saving ---
    checkpoint_dir: str = ""
    # Why the run cannot save checkpoints, which makes `State` an error. Empty if it can.
    checkpoint_fault: str = ""
    # Whether the monitor stores the last lines of each worker in the checkpoint directory.
    has_stored_history: bool = False
    # Number of object store checkpoints to keep in the node's local cache.
    checkpoint_keep: int = 3

    # --- The starting point. A lineage is a chain of runs that have resumed each other. ---
    # Whether the run may start from a checkpoint of an earlier run if no worker holds the training
    # state.
    resume: bool = False
    explicit_resume: bool = False  # See `JobSubmitted` for this field and the next one.
    follows_early_end: bool = False
    is_named: bool = False  # Whether a repetition of the command finds this job.
    # Whether a script without `State` records its inputs too, because a node may start late.
    may_be_late: bool = False
    # Whether the workers only record their inputs, and never train. See `launcher.probe`.
    is_probe: bool = False
    # Last run of the resumed lineage. Empty selects the run of the job's latest checkpoint.
    resume_run: str = ""
    # First run of the resumed lineage. Empty if this run starts a new lineage.
    first_run: str = ""
    # The lineage's latest run that the user has resumed explicitly. A state records it.
    explicit_run: str = ""

    # Directory of the file cache used by `reknit.open`. Empty disables the cache.
    data_dir: str = ""

    def is_explicitly_resumed(self, saved_explicit_run: str) -> bool:
        """Return whether the user has resumed explicitly since a state was saved."""
        return self.explicit_run not in ("", saved_explicit_run)


def fields_of(base: type[msgspec.Struct], value: msgspec.Struct) -> dict[str, Any]:
    """Return the fields that `value` inherits from `base`, as arguments for another subclass."""
    return {name: getattr(value, name) for name in base.__struct_fields__}


class RankOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How one node starts its ranks in restart mode.

    Fields named after a torchrun flag have that flag's meaning.
    """

    # The value of `--rdzv-id`, passed on as TORCHELASTIC_RUN_ID.
    run_id: str = "none"
    role: str = "default"
    # -1 if not given.
    node_rank: int = -1
    # Port for the store of rank 0; 0 selects a free port for each attempt.
    master_port: int = 0
    no_python: bool = False
    virtual_local_rank: bool = False
    numa_binding: str = "off"
    # Empty selects a temporary directory.
    log_dir: str = ""
    # Maps a local rank to the streams that go to log files, as a bit mask (1 is stdout, 2 is
    # stderr). The key -1 applies to all ranks.
    redirects: dict[int, int] = {}
    # The streams that go to log files and the console, as in `redirects`.
    tee: dict[int, int] = {}
    local_ranks_filter: tuple[int, ...] = ()
    duplicate_stdout_filters: tuple[str, ...] = ()
    duplicate_stderr_filters: tuple[str, ...] = ()
    # The value of `--signals-to-handle`. The agent forwards these signals to the ranks and then
    # leaves the job.
    stop_signals: tuple[int, ...] = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
    # Set TF_CONFIG for TensorFlow.
    tf_config: bool = False
    # False in a secured cluster without `--trust-network`.
    allow_remote_ranks: bool = True
    # The file descriptors through which the agent reaches the launcher's stdin, stdout and stderr,
    # if any.
    console: tuple[int, ...] = ()
    printed_tracebacks: str = ""  # The record of the tracebacks on that console.


class AgentContext(RunContext, frozen=True, kw_only=True):
    """The configuration that the launcher passes to a node's agent."""

    # The number of workers that this node starts with. It may differ from `nproc_per_node`.
    nproc: int
    script: str
    args: tuple[str, ...] = ()
    # Whether `script` is a module name, as with `python -m`.
    module: bool = False
    log_dir: str = ""
    # Memory limit for all workers of the node together. 0 means no limit.
    memory_bytes: int = 0
    # Seconds that an evicted but running worker has to rejoin before the agent kills and replaces
    # it.
    evict_grace: float = 10.0
    # Ring mode: the node leaves after this many seconds without a broker and without a step. 0
    # means no limit.
    join_timeout: float = 0.0
    # The scheduler's ID for the run.
    identity: str = ""
    # `train` enables the gossip protocol, and `off` disables it.
    gossip: str = "off"
    ranks: RankOptions = RankOptions()


class WorkerContext(RunContext, frozen=True, kw_only=True):
    """The configuration that an agent passes to one worker."""

    worker: str
    # Identifies this process among all processes of the worker. It increases, but has gaps.
    incarnation: int
    # The number of earlier processes that the agent has started for this worker.
    attempt: int = 0
    # The device index that the agent has leased to this process. Only ring mode uses it.
    device: int = 0
    # File with the script's source at the start of the run, written by the node's first worker.
    sources: str = ""
    # The `traceparent` of the trace that records this worker's startup.
    trace: str = ""
    # Unix time in nanoseconds at which the agent requested this process.
    asked_at: int = 0
    # The files in which the agent holds snapshots of the state.
    memory: tuple[str, ...] = ()
    # The number of workers that this node was started with. Other nodes may differ.
    local_workers: int = 1

    @property
    def alone(self) -> bool:
        """Whether the script runs standalone as a single worker, without a launcher."""
        return not self.endpoint.url


class DashboardContext(msgspec.Struct, frozen=True, kw_only=True):
    """What the server of `reknit dashboard` shows."""

    job: str
    endpoint: Endpoint | None  # None if only the stored history is available.
    is_live: bool  # Whether the job may be running.
    exited_nodes: tuple[str, ...] = ()  # Those whose launchers the event log shows as running.
    checkpoint_dir: str = ""  # Empty selects the one in the event log.
    secrets: tuple[str, ...] = ()  # The candidates for the job's own secret.


class ServerContext(NodeOptions, frozen=True, kw_only=True):
    """The configuration of a reduction server.

    A draining server waits for `grace` seconds for the workers to disconnect.
    """

    endpoint: Endpoint
    job: str
    name: str
    secret: str
    host: str = "127.0.0.1"  # The address to listen on, which must be reachable from all workers.


C = TypeVar("C", DashboardContext, Endpoint, AgentContext, WorkerContext, ServerContext)


def to_env(context: msgspec.Struct) -> str:
    """Serialize a child process's configuration as JSON for an environment variable."""
    return to_json(context).decode()


def from_env(name: str, kind: type[C]) -> C:
    """Read this process's configuration from a variable that has JSON or `@/path/to/file`."""
    value = os.environ.get(name, "")
    if not value:
        raise UsageError(
            f"{name} is not set",
            hint="this process must be started by `reknit run`, `reknit up` or `reknit service`",
        )
    if value.startswith("@"):
        try:
            value = Path(value[1:]).read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise UsageError(f"failed to read the file in {name}: {error}") from error
    try:
        return from_json(value, kind)
    except ValueError as error:
        raise UsageError(f"{name} does not contain a valid {kind.__name__}: {error}") from error


def usable_cores() -> int:
    """Return the number of CPU cores that this process may run on."""
    return len(os.sched_getaffinity(0))


def worker_context() -> WorkerContext:
    """Return the configuration of the worker that this process is, or descends from."""
    return from_env(WORKER, WorkerContext)


def find_worker_context() -> WorkerContext | None:
    """Like `worker_context`, but return None without a launcher."""
    return worker_context() if os.environ.get(WORKER) else None
