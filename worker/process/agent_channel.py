"""The messages between an agent and one of its rank processes, and the socket that carries them.

A graceful stop uses these messages::

    rank    Looping         It is in `state.loop()`, where it can save.
    agent   StopRequested   The stop signal is deferred.
    rank    ReadyToStop     It has saved.
    agent   Terminating     The signal follows.
    agent   SignalSent

A *saver* is a process that the agent starts to write a snapshot as a checkpoint, without the
script.
"""

from __future__ import annotations

import array
import os
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal, NoReturn

import msgspec
from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    FaultOutcome,
    History,
    HistoryChanged,
    HistoryChangeRefused,
    LoggedValue,
    LossSpikesChanged,
    MilestoneReached,
    NumericalChecks,
    NumericalFault,
    RankError,
    ResumeChecked,
    Stall,
    TrainerOutput,
    UsableSizes,
    Waits,
)
from reknit.job.run.retries import ResumeTestPlan
from reknit.job.run.sizes import describe_unusable

_MAX_MESSAGE_BYTES = 128 * 1024
# `Start` carries the most: one for each standard stream.
_MAX_DESCRIPTORS = 3


class _Tagged(msgspec.Struct, frozen=True, tag=True):
    """Base class of the messages, whose encoding includes the name of their class."""


# ------------------------------------------------------------------------------- Startup and health


class Start(_Tagged, frozen=True):
    """From the agent: the idle rank process must run the training script."""

    # Added to the environment of the process. The values are bytes, because they can be paths.
    variables: dict[str, bytes]
    local_rank: int
    # The standard streams (0, 1, 2) to replace with the descriptors sent with this message.
    streams: tuple[int, ...]
    # Seconds without a collective after which the rank reports a stall.
    stall_after: float
    # Whether the rank must fail if it cannot detect hangs.
    require_hang_detection: bool = False
    # The CPUs of `--numa-binding`.
    cpus: tuple[int, ...] = ()
    # Whether to attach each Trainer that trains.
    attach: bool = False
    # The record of the tracebacks on the console. It is empty if stderr has another destination.
    printed_tracebacks: str = ""
    # The attempt's setup seed, combined with the rank.
    seed: str = ""
    # The `output_dir` in which a Trainer of this run has files, if any.
    output_dir: str = ""

    @property
    def environment(self) -> dict[str, str]:
        """The variables as `os.environ` represents them."""
        return {name: os.fsdecode(value) for name, value in self.variables.items()}


class Connecting(_Tagged, frozen=True):
    """To the agent: the script has called ``init_process_group()``."""


class Progress(_Tagged, frozen=True):
    """To the agent, periodically: the rank's Python stack, metrics and stall, if any."""

    # Python stack of the main thread.
    stack: str
    stall: Stall | None = None
    # The rank is being stopped, a collective is incomplete, and nothing has changed since the last
    # report.
    blocked: bool = False
    # The number of collectives that the rank has started, if it is known.
    collective_count: int | None = None
    metrics: dict[str, LoggedValue] = {}
    # The rank's recent time in collectives, which reveals stragglers.
    waits: Waits | None = None
    # A stall that may still be too short to be reported as `stall`.
    short_stall: Stall | None = None
    uses_gpu: bool = False


# Seconds after which a program that shows neither steps nor collectives counts as working.
ASSUMED_SETUP = 60.0


class SetupChanged(_Tagged, frozen=True):
    """To the agent: the script is starting, or may have started its first collective."""

    is_in_setup: bool


class FeatureDisabled(_Tagged, frozen=True):
    """To the agent: warn that a feature does not work with this script or the installed torch."""

    warning: str


def unattached_warning(situation: str) -> str:
    """Return the warning for a rank in which ``--attach`` has found no Trainer."""
    return (
        f"--attach has had no effect: {situation}, but no Trainer of transformers or Lightning has "
        "trained in the rank's own process; if the script loads its own checkpoint, pass "
        "--max-restarts instead; see docs/how-to/training-tools.md"
    )


class Raised(_Tagged, frozen=True):
    """To the agent: the script has raised an exception and is about to exit."""

    error: RankError


class MilestonePassed(_Tagged, frozen=True):
    """To the agent: publish that a part of a start or restart is complete."""

    event: MilestoneReached


# --------------------------------------------------------------------------- Attaching and resuming


class Attach(_Tagged, frozen=True):
    """To the agent: the script uses ``reknit.State``.

    The reply is ``Attached``.

    The file descriptor of the rank's ``StepCounter`` is sent with this message.
    """


class ResumeTest(msgspec.Struct, frozen=True):
    """One rank's records of a resume test, or of a resume whose steps have differed."""

    # The step of the snapshot that the test resumes from.
    step: int
    # Whether that step follows the first epoch.
    is_later_epoch: bool
    # The digests by step: first the original ones, then those of each replay.
    traces: list[dict[int, tuple[Any, ...]]] = []
    # The digests of some samples in that replay's process, if its batches have differed.
    samples: dict[str, int] = {}
    # Whether the steps are repeated to confirm a difference, instead of for a planned test.
    confirms: bool = False
    # How much the next replay perturbs its weights, to show how far rounding can move a step.
    perturbation: int = 0


class ResumeTestProgress(_Tagged, frozen=True):
    """To the agent: the progress of the resume tests, to be passed to the rank's next attempt."""

    plan: ResumeTestPlan | None = None
    running: ResumeTest | None = None  # If it is set, the agent restarts the ranks.


class Attached(_Tagged, frozen=True):
    """From the agent: the snapshot files and checkpoint settings for ``reknit.State``."""

    # The generation of this attempt.
    generation: int
    # The path of each snapshot file on this node, keyed by name.
    files: dict[str, str]
    # Where the agent serves these files.
    address: str
    # The intervals between periodic checkpoints.
    checkpoint_steps: int
    checkpoint_seconds: float
    on_resume_mismatch: Literal["alert", "stop"] = "stop"
    # Whether to restart on purpose, early in the job and in its second epoch (`--test-resume`).
    test_resume: bool = False
    resume_tests: ResumeTestProgress = ResumeTestProgress()
    # The highest number of steps that a rank has completed, in this run or one that it resumes.
    reached_step: int = 0
    # The agent's `Bus.event_log_id`, without which a commit is not fenced.
    event_log: str = ""
    # The value of `--snapshot-every`, which applies unless the script sets its own interval.
    snapshot_steps: int | None = None
    # The generation and step of this run's latest checkpoint, if the event log has one.
    latest_checkpoint: tuple[int, int] | None = None
    history: History = History()
    # A step from which to test a resume, independently of `test_resume`.
    test_resume_at: int | None = None
    allow_dataset_change: bool = False
    on_numerical_fault: Literal["rollback", "alert"] = "rollback"
    max_skipped_steps: int = 0
    numerical_checks: NumericalChecks = NumericalChecks()
    # The name and the address of each node that runs no ranks, but may hold parts of a snapshot.
    snapshot_spares: tuple[tuple[str, str], ...] = ()
    setup_seed: str = ""
    # Whether to verify a whole state before it is loaded, because the latest restore has failed.
    verifies_first: bool = False

    def with_history(self, history: History) -> Attached:
        """Return a copy with a new history of rollbacks and skipped steps.

        After a rollback from step 900 to step 500, `reached_step` is 500, and a checkpoint of the
        abandoned step 800 no longer counts as `latest_checkpoint`.
        """
        attached = replace(self, history=history)
        if history.rollback is None:
            return attached
        if history.rollback != self.history.rollback:
            attached = replace(attached, reached_step=history.rollback.step)
        if self.latest_checkpoint is None or history.abandons(self.latest_checkpoint[0]):
            # The target of the rollback precedes all remaining snapshots, so it gets generation 0.
            attached = replace(attached, latest_checkpoint=(0, history.rollback.step))
        return attached


class EventLogReplaced(_Tagged, frozen=True):
    """From the agent: the new value of ``Attached.event_log``."""

    event_log: str


class RestoreAborted(_Tagged, frozen=True):
    """To the agent: publish ``RestoreFailed``. The rank waits to be killed."""

    reason: str


class ResumeCompared(_Tagged, frozen=True):
    """To the agent: publish whether the steps that were repeated after a restart were identical."""

    event: ResumeChecked


# ------------------------------------------------------------------------ Snapshots and checkpoints


class HoldFile(_Tagged, frozen=True):
    """To the agent: keep the attached snapshot file open, so that it survives a restart."""

    name: str


class ReleaseFile(_Tagged, frozen=True):
    """To the agent: the rank no longer needs a snapshot file."""

    name: str


class Peers(_Tagged, frozen=True):
    """To the agent: the addresses at which the nodes of an attempt serve their snapshot files."""

    generation: int
    addresses: dict[str, str]  # By node, including this one.


class ReplicationChanged(_Tagged, frozen=True):
    """To the agent: copying the rank's snapshots to another node has failed or works again."""

    error: str | None  # None if it works again.


class SaveRequested(_Tagged, frozen=True):
    """From the agent: a user has requested a checkpoint with at least ``step`` steps."""

    step: int


class CheckpointEnded(_Tagged, frozen=True):
    """To the agent: publish that a checkpoint was committed or has failed."""

    event: CheckpointCommitted | CheckpointFailed


class NodeRefused(_Tagged, frozen=True):
    """To the agent: this node must leave the job, which can continue without it."""

    reason: str


class OutputChanged(_Tagged, frozen=True):
    """To the agent: publish where a Trainer writes its result."""

    event: TrainerOutput


class ResultChanged(_Tagged, frozen=True):
    """To the agent: whether the job would lack its final checkpoint if the rank exited now."""

    error: str | None  # Why that checkpoint is not durable. None clears an earlier error.


class CopyChanged(_Tagged, frozen=True):
    """To the agent: whether a Trainer's ``output_dir`` would lack its copy after an exit now."""

    error: str | None  # Why the copy is incomplete. None clears an earlier error.


class TrainingChanged(_Tagged, frozen=True):
    """To the agent: whether the rank would leave its outermost loop early if it exited now."""

    is_unfinished: bool


class FinalSaveStarted(_Tagged, frozen=True):
    """To the agent: the ranks are saving for a stop or after a loop, so no saver is needed."""


class FinalSaveEnded(_Tagged, frozen=True):
    """To the agent: the save that ``FinalSaveStarted`` announced has ended."""

    # The generation and step of the latest snapshot in memory, if a checkpoint is at least as new.
    saved: tuple[int, int] | None


SaverStatus = Literal["running", "succeeded", "failed"]


class SaverChanged(_Tagged, frozen=True):
    """From the agent: a saver has started or ended."""

    status: SaverStatus


class SaverEnded(_Tagged, frozen=True):
    """To the agent, from a saver: the result of the save."""

    problem: str | None  # None if the latest complete snapshot needs no further checkpoint.


# ------------------------------------------------------------------- Numerical faults and rollbacks


class FaultFound(_Tagged, frozen=True):
    """To the agent: a numerical fault, which all ranks report identically.

    See ``NumericalFaultReported``.
    """

    outcome: FaultOutcome
    fault: NumericalFault


class SpikesChanged(_Tagged, frozen=True):
    """To the agent: publish the spikes of the loss."""

    event: LossSpikesChanged


class HistoryDecided(_Tagged, frozen=True):
    """To the agent, from rank 0: publish that a rollback or a skip was applied or refused."""

    event: HistoryChanged | HistoryChangeRefused


# ----------------------------------------------------------------------------------------- Resizing


class SizesRestricted(_Tagged, frozen=True):
    """To the agent: the usable world sizes, which all ranks report identically.

    See ``UsableSizesReported``.
    """

    source: str
    usable: UsableSizes | None
    ends_attempt: bool = False  # The current size is not usable, so the rank waits to be killed.


class ResizeDeferred(_Tagged, frozen=True):
    """From the agent: whether only temporary restrictions keep the job from being resized."""

    is_deferred: bool


class ResizeAllowed(_Tagged, frozen=True):
    """To the agent, from rank 0: restart the ranks for the deferred resize."""


# ------------------------------------------------------------------------------------ Graceful stop


class Looping(_Tagged, frozen=True):
    """To the agent: whether the rank is in ``state.loop()``, where it can save before it stops."""

    looping: bool
    # The stop signals without a handler in the script, for which `State` has installed its own.
    replaced_defaults: tuple[int, ...] = ()
    # The rank has left the loop with this deferred signal, which the agent sends again.
    pending_signal: int | None = None


class StopRequested(_Tagged, frozen=True):
    """From the agent: save at a step boundary, and then reply with ``ReadyToStop``."""

    leaving: bool  # This node leaves the job.
    deadline: float  # The monotonic time at which the rank is killed.
    checkpoint_seconds: float | None  # The duration of the job's latest checkpoint.


class ReadyToStop(_Tagged, frozen=True):
    """To the agent: the rank has saved its state and is waiting for the stop signal."""


class Terminating(_Tagged, frozen=True):
    """From the agent: a stop signal follows, which ``state.loop()`` must not defer."""


class SignalSent(_Tagged, frozen=True):
    """From the agent: the stop signal has been sent."""


# -------------------------------------------------------------------------------------- The channel


FromAgent = (
    Start
    | Attached
    | EventLogReplaced
    | SaveRequested
    | ResizeDeferred
    | SaverChanged
    | StopRequested
    | Terminating
    | SignalSent
)
ToAgent = (
    Connecting
    | Progress
    | FeatureDisabled
    | Raised
    | SetupChanged
    | Attach
    | HoldFile
    | ReleaseFile
    | CheckpointEnded
    | Looping
    | ReadyToStop
    | RestoreAborted
    | ResumeCompared
    | ResumeTestProgress
    | MilestonePassed
    | NodeRefused
    | OutputChanged
    | ResultChanged
    | CopyChanged
    | TrainingChanged
    | ReplicationChanged
    | FaultFound
    | HistoryDecided
    | SpikesChanged
    | SizesRestricted
    | ResizeAllowed
    | Peers
    | FinalSaveStarted
    | FinalSaveEnded
    | SaverEnded
)
Message = FromAgent | ToAgent

# By process ID, because forked children must not use the channel.
_to_agent: dict[int, socket.socket] = {}
_reported_sizes: dict[str, UsableSizes | None] = {}


def set_agent(channel: socket.socket) -> None:
    """Set the socket to this rank's agent."""
    _to_agent.clear()
    _to_agent[os.getpid()] = channel


def to_agent() -> socket.socket | None:
    """Return the socket to the agent, or ``None`` if this process is not a restart-mode rank."""
    return _to_agent.get(os.getpid())


def attach(channel: socket.socket, step_counter: int) -> Attached:
    """Register this rank's ``reknit.State`` and step counter, and return the agent's reply."""
    send(channel, Attach(), [step_counter])
    while True:
        reply, _ = receive(channel)
        # If the agent is stopping this rank, `Terminating` may precede the reply. `SignalSent`
        # cannot, because the agent sends it only after `ReadyToStop`.
        if not isinstance(reply, Terminating):
            assert isinstance(reply, Attached)
            return reply


def pair() -> tuple[socket.socket, socket.socket]:
    """Create the socket pair for messages between the agent and a rank.

    Each message is delivered atomically.
    """
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(channel: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    """Send a message between the agent and a rank, optionally with open file descriptors attached.

    Raises:
        OSError: If the other end is closed.
    """
    socket.send_fds(channel, [msgpack_codec.encode(message)], descriptors)


def notify(channel: socket.socket, message: Message) -> None:
    """Send a message, and ignore the error if the other end is closed."""
    with suppress(OSError):
        send(channel, message)


def has_message(channel: socket.socket) -> bool:
    """Return whether a message is waiting, without taking it."""
    try:
        return bool(channel.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return False


def receive(channel: socket.socket, *, wait: bool = True) -> tuple[Message, list[int]]:
    """Return the next message and the file descriptors that came with it.

    Raises:
        EOFError: If the other end is closed.
        WireError: If the message is invalid. That includes one above `_MAX_MESSAGE_BYTES`, because
            a truncated message cannot be decoded.
        BlockingIOError: If no message is waiting, and the socket is non-blocking or ``wait`` is
            false.
    """
    descriptors = array.array("i")
    ancillary_bytes = socket.CMSG_LEN(_MAX_DESCRIPTORS * descriptors.itemsize)
    flags = 0 if wait else socket.MSG_DONTWAIT
    try:
        # `socket.recv_fds` ignores its flags.
        data, ancillary, _, _ = channel.recvmsg(_MAX_MESSAGE_BYTES, ancillary_bytes, flags)
    except ConnectionResetError:
        # The peer exited without reading our last message. The messages that it sent can still be
        # read.
        return receive(channel, wait=wait)
    if not data:
        raise EOFError
    for _, _, rights in ancillary:
        descriptors.frombytes(rights)
    return msgpack_codec.decode(data, Message), list(descriptors)


def flush_output() -> None:
    """Flush stdout and stderr before the agent kills this rank, which would lose their buffers."""
    for stream in (sys.stdout, sys.stderr):
        # The script may have replaced or closed it.
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


def end_attempt(agent: socket.socket, message: RestoreAborted | SizesRestricted) -> NoReturn:
    """Send a message after which the agent kills this rank, and wait for that.

    An exception would let the script use or save a state that has not been restored.
    """
    flush_output()
    notify(agent, message)  # If the agent has exited, the kernel kills this rank.
    while True:
        threading.Event().wait()


def restrict_sizes(source: str, usable: UsableSizes | None, *, world_size: int) -> None:
    """Restrict the job to some world sizes.

    All ranks call this with equal arguments, but it is not collective.

    If the current size is not usable, this function does not return. The job then restarts at a
    usable size, waits for one, or fails if none is possible.

    Args:
        source: Names the restriction. The job uses only the sizes that the latest reports of all
            sources allow.
        usable: The sizes, or None to lift the restriction.
        world_size: The current number of ranks.

    Raises:
        UsageError: If the current size is not usable, and this process is not a rank in restart
            mode.
    """
    agent = to_agent()
    if usable is not None and world_size not in usable.sizes:
        if agent is None:
            raise UsageError(
                describe_unusable(usable, world_size),
                hint="start the job with a usable number of ranks",
            )
        end_attempt(agent, SizesRestricted(source, usable, ends_attempt=True))

    is_repeated = source in _reported_sizes and _reported_sizes[source] == usable
    if agent is not None and not is_repeated:
        _reported_sizes[source] = usable
        send(agent, SizesRestricted(source, usable))
