"""Events that concern a whole job: its runs, the requests of users, and alerts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from reknit._utils.formatting import format_node_counts

from .common import Event, GradientDtype, Mode, Record
from .node import NodeJudged, NodeQuarantined
from .options import RunOptions
from .state import CheckpointCommitted, CheckpointRequested, History, HistoryRequest, NumericalFault
from .worker import WorkerDiverged
from .world import NodeFault, WorldChanged

JOIN_TIMEOUT = 600.0  # The default of torchrun, in seconds.
# An old log may still be in use behind a partition, and handshakes and checkpoint IDs must differ
# between the sides. Each log therefore has a separate range of generations.
GENERATIONS_PER_LOG = 1_000_000
_DEFAULT_STUCK_AFTER = 120.0


class HostLoss(Record, frozen=True):
    """The loss of the node that ran the control plane."""

    node: str
    term: int  # The term in which the run has continued.
    at: float  # The Unix time of the last sign of life of the node's broker.
    seconds: float  # For how long the outage has stopped the training.


class Continuation(Record, frozen=True):
    """Describes a run that started in an earlier event log, which is lost."""

    # New generations are above this number, which the earlier log cannot reach.
    generation_base: int
    # The latest checkpoint that the earlier log has announced.
    checkpoint: CheckpointCommitted | None = None
    # The term in which the run was first opened, even if its claim never succeeded.
    first_term: int | None = None
    # Whether the latest membership of the earlier log follows as the next `world.changed`.
    inherits_world: bool = False
    # The node that was lost with the earlier log. It is empty after a handover.
    lost_node: str = ""
    # The time from the last sign of life of the earlier broker to this submission.
    outage_seconds: float = 0.0
    # Ring mode: a divergence whose steps no rollback has undone yet.
    suspect: WorkerDiverged | None = None
    # The latest losses up to this one. A host can be lost before its monitor has stored any.
    host_losses: tuple[HostLoss, ...] = ()


class JobSubmitted(Event, RunOptions, frozen=True, tag="job.submitted"):
    """Announces a new run of a job and its configuration.

    The job's previous run must have finished.

    With `resume`, the run starts from a checkpoint, which `resume_run`, `resume_size` and
    `first_run` describe. Otherwise, it starts at step 0.

    The fields of `RunOptions` are settings. The launcher derives the fields below.
    """

    # Unique ID of this run of the job.
    run: str
    # The script, module or program that the workers run.
    script: str
    # Command-line arguments of the script.
    args: tuple[str, ...] = ()
    # A hash of the script's syntax tree, if a node may start after the end of the run.
    script_digest: str = ""

    # Minimum number of nodes. With fewer nodes, training does not start, or it pauses.
    min_nodes: int = 1
    # Maximum number of nodes that train at the same time.
    max_nodes: int = 1
    # Restart mode: the permitted numbers of nodes. Empty permits the whole range.
    node_counts: tuple[int, ...] = ()
    # Number of workers per node, as specified on the node that submitted the run.
    nproc_per_node: int = 1
    # An HMAC of the job name and reknit's version, keyed with the job's secret. It is used to
    # reject nodes that have a different secret.
    secret_check: str = ""

    # Directory or object store URL under which checkpoints are stored.
    checkpoint_dir: str = ""
    # Why the run cannot save checkpoints, which makes `State` an error. Empty if it can.
    checkpoint_fault: str = ""
    # Number of recent checkpoints to retain.
    checkpoint_keep: int = 3
    # One checkpoint is also retained for each interval of this many seconds. 0 disables it.
    keep_every: float = 0.0

    # Whether the run uses restart mode or ring mode.
    mode: Mode = "ring"
    # Fail the run if a failure repeats without progress. It is set unless `--max-restarts` is
    # given. Progress then also resets the count of restarts.
    stop_on_repeat: bool = True
    # Whether the script continues its work when it is started again. Otherwise, a failure ends the
    # run. In restart mode, the script's first use of `reknit.State` makes it true later.
    known_to_resume: bool = True
    # Seconds for which the run waits for missing nodes; 0 means no limit.
    join_timeout: float = JOIN_TIMEOUT

    # Restart mode: fail the run if the ranks cannot detect hangs.
    require_hang_detection: bool = False
    # The number of nodes that the scheduler has started, including spares. 0 means unknown.
    allocated_nodes: int = 0
    # The evidence from before a requeue. Its times are relative to this event.
    node_faults: tuple[NodeFault, ...] = ()
    # Unless it is 0, this replaces `stuck_after` once the script is known to resume.
    resumable_stuck_after: float = 0.0
    # Unless it is 0, this replaces `join_timeout` once the script is known to resume.
    resumable_join_timeout: float = 0.0

    # Whether to resume from the latest checkpoint in the lineage of `resume_run`.
    resume: bool = False
    # The earlier run to resume. Empty selects the run that wrote the job's latest checkpoint.
    resume_run: str = ""
    # The world size that saved the checkpoint from which the run resumes.
    resume_size: int | None = None
    # First run of the checkpoint lineage, which the script sees as its ID. Empty means this run.
    first_run: str = ""
    # Restart mode: the seed from which the ranks' global generators started in the resumed state.
    setup_seed: str = ""
    # Whether the command has `--resume never`. If a scheduler requeues that command, `resume` can
    # also be set, and takes precedence.
    fresh: bool = False
    # The scheduler's ID and the value of `--resume`, both of which a requeued command repeats.
    requeue_key: str = ""
    # How often the Slurm allocation had already finished the same command.
    repetition: int = 0
    # Whether the command has `--resume latest` or `--resume RUN`, and so accepts an edited script.
    explicit_resume: bool = False
    # The lineage's latest run whose command had such a `--resume` or `--new-hyperparameters`.
    explicit_run: str = ""
    # Whether the resumed run has left its loop early, so that other inputs start a new run.
    follows_early_end: bool = False

    # Whether workers act on `job.chaos` fault injection requests.
    chaos: bool = False
    # Whether the agents run the gossip protocol. It is `off` for single-node jobs.
    gossip: Literal["train", "off"] = "off"
    # The autoscaling goal in the syntax of `--autoscale`, or empty if autoscaling is off.
    autoscale: str = ""

    # The term in which the run may write the job's checkpoints, or None if it claims none.
    term: int | None = None
    # Whether another node can take over the control plane.
    fails_over: bool = False
    # Whether the monitor keeps the job's history in the checkpoint directory.
    keeps_history: bool = False
    # The first term whose stored results of `reknit.lease` this run continues. 0 if it stores none.
    first_lease_term: int = 0
    # Set if the run continues after the loss of its event log.
    continuation: Continuation | None = None
    # Restart mode: the rollbacks and skips with which the run starts. It is internal.
    history: History = History()
    # The command's `--rollback-to` and `--skip-steps`. It is internal.
    history_request: HistoryRequest | None = None
    # The version of reknit that all nodes of the run must have. It is empty before 0.7.0.
    version: str = ""

    @property
    def generation_base(self) -> int:
        """The number above which this event log assigns the run's generations."""
        return 0 if self.continuation is None else self.continuation.generation_base

    @property
    def has_stored_history(self) -> bool:
        """Like `keeps_history`, but also right for the event logs of 0.7.0."""
        return self.keeps_history or self.fails_over

    def is_lost_with_log(self, world: WorldChanged) -> bool:
        """Return whether a membership is from the earlier log, and includes the lost node."""
        if self.continuation is None or world.generation >= self.generation_base:
            return False
        return any(member.node == self.continuation.lost_node for member in world.members)

    @property
    def permitted_node_counts(self) -> Sequence[int]:
        """The numbers of nodes that may train, in ascending order."""
        return self.node_counts or range(self.min_nodes, self.max_nodes + 1)

    @property
    def may_resize(self) -> bool:
        """Whether the ranks may restart when nodes join or leave, or to change their number."""
        return self.known_to_resume or self.min_nodes < self.max_nodes

    @property
    def nnodes(self) -> str:
        """The permitted numbers of nodes, as a value for `--nnodes`."""
        return format_node_counts(self.min_nodes, self.max_nodes, self.node_counts)

    @property
    def ring_stuck_after(self) -> float:
        """The timeout for an unresponsive worker in ring mode, which is 120 seconds by default."""
        return self.stuck_after or _DEFAULT_STUCK_AFTER


class ImportsRecorded(Event, frozen=True, tag="job.imports"):
    """Lists the packages that a node's ranks have imported, for other nodes to preload."""

    run: str
    imports: bytes  # An encoded `worker.process.preloading.record.ImportRecord`.
    node: str = ""  # A later record of this node replaces its earlier one.


class ListedHost(Record, frozen=True):
    """An entry in the `--discover` list of the hosts that should take part in the job."""

    # Host name as it appears in the host list.
    host: str
    # Total number of workers to run on the host. 0 keeps the number that its nodes started with.
    slots: int = 0
    # Addresses of the host, resolved on the node that read the list. May be empty.
    addresses: tuple[str, ...] = ()


class HostsListed(Event, frozen=True, tag="job.hosts"):
    """Host discovery produced a new list of the hosts that should take part in the job."""

    run: str
    hosts: tuple[ListedHost, ...]
    source: str = ""  # The discovery script or host file, and the node that read it.


class JobScaled(Event, frozen=True, tag="job.scaled"):
    """A request by a user or an alert to change the job's total number of active workers."""

    workers: int
    reason: str = ""
    # `Alert.incident` of the alert that caused the request, or empty if a user made it.
    alert: str = ""

    @property
    def is_manual(self) -> bool:
        """Whether a user has made the request."""
        return not self.alert


class DrainRequested(Event, frozen=True, tag="job.drain"):
    """A request to gracefully remove a node or worker after the current training step."""

    target: str
    reason: str = ""
    # Whether the worker stays until a replacement on its node has joined the ring.
    replace: bool = False
    # `Alert.incident` of the alert that caused the request, or empty if a user made it.
    alert: str = ""
    # Whether a user has requested the drain, as opposed to a preemption or a host list.
    is_manual: bool = False


class JobStopRequested(Event, frozen=True, tag="job.stop"):
    """A request to stop the run, either gracefully with a final checkpoint or immediately."""

    reason: str = ""
    at_once: bool = False
    # Ring mode: the run has had too few nodes for `join_timeout` seconds, and will fail.
    missing_nodes: bool = False


class RunRequested(Event, frozen=True, tag="job.requested"):
    """A launcher's request to open a new run. It is void once any other run has been opened."""

    spec: JobSubmitted
    # Sequence number of the latest `job.submitted` that the launcher has read, or 0 if there is
    # none.
    after: int


class RunRemembered(Event, frozen=True, tag="job.remembered"):
    """A launcher's record of its run, which the launcher publishes to each new event log."""

    spec: JobSubmitted
    # The latest membership. In restart mode, the latest one that started ranks.
    world: WorldChanged | None = None
    checkpoint: CheckpointCommitted | None = None
    # The latest request of each type, unless a commit has fulfilled it.
    requests: tuple[JobScaled | HostsListed | JobStopRequested | CheckpointRequested, ...] = ()
    # Ring mode: a divergence whose steps no rollback has undone yet.
    suspect: WorkerDiverged | None = None
    # The latest quarantines and verdicts against nodes.
    exclusions: tuple[NodeQuarantined | NodeJudged, ...] = ()
    # The node that has run the control plane, unless that node has left the run.
    host: str = ""
    # The time since the launcher's last sign of life from the earlier broker.
    outage_seconds: float = 0.0


class JobExpired(Event, frozen=True, tag="job.expired"):
    """Announces that all earlier events of a finished job are deleted.

    It has no effect while a run is open.
    """

    run: str  # The job's last run.


class RunRefused(Event, frozen=True, tag="job.refused"):
    """The membership service refused a remembered run, because a later run has replaced it."""

    run: str
    reason: str


class RunEndRequested(Event, frozen=True, tag="job.end"):
    """A request to end a run without waiting for its workers."""

    run: str
    outcome: Literal["failed", "stopped"]
    reason: str
    superseded: bool = False  # Another run or event log holds the term.


class JobFinished(Event, frozen=True, tag="job.finished"):
    """The run has completed, failed or been stopped."""

    # ID of the run that ended.
    run: str
    # How the run ended.
    outcome: Literal["completed", "failed", "stopped"]
    # Human-readable description of why the run ended.
    reason: str = ""
    # Number of committed steps, or 0 if no steps were reported.
    step: int = 0
    # Ring mode: hash of the workers' final state, or empty if it is unknown.
    state_hash: str = ""
    # Ring mode: the node whose main process still runs the script's code after the loop.
    main_node: str = ""
    # If the run failed, the worker on which the failure originated.
    root_worker: str = ""
    # Whether the run failed because it had too few nodes for `join_timeout` seconds.
    missing_nodes: bool = False
    # The ranks have failed, but the evidence identifies no `root_worker`.
    unattributed: bool = False
    # The run never started, because another run has precedence. Its nodes submit again.
    withdrawn: bool = False
    # Restart mode: the run has completed, but the script left its last outermost loop early. The
    # training may be unfinished, so the same command resumes it.
    left_loop_early: bool = False
    # Restart mode: the recurring fault that has failed the run.
    numerical_fault: NumericalFault | None = None
    # Restart mode: the run has ended so that a scheduler can replace these nodes.
    bad_nodes: tuple[str, ...] = ()
    # With `bad_nodes`: the evidence, which the next run needs in order to clear these nodes.
    node_faults: tuple[NodeFault, ...] = ()


class Alert(Event, frozen=True, tag="monitor.alert"):
    """Reports that the monitor service raised or cleared an alert.

    Each incident is raised and cleared once.
    """

    # Stable name of the alert rule, such as `worker-lost`.
    alert: str
    # Name of the worker, node, job or step that the alert concerns.
    subject: str
    # Whether the incident started (`raised`) or ended (`cleared`).
    state: Literal["raised", "cleared"]
    # How urgently the incident needs attention.
    severity: Literal["info", "warning", "critical"]
    # Human-readable description of the condition.
    reason: str
    # Recommended action for the user, or empty if there is none.
    suggestion: str = ""
    # Incident counter per alert and subject. The raise and the clear of an incident share it.
    number: int = 0
    # The automatic remediation that would help, or empty if there is none. The membership service
    # applies the remediation only if the job has enabled that.
    remedy: Literal["", "replace", "drain", "scale"] = ""
    # The worker or node to remediate. For `scale`, the desired number of workers.
    target: str = ""
    # Further lines, such as a Python stack.
    details: str = ""
    # The form or stage of the condition. See `reknit.job.status.alerts.AlertType`.
    variant: str = ""

    @property
    def incident(self) -> str:
        """The ID of this occurrence, which ensures that a remediation is applied only once."""
        return f"{self.alert}/{self.subject}/{self.number}"


class IncidentsCarried(Event, frozen=True, tag="monitor.carried"):
    """The incidents and alerts of a job's earlier event logs, from the checkpoint directory."""

    run: str
    timeline: bytes  # An encoded `job.status.timeline.EarlierTimeline`, or empty if there is none.
    alerts: tuple[tuple[float, Alert], ...] = ()  # In order, each with its Unix time.
    missing_nodes: dict[str, str] = {}  # The reason for each node that has not been replaced.


class NodesRequested(Event, frozen=True, tag="monitor.nodes"):
    """The autoscaler requested a new total number of nodes from a provider such as Slurm.

    The event is appended with compare-and-set, so only one of several monitor instances makes the
    request.
    """

    run: str
    nodes: int
    reason: str = ""
    decided_by: str = ""  # ID of the monitor instance that calls the provider.
