"""The messages between an agent and one of its rank processes, and the socket that carries them."""

from __future__ import annotations

import array
import os
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Literal

import msgspec

from reknit._utils import msgpack_codec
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
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    ResumeChecked,
    Stall,
    UsableSizes,
    Waits,
)
from reknit.job.run.resume_test_plan import ResumeTestPlan

_MAX_MESSAGE_BYTES = 128 * 1024


class Start(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that tells an idle rank process to run the training script."""

    environment: dict[str, str]  # Added to the environment of the process.
    local_rank: int
    # The standard streams (0, 1, 2) to replace with the descriptors sent with this message.
    streams: tuple[int, ...]
    stall_after: float  # Seconds without a collective after which the rank reports a stall.
    require_hang_detection: bool = False  # Whether the rank must fail if it cannot detect hangs.
    cpus: tuple[int, ...] = ()  # The CPUs of `--numa-binding`.


class Connecting(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent that a rank's script has called ``init_process_group()``."""


class Progress(msgspec.Struct, frozen=True, tag=True):
    """Periodic message that gives the agent a rank's Python stack and metrics, and whether the rank is stalled."""

    stack: str  # Python stack of the main thread.
    stall: Stall | None = None
    blocked: bool = False
    """The rank is being stopped, a collective is incomplete, and nothing has changed since the last
    report.
    """
    # The number of collectives that the rank has started, if it is known.
    collective_count: int | None = None
    metrics: dict[str, LoggedValue] = {}
    waits: Waits | None = None
    # What the counters and the stack show before the rank reports `stall`.
    short_stall: Stall | None = None


class FeatureDisabled(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to warn that a feature does not work with the installed torch."""

    warning: str


class Raised(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent that a rank's script raised an exception and is about to exit."""

    error: RankError


class Attach(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent that a rank's script uses ``reknit.State``.

    The reply is ``Attached``.

    The file descriptor of the rank's ``StepCounter`` is sent with this message.
    """


class ResumeTest(msgspec.Struct, frozen=True):
    """One rank's records of a resume test."""

    step: int  # The step of the snapshot that the test resumes from.
    is_later_epoch: bool  # Whether that step follows the first epoch.
    # The digests by step: first the original ones, then a replay's.
    traces: list[dict[int, tuple[int, ...]]] = []


class ResumeTestProgress(msgspec.Struct, frozen=True, tag=True):
    """Message with the progress of a rank's resume tests, which the agent passes to the rank's next attempt."""

    plan: ResumeTestPlan | None = None
    running: ResumeTest | None = None  # If it is set, the agent restarts the ranks.


class Attached(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that gives a rank the snapshot files and checkpoint settings for ``reknit.State``."""

    generation: int  # The generation of this attempt.
    files: dict[str, str]  # The path of each snapshot file on this node, by name.
    address: str  # Where the agent serves these files.
    checkpoint_steps: int
    checkpoint_seconds: float
    # The reduction servers that have been offered so far.
    servers: tuple[ReductionServerJoined, ...] = ()
    on_resume_mismatch: Literal["alert", "stop"] = "alert"
    test_resume: bool = False
    resume_tests: ResumeTestProgress = ResumeTestProgress()
    # The highest number of steps that a rank has completed, in this run or one that it resumes.
    reached_step: int = 0
    event_log: str = ""  # The agent's `Bus.event_log_id`, without which a commit is not fenced.
    # Its generation and step, if the event log has one of this run.
    latest_checkpoint: tuple[int, int] | None = None
    history: History = History()
    test_resume_at: int | None = None
    allow_dataset_change: bool = False
    on_numerical_fault: Literal["rollback", "alert"] = "rollback"
    numerical_checks: NumericalChecks = NumericalChecks()
    snapshot_spares: tuple[tuple[str, str], ...] = ()  # See `WorldChanged`. A saver gets none.

    def with_history(self, history: History) -> Attached:
        """Return this message with another history, and without the progress that its rollback has abandoned."""
        attached = msgspec.structs.replace(self, history=history)
        if history.rollback is None:
            return attached
        if history.rollback != self.history.rollback:
            attached = msgspec.structs.replace(attached, reached_step=history.rollback.step)
        if self.latest_checkpoint is None or history.abandons(self.latest_checkpoint[0]):
            # The target of the rollback precedes all remaining snapshots.
            attached = msgspec.structs.replace(
                attached, latest_checkpoint=(0, history.rollback.step)
            )
        return attached


class HistoryDecided(msgspec.Struct, frozen=True, tag=True):
    """Message with which rank 0 makes the agent publish that a rollback or a skip was applied or refused."""

    event: HistoryChanged | HistoryChangeRefused


class EventLogReplaced(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that gives a rank that uses ``reknit.State`` the new value of ``Attached.event_log``."""

    event_log: str


class ServerChanged(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that tells a rank that uses ``reknit.State`` about a reduction server."""

    event: ReductionServerJoined | ReductionServerLeft


class ServersSelected(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to publish which reduction servers the ranks use."""

    event: ReductionSelected


class HoldFile(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to keep the attached snapshot file open, so that it survives a restart."""

    name: str


class ReleaseFile(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent that a rank no longer needs a snapshot file."""

    name: str


class SaveRequested(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that forwards a user's request for a checkpoint with at least ``step`` steps."""

    step: int


class CheckpointEnded(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to publish that a checkpoint was committed or has failed."""

    event: CheckpointCommitted | CheckpointFailed


class ReplicationChanged(msgspec.Struct, frozen=True, tag=True):
    """Message that reports to the agent why a rank's snapshots do not reach another node, or that they do again."""

    error: str | None


class ResultChanged(msgspec.Struct, frozen=True, tag=True):
    """Message that reports to the agent whether the job would lack its final checkpoint if the rank exited now."""

    error: str | None


class ResumeCompared(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to publish whether the steps that were repeated after a restart were identical."""

    event: ResumeChecked


class FaultFound(msgspec.Struct, frozen=True, tag=True):
    """Message with which every rank reports the same numerical fault to its agent.

    See ``NumericalFaultReported``.
    """

    outcome: FaultOutcome
    fault: NumericalFault


class SizesRestricted(msgspec.Struct, frozen=True, tag=True):
    """Message with which every rank reports the same usable world sizes.

    See ``UsableSizesReported``.
    """

    source: str
    usable: UsableSizes | None
    ends_attempt: bool = False  # The current size is not usable, so the rank waits to be killed.


class ResizeDeferred(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that states whether only temporary restrictions keep the job from being resized."""

    is_deferred: bool


class ResizeAllowed(msgspec.Struct, frozen=True, tag=True):
    """Message with which rank 0 requests the planned restart for a deferred resize."""


class SpikesChanged(msgspec.Struct, frozen=True, tag=True):
    """Message with the spikes of the loss, which the agent publishes."""

    event: LossSpikesChanged


class MilestonePassed(msgspec.Struct, frozen=True, tag=True):
    """Message that asks the agent to publish that a part of a start or restart is complete."""

    event: MilestoneReached


class Looping(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent whether a rank is inside ``state.loop()``, where it can save before stopping."""

    looping: bool
    # SIGTERM would end the rank at once, if `State` did not defer that signal.
    replaces_sigterm: bool = False
    # The rank has left the loop with a deferred SIGTERM, which the agent sends again.
    sigterm_pending: bool = False


class Terminating(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that precedes a stop signal, which a rank inside ``state.loop()`` must not defer."""


class StopRequested(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that asks a rank to save at a step boundary and then reply with ``ReadyToStop``."""

    leaving: bool  # This node leaves the job.
    deadline: float  # The monotonic time at which the rank is killed.
    checkpoint_seconds: float | None  # The duration of the job's latest checkpoint.


class Peers(msgspec.Struct, frozen=True, tag=True):
    """Message that reports to the agent where the nodes of an attempt serve their snapshot files."""

    generation: int
    addresses: dict[str, str]  # By node, including this one.


class FinalSaveStarted(msgspec.Struct, frozen=True, tag=True):
    """Message that notifies the agent that the ranks are saving for a stop or after a loop, so no saver is needed."""


class FinalSaveEnded(msgspec.Struct, frozen=True, tag=True):
    """Message that follows ``FinalSaveStarted``."""

    # The latest snapshot in memory, if a checkpoint is at least as new.
    saved: tuple[int, int] | None


SaverStatus = Literal["running", "succeeded", "failed"]


class SaverChanged(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that notifies a rank that a saver has started or ended."""

    status: SaverStatus


class SaverEnded(msgspec.Struct, frozen=True, tag=True):
    """The last message of a saver to its agent."""

    problem: str | None  # None if the latest complete snapshot needs no further checkpoint.


class ReadyToStop(msgspec.Struct, frozen=True, tag=True):
    """Message that tells the agent that a rank has saved its state and is waiting for the stop signal."""


class SignalSent(msgspec.Struct, frozen=True, tag=True):
    """Message from the agent that tells a rank that its stop signal has been sent."""


Message = (
    Start | Connecting | Progress | FeatureDisabled | Raised
    | Attach | Attached | HoldFile | ReleaseFile | CheckpointEnded | Looping | StopRequested | ReadyToStop | SignalSent
    | ServerChanged | ServersSelected | ResumeCompared | ResumeTestProgress | Terminating | MilestonePassed
    | EventLogReplaced | ResultChanged | SaveRequested | ReplicationChanged | FaultFound
    | HistoryDecided | SpikesChanged | SizesRestricted | ResizeDeferred | ResizeAllowed
    | Peers | FinalSaveStarted | FinalSaveEnded | SaverChanged | SaverEnded
)  # fmt: skip

# By process ID, because forked children must not use the channel.
_to_agent: dict[int, socket.socket] = {}

exit_handlers: list[Callable[[int], None]] = []
"""Called with the script's exit code.

Unlike `atexit` handlers, they run while threads can still be started.
"""

planned_stop = threading.Event()
"""Set once this rank has saved its state for a graceful stop, and therefore expects the stop
signal.
"""


def set_agent(channel: socket.socket | None) -> None:
    """Set the socket through which this rank communicates with its agent, or clear it with ``None``."""
    _to_agent.clear()
    if channel is not None:
        _to_agent[os.getpid()] = channel


def to_agent() -> socket.socket | None:
    """Return the socket to this rank's agent, or ``None`` if this process is not a rank in restart mode."""
    return _to_agent.get(os.getpid())


def attach(channel: socket.socket, step_counter: int) -> Attached:
    """Tell the agent that this rank uses ``reknit.State``, pass it a step counter, and return its reply."""
    send(channel, Attach(), [step_counter])
    while isinstance(reply := receive(channel)[0], Terminating):
        pass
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
        BlockingIOError: If no message is waiting, and the socket is non-blocking or ``wait`` is
            false.
    """
    descriptors = array.array("i")
    try:
        # `socket.recv_fds` ignores its flags.
        data, ancillary, _, _ = channel.recvmsg(
            _MAX_MESSAGE_BYTES,
            socket.CMSG_LEN(3 * descriptors.itemsize),
            0 if wait else socket.MSG_DONTWAIT,
        )
    except ConnectionResetError:
        # The peer exited without reading our last message. The messages that it sent can still be
        # read.
        return receive(channel, wait=wait)
    if not data:
        raise EOFError
    for _, _, rights in ancillary:
        descriptors.frombytes(rights)
    return msgpack_codec.decode(data, Message), list(descriptors)
