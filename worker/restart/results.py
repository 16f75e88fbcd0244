"""Saves the final state of each training, also if the script leaves its loop early.

A loop that runs to its end writes a final checkpoint immediately. After a ``break`` or an
exception, the ranks cannot run a collective, so each *holds* a copy of its state. The copy is saved
when the next training starts, or for export when the script ends. That includes a failure
of the code after a ``break``, but not one inside the loop.
"""

from __future__ import annotations

import dataclasses
import datetime
import inspect
import itertools
import os
import sys
import traceback
from collections.abc import Callable
from types import CodeType, FrameType

import torch

from reknit._compat import torch_internals
from reknit._compat.stdlib_internals import calling_frames
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.description import Piece
from reknit.worker.device.copies import copy_pieces
from reknit.worker.process import agent_channel, script_runner
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.state.checkpoints.rank_checkpoints import Wait
from reknit.worker.state.snapshots.memory import memory_budget
from reknit.worker.state.snapshots.parts import Part

from .schedule import Measurements
from .session import Locate, RankState, Session

# The value of `--snapshot-memory` that derives the budget from the free memory.
_AUTOMATIC_BUDGET = 0
# How long a rank delays its failure for its peers, which may be waiting for it in a collective.
_FAILURE_TIMEOUT = datetime.timedelta(seconds=10)
_COLLECTIVE_AFTER_BREAK = (
    "a state_dict() runs a collective, which is unsafe after `break` or an exception; declare "
    "the module or optimizer itself, or end the loop through its iterable, for example with "
    "itertools.takewhile"
)


class Results:
    """The final state of the current training, until it has a checkpoint.

    Args:
        hold_open_loop: Calls :meth:`hold_final_state` if a loop is still open at the exit.
    """

    def __init__(self, session: Session, hold_open_loop: Callable[[], None]) -> None:
        self._session = session
        self._hold_open_loop = hold_open_loop
        self._is_unfinished: bool | None = None
        self._left_step: int | None = None  # Set if the script has left the training early.
        self._left_at: tuple[CodeType, int] | None = None  # The line, if an error may be the cause.
        self._has_loop_failed = False
        self._held: RankState | None = None
        self._hold_error: str | None = None  # Why that copy has failed on this rank.
        script_runner.exit_handlers.append(self._before_exit)
        script_runner.error_handlers.append(self._on_error)

    def set_unfinished(self, is_unfinished: bool) -> None:
        """Record whether a step has started since the latest final state was taken."""
        if is_unfinished != self._is_unfinished:
            self._is_unfinished = is_unfinished
            # The agent is notified now, because `os._exit` would skip an exit handler.
            agent_channel.send(self._session.socket, agent_channel.TrainingChanged(is_unfinished))

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Save the final state of a training that has run to its end. Collective.

        ``resumable`` is whether the code after the loop needs only saved state. If not, a restart
        prefers the previous snapshot, so that the last iteration assigns its variables again.
        """
        session = self._session
        if session.trainings.is_skipped or session.agent.has_stopped:
            return
        self._save(
            lambda measured: session.capture_and_check(locate, measured), resumable=resumable
        )
        session.guard.end_replay(session.step)

    def hold_final_state(self, locate: Locate, started_step: int, *, on_all_ranks: bool) -> None:
        """Copy the state of a loop that exits early. The next training or the exit saves it.

        The ranks cannot save here, because a single rank may have left the loop.
        This method is collective only if all ranks are known to call it.
        """
        session = self._session
        is_exiting = session.agent.is_terminating or sys.is_finalizing()
        if is_exiting or session.trainings.is_skipped or session.agent.has_stopped:
            return
        self._left_step = max(session.step, started_step)
        self._left_at = None if on_all_ranks else _line_of_consumer()
        self._has_loop_failed |= not (on_all_ranks or self._left_at)
        session.group.announce(self._exit_meeting)
        # The loop may have exited within a step that has already changed the weights.
        unfinished_step = session.step + 1
        try:
            session.steps.check_collectives()  # Reading a tensor would hang after a failure.
            session.wait_for_state()
            session.guard.scan_tensors(cached_checksums={})
            if not on_all_ranks:
                session.guard.roll_back_if_locally_faulty(unfinished_step)
            if on_all_ranks or session.group.size == 1:
                live = session.capture(locate)
            else:
                # A collective would hang, or be paired with one of another rank's training step.
                with torch_internals.rejecting_collectives(_COLLECTIVE_AFTER_BREAK):
                    live = session.capture(locate)
            copy = _copy_to_host(live)
            session.steps.check_collectives()  # A failure during the copy would corrupt it.
            self._held = copy
        except Exception as error:  # noqa: BLE001
            # The script may be failing, and its own error must be reported.
            self._hold_error = (
                f"rank {session.group.rank} failed to copy it: {type(error).__name__}: {error}"
            )
        if on_all_ranks:
            session.guard.roll_back_if_faulty(unfinished_step)

    def save_held_state(self) -> None:
        """Save the previous training's result, so that a restart can skip it. Collective."""
        session = self._session
        group, trainings = session.group, session.trainings
        held, self._held = self._held, None
        if trainings.final_checkpoints[-1] is None and session.context.checkpoints:
            if group.is_true_on_all(held is not None):
                assert held is not None
                # The ranks could not compare their results at the `break`, so they do that now.
                session.guard.roll_back_if_faulty(session.step + 1)
                copy = held
                self._save(lambda _: copy, resumable=True)
            else:
                held = None  # The useless copy must not count in the check of the memory below.
                cause = group.first(self._hold_error, str) or "it has ended with an exception"
                group.report(
                    f"warning: the final state of training {trainings.number} was not saved, so "
                    f"the following trainings cannot resume after a failure: {cause}"
                )
        # A final state stays in host memory until it is written.
        has_memory = group.is_true_on_all(_fits_in_memory(session.checkpoints.unsaved_final_bytes))
        if not has_memory and not session.stops.wait_for_saves():
            raise CheckpointError(
                f"failed to save the final state of training {trainings.number}, which cannot "
                "remain in memory",
                hint=f"check that {session.context.checkpoint_dir} is available and has free space",
            )
        self._left_step = self._hold_error = None

    def _save(self, read: Callable[[Measurements], RankState], *, resumable: bool) -> None:
        """Write a final checkpoint. If the storage stalls, it continues in the background."""
        session = self._session
        checkpoints = session.checkpoints
        session.wait_for_state()
        checkpoints.continue_training()
        measured = session.measure(postpone=True)
        if measured.resume_mismatch:
            session.resume_check.conclude()
        session.resume_check.training_ended(session.step)

        session.stops.start_final_save(measured)
        with session.saving():
            # No later checkpoint can replace this one, so it is queued even if the storage is busy.
            checkpoints.wait(Wait.UNTIL_STALLED)
            session.take_snapshot(
                read, measured, checkpoint=True, planned=resumable, is_result=True
            )
            self.set_unfinished(False)
            session.memory.wait_for_replication()
            is_finished = False
            if session.context.checkpoints:
                session.trainings.final_checkpoints[-1] = checkpoints.newest_directory
                is_finished = checkpoints.finish_result()
            session.stops.end_final_save(is_saved=is_finished)
            session.group.exit_barrier()  # The script may exit next.

    @property
    def _exit_meeting(self) -> str:
        return f"exit/{self._session.attached.generation}/{self._session.trainings.number}"

    def _save_for_export(self, *, differs: bool, has_failed: bool = False) -> str | None:
        """Save the held state of a script that has ended, or return why that is impossible.

        The state may be from within a step, so the same command resumes an earlier one.
        """
        self._hold_open_loop()
        session, step = self._session, self._left_step
        group = session.group
        if step is None:
            # A script that leaves before its resume is complete has trained nothing.
            return None if session.restored_step is None else "it has ended with an exception"
        try:
            group.meet(self._exit_meeting, timeout=_FAILURE_TIMEOUT if has_failed else None)
            if cause := group.first("the resume differs" if differs else self._hold_error, str):
                return str(cause)
            if not group.are_equal_on_all([step]):
                return "the ranks have left it in different steps"
            assert self._held is not None
            captured, position = self._held
            captured.description = session.base.mark(session.guard.annotate(captured.description))
            header = Part(step=step, rank=group.rank, world_size=group.size)
            contents = session.memory.divide(captured, position, header)
            if not group.is_true_on_all(_fits_in_memory(contents.part.size)):
                return "there is not enough host memory"
            session.checkpoints.start([contents.copy()], for_export=True)
            is_committed = session.checkpoints.commit_and_wait()
        except RuntimeError:
            return "not all ranks have left it and reached the end of the script"
        if not is_committed:
            directory = session.context.checkpoint_dir
            error = f"the final weights (step {step}) were not saved to {directory}"
            agent_channel.send(session.socket, agent_channel.ResultChanged(error))
        elif has_failed:
            group.report(
                f"the script has failed after its training, whose final weights (step {step}) are "
                "kept for `reknit checkpoints export`"
            )
        group.exit_barrier()
        return None

    def _on_error(self, error: BaseException) -> None:
        """Find out whether the script has failed in its loop, which a generator cannot see."""
        if self._left_step is None:  # The traceback may keep the loop open until now.
            self._has_loop_failed = True
        elif self._left_at:
            self._has_loop_failed = _has_failed_by(error, *self._left_at)

    def _before_exit(self, exit_code: int) -> None:
        """Save what a successful script has left unsaved, and wait for unfinished commits."""
        session = self._session
        mismatch = session.resume_check.flush()
        if exit_code != 0:
            has_result = self._left_step is not None and not self._has_loop_failed
            saves = has_result and session.context.checkpoints and not session.agent.has_stopped
            if saves and (cause := self._save_for_export(differs=bool(mismatch), has_failed=True)):
                print_notice(f"the final weights (step {self._left_step}) are not saved: {cause}")
            session.checkpoints.wait_before_exit(exit_code)
            return
        unsaved = None
        if not session.agent.has_stopped:
            session.guard.end_replay()
            was_left = self._is_unfinished and not session.trainings.is_skipped
            if was_left and session.context.checkpoints:
                unsaved = self._save_for_export(differs=bool(mismatch))
        if session.trainings.is_skipped:
            self._fail_job(
                f"the script ended after training {session.trainings.number}, but the saved run "
                "had started a later one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
        session.checkpoints.wait_before_exit(exit_code)
        if mismatch:
            self._fail_job(f"{mismatch}; {mismatch.hint}")
        elif unsaved:
            self._fail_job(
                "the training loop was left early, and its final weights are not saved: "
                f"{unsaved}; the checkpoints and the script's own files are kept; leave the loop "
                "in the same step on all ranks, or end it through its iterable, for example with "
                "itertools.takewhile"
            )
        session.losses.flush()

    def _fail_job(self, error: str) -> None:
        # The agent may already have exited.
        agent_channel.notify(self._session.socket, agent_channel.ResultChanged(error))


def _fits_in_memory(size: int) -> bool:
    """Return whether each rank of this node could allocate ``size`` more bytes of host memory."""
    return size * int(os.environ["LOCAL_WORLD_SIZE"]) <= memory_budget(_AUTOMATIC_BUDGET)


def _copy_to_host(state: RankState) -> RankState:
    """Return a copy that refers to none of the script's tensors.

    Raises ``MemoryError`` if it would not fit.
    """
    size = sum(tensor.nbytes for tensor in state.captured.tensors)
    if not _fits_in_memory(size):
        raise MemoryError(f"a copy needs {size >> 20} MiB of host memory for each rank")

    copies = []
    for tensor in state.captured.tensors:
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        if tensor.nbytes:
            whole = Piece(tensor=0, start=0, size=tensor.nbytes, offset=0)
            copy_pieces([tensor], [whole], copy.view(-1).view(torch.uint8).numpy())
        copies.append(copy)
    # `indices` identifies the script's live tensors, so it does not apply to the copies.
    captured = dataclasses.replace(state.captured, tensors=copies, indices={})
    return RankState(captured, state.position)


def _line_of_consumer() -> tuple[CodeType, int] | None:
    """Return the line that is closing the loop's generator, directly or through a progress bar."""
    frames = itertools.dropwhile(lambda frame: not _is_generator(frame), calling_frames())
    frame = next(itertools.dropwhile(_is_generator, frames), None)
    return frame and (frame.f_code, frame.f_lineno or 0)


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _has_failed_by(error: BaseException, code: CodeType, line: int) -> bool:
    """Return whether an error, or one that it has replaced, comes from a line or an earlier one."""
    entries = traceback.walk_tb(error.__traceback__)
    if any(frame.f_code is code and (number or 0) <= line for frame, number in entries):
        return True
    return error.__context__ is not None and _has_failed_by(error.__context__, code, line)
