"""Events in the lifecycle of a worker process."""

from __future__ import annotations

import enum
from typing import Literal

import msgspec

from .common import Event, Record, RunConfiguration
from .heartbeats import Stall

_HANG_SIGNATURE_PREFIX = "hang "
# Kernel states of a process that is not stuck: running, sleeping and idle.
_RUNNABLE_STATES = ("R", "S", "I")


class WorkerStarted(Event, frozen=True, tag="worker.started"):
    """The agent forked a worker process, which has not been admitted to the job yet."""

    worker: str
    incarnation: int
    node: str
    pid: int
    attempt: int = 0


class SetupReached(Event, frozen=True, tag="worker.setup"):
    """Ring mode: a Trainer's script needs its role, or has passed a barrier of its setup.

    The order of these events decides which worker is the main process until the ring has started.
    """

    worker: str
    node: str
    run: str
    pid: int
    # After `successor_failed`, the next worker that starts is the main process of a running ring.
    stage: Literal["start", "barrier", "successor_failed"]
    barrier: str = ""


class WorkerRegistered(Event, frozen=True, tag="worker.registered"):
    """A worker has built its model and opened its all-reduce port, and requests to join."""

    worker: str
    incarnation: int
    node: str
    run: str
    pid: int
    address: str
    terms: RunConfiguration
    # The step whose weights the worker already holds if it rejoins after an eviction, or -1.
    state_step: int = msgspec.field(default=-1, name="has_state_of")
    # NATS client ID of the worker's connection.
    client_id: int = 0


class WorkerDying(Event, frozen=True, tag="worker.dying"):
    """The kernel has started to terminate a worker, which is conclusive evidence of its exit.

    A `worker.exited` event with the exit status follows.
    """

    worker: str
    incarnation: int
    node: str
    pid: int
    # True if the exit follows a drain or stop request.
    expected: bool = False
    # The PIDs of the other workers on the node that also received SIGKILL, by worker name. Each of
    # them gets its own event later. Listing them here lets one membership change remove them all.
    others: dict[str, int] = {}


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


class WorkerExited(Event, frozen=True, tag="worker.exited"):
    """A worker process has exited, and its agent has collected the exit status."""

    worker: str
    incarnation: int
    node: str
    pid: int
    # Exit code, or the negative signal number.
    code: int = 0
    signal: str = ""
    out_of_memory: bool = False
    # In restart mode, it is set only if it may explain a failure.
    stderr_tail: str = ""
    seconds_alive: float = 0.0
    # In restart mode, the number of steps that `reknit.State` has counted. -1 if unknown.
    last_step: int = -1
    # True if the worker had finished, or was requested to drain or stop.
    expected: bool = False
    # Path of the worker's log file on its node.
    log: str = ""
    # Restart mode: the exception that the rank raised before it was requested to stop.
    error: RankError | None = None
    # Ring mode: the worker was requested to exit, so its script may not have finished.
    asked_to_leave: bool = False
    # Restart mode: seconds since the rank's last step or, if it hung without `reknit.State`, its
    # last collective.
    idle_seconds: float | None = None
    # Restart mode: the rank had accumulated gradients, but never applied any.
    in_first_accumulation: bool = False
    # Restart mode: the steps after `last_step` that the host had launched on the accelerator.
    queued_steps: int = 0
    # Restart mode: the time for which the rank was training, without its setup.
    worked_seconds: float = 0.0
    # Restart mode: where the rank was stalled when it failed or was stopped.
    stall: Stall | None = None
    # Restart mode: the last outermost loop of `reknit.State` did not run to its end.
    left_loop_early: bool = False
    # Restart mode: the rank is known to have exited in its setup, before its first collective.
    before_first_collective: bool = False


class FailureCause(enum.Enum):
    """Why an attempt failed in restart mode."""

    # The script raised an exception or crashed.
    SCRIPT_ERROR = enum.auto()
    # The ranks stopped making progress.
    HANG = enum.auto()
    # The cause was outside the script.
    EXTERNAL = enum.auto()


# This is one of the `STABLE_EVENTS`, whose fields cannot be nested, renamed or given another type.
# Use its properties instead of interpreting `rank` and `signature`.
class WorkerFailed(Event, frozen=True, tag="worker.failed"):
    """A worker failed, typically because the user's script raised an exception."""

    # ID of the worker that failed.
    worker: str
    # Distinguishes the processes that have used this worker ID. A replacement has a higher value.
    incarnation: int
    # One-line description of the failure.
    error: str
    # Python traceback or stack of the failed worker. May be empty.
    traceback: str

    # Ring mode: the step in which the worker failed, or -1 if unknown.
    step: int = -1
    # Ring mode: the index of the micro-batch that the worker was computing, or -1 if there was
    # none.
    slot: int = -1
    # Ring mode: dataset indices of the samples in that micro-batch, or empty if unknown.
    samples: tuple[int, ...] = ()
    # Ring mode: the name of the exception's class, or empty if there was no exception.
    error_type: str = ""
    # Ring mode: reknit rejected the script with a `UsageError`.
    usage_error: bool = False

    # Restart mode: the rank whose failure caused all ranks to stop. It is -1 in ring mode.
    rank: int = -1
    # Restart mode: equal for repetitions of the same failure; empty if the cause was external.
    signature: str = ""
    # Restart mode: the failure ends the run.
    fatal: bool = False
    # Restart mode: the evidence identifies no node, and `worker` and `rank` are only one of the
    # affected ranks.
    unattributed: bool = False

    @property
    def is_root_cause(self) -> bool:
        """Whether this is the one event that explains a failed attempt in restart mode."""
        return self.rank >= 0

    @property
    def cause(self) -> FailureCause:
        """Restart mode: why the attempt failed."""
        if not self.signature:
            return FailureCause.EXTERNAL
        if self.signature.startswith(_HANG_SIGNATURE_PREFIX):
            return FailureCause.HANG
        return FailureCause.SCRIPT_ERROR

    @property
    def is_script_failure(self) -> bool:
        """Restart mode: whether the script failed or hung."""
        return self.cause is not FailureCause.EXTERNAL


class LeaseLoopChanged(Event, frozen=True, tag="worker.leasing"):
    """A worker has entered or left its loop over the work items of `reknit.lease`.

    The first such event in a run defines the set of work items.
    """

    worker: str
    incarnation: int
    node: str
    run: str
    lease: str
    shards: int = 0  # Number of shards per epoch.
    epochs: int = 1
    size: int = 1  # Number of items per shard.
    items: int = 0  # Total number of items in the source.
    source: str = ""  # Digest of the items and their order, or empty if they cannot be hashed.
    tries: int = 3  # Number of failed attempts after which a shard is marked failed.
    # Digests of the script, its own modules, its weights and its data, by name. Empty before 0.7.0.
    code: dict[str, str] = {}
    # False when the worker enters the loop, and True when it leaves the loop.
    has_ended: bool = msgspec.field(default=False, name="over")


class WorkerLeaving(Event, frozen=True, tag="worker.leaving"):
    """A worker's request to leave the job gracefully, after `reknit drain` or SIGTERM.

    The worker keeps training until it is removed.
    """

    worker: str
    incarnation: int
    reason: str = ""
    # True once the worker has no micro-batches left, so the next generation can exclude it.
    idle: bool = False
    # Ring mode: seconds until the worker is killed.
    grace: float | None = None
    # Whether the worker has steps that no checkpoint contains. If so, the job saves them before it
    # pauses.
    unsaved: bool = False
    # Ring mode: whether its agent must start the script again.
    restarts: bool = False


class WorkerCaughtUp(Event, frozen=True, tag="worker.caught_up"):
    """A member has received the current state and can be assigned micro-batches."""

    worker: str
    incarnation: int
    generation: int
    step: int
    seconds: float = 0.0


class WorkerFinished(Event, frozen=True, tag="worker.finished"):
    """A worker has applied the last step and left the training loop."""

    worker: str
    incarnation: int
    generation: int
    step: int
    state_hash: str = ""
    # The name of the first trained parameter that contains NaN or Inf, or empty if there is none.
    nan_parameter: str = ""
    # The ring ended early, because its workers were requested to leave.
    interrupted: bool = False
    # Why this worker cannot confirm that the final checkpoint is durable.
    save_error: str | None = None
    # This is the main process of a Trainer, and its script has ended too.
    ends_script: bool = False
    # With `ends_script`, the error of the script or of the copy of `output_dir`, or empty.
    script_error: str = ""
    # Whether it leaves the code under `ring.is_main_process` to another worker, without waiting.
    relies_on_main: bool = False


class ProcessStateChanged(Event, frozen=True, tag="worker.stuck"):
    """The agent found that a worker process has become stuck in the kernel, or has resumed."""

    worker: str
    incarnation: int
    node: str
    # The kernel's state letter and its meaning, such as `T stopped` or `R running`.
    state: str
    # For how long the process has been, or was, stuck.
    seconds: float = 0.0

    @property
    def is_stuck(self) -> bool:
        """Whether the process cannot run, because it is stopped or in uninterruptible sleep."""
        return not self.state.startswith(_RUNNABLE_STATES)

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped the process."""
        return self.state.startswith("T")


class WorkerDiverged(Event, frozen=True, tag="worker.diverged"):
    """Reports that a worker's state or results differ from those of the other workers.

    The worker's results of this step are not committed. The worker copies the correct state from
    another worker, unless its data or gradients differ, in which case it is removed from the job.
    If it may have affected committed steps, all workers return to an earlier state.
    """

    worker: str
    incarnation: int
    node: str
    generation: int
    step: int
    # The kind of value in which this worker differs from the other workers.
    # * `weights`: the weights with which the step was computed.
    # * `state`: the optimizers or other declared objects, at a checkpoint or after the last step.
    # * `data`: the samples at the same dataset indices.
    # * `gradient`: the gradient for the same samples and weights.
    quantity: Literal["weights", "state", "data", "gradient"] = msgspec.field(name="what")
    digest: int
    # The digest that the other workers have.
    expected_digest: int = msgspec.field(name="right")
    # How the divergence was attributed to this worker.
    # * `majority`: more than half of the other workers agree with each other.
    # * `script`: the other workers agree, and so many weights differ that the script must be the
    #   cause.
    # * `checksum`: a bit has flipped in the frozen base, of which no intact copy remains.
    attribution: Literal["majority", "script", "checksum"] = msgspec.field(
        default="majority", name="by"
    )
    # The worker that reported the divergence.
    observer: str = ""
    # The number of steps before `step` that may have committed wrong gradients of this worker.
    unverified_steps: int = 0

    @property
    def good_step(self) -> int:
        """The number of initial steps that the divergence cannot have affected."""
        return self.step - self.unverified_steps


class WorkerRolledBack(Event, frozen=True, tag="worker.rolled_back"):
    """A worker of a ring abandons committed steps, because a wrong result may have reached them.

    A worker that has missed the rollback then does not resume the run from these steps.
    """

    worker: str
    incarnation: int
    generation: int
    good_step: int  # The run resumes from a state with at most this many steps.

    def abandons(self, generation: int, steps: int) -> bool:
        """Return whether a state with this many steps, from that generation, is suspect."""
        return generation <= self.generation and steps > self.good_step


class WorkerUnreachable(Event, frozen=True, tag="worker.unreachable"):
    """The membership service could not open a TCP connection to a suspect worker."""

    worker: str
    incarnation: int
    address: str
    refused: bool = False
    """True if the connection was refused, which proves that the process has exited.

    A timeout is inconclusive.
    """
    lost: bool = False
    """Whether the worker is presumed lost: it is not a member, and it and its agent sent no
    heartbeat for a minute.
    """
    error: str = ""
    observer: str = ""
