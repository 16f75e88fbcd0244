"""The ranks save the current step before a stop signal reaches the script."""

from __future__ import annotations

import _thread
import os
import signal
import threading
import time
from typing import Any

import pytest

from harness.waiting import TIMEOUT
from reknit.events import CheckpointFailed
from reknit.worker.process import agent_channel as channel
from reknit.worker.process import script_runner, sigterm
from reknit.worker.restart import stopping
from reknit.worker.restart.stopping import AgentLink
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group
from support.checkpoints import run_context
from support.forked_job import ForkedJob, Rank
from support.forked_training import (
    Samples,
    Storage,
    leave_loops,
    on_rank,
    poison,
    restored_step,
    steps_of,
    stop,
    together,
    train,
    verdicts,
)

TERMINATED = -signal.SIGTERM


def test_all_ranks_save_the_step_at_which_one_receives_a_stop_request(job: ForkedJob) -> None:
    stopped = job.run(train({4: on_rank(1, stop)}), "ab")

    assert stopped.exit_codes == [TERMINATED] * 2
    assert steps_of(stopped) == [1, 2, 3, 4]
    assert "saved step 4 before stopping" in stopped.output
    assert job.checkpoint_steps == [4]
    assert not any(node.has_unsaved_snapshot for node in job.nodes.values())
    order = (channel.FinalSaveStarted, channel.FinalSaveEnded, channel.ReadyToStop)
    assert tuple(type(one) for one in stopped.messages[1] if isinstance(one, order)) == order

    job.requeue()
    resumed = job.run(train(), "cd")

    assert steps_of(resumed) == [5, 6, 7, 8, 9, 10]
    assert "after step 4 from checkpoint" in resumed.output
    assert "next batch" in resumed.sent(channel.ResumeCompared)[0].event.detail
    assert job.checkpoints[-1].parent == job.checkpoints[0].checkpoint


@pytest.mark.slow
def test_planned_restart_repeats_no_step(job: ForkedJob) -> None:
    """After a failure, the ranks would repeat step 2 to verify their resume."""
    job.run(train({2: stop}))

    attempt = job.run(train())

    assert steps_of(attempt) == list(range(3, 11))
    assert "after step 2 from memory" in attempt.output
    assert "differs" not in verdicts(attempt)
    assert job.checkpoint_steps == [2, 10]


def test_signal_to_a_rank_is_deferred_until_a_position_that_can_be_saved(job: ForkedJob) -> None:
    attempt = job.run(train({5: lambda _: signal.raise_signal(signal.SIGTERM)}))

    assert attempt.exit_codes == [TERMINATED]
    assert steps_of(attempt)[-1] == 6
    assert job.checkpoint_steps == [6]


def test_signal_of_the_agent_is_not_deferred(job: ForkedJob) -> None:
    def terminate(rank: Rank) -> None:
        rank.receive(channel.Terminating())
        signal.raise_signal(signal.SIGTERM)

    attempt = job.run(train({4: terminate}))

    assert (attempt.exit_codes, steps_of(attempt)) == ([TERMINATED], [1, 2, 3])


def test_stop_waits_for_the_end_of_an_accumulation(job: ForkedJob) -> None:
    job.run(train({7: stop}, accumulation=3))
    assert job.checkpoint_steps == [9]


def test_snapshot_is_left_to_the_agent_when_the_commit_of_a_stop_fails(job: ForkedJob) -> None:
    storage = Storage(job)

    attempt = job.run(train({4: together(on_rank(0, storage.fail), Rank.barrier, stop)}), "ab")

    assert attempt.exit_codes == [TERMINATED] * 2
    assert "before stopping" not in attempt.output
    assert {type(one.event) for one in attempt.sent(channel.CheckpointEnded)} == {CheckpointFailed}
    assert all(node.has_unsaved_snapshot for node in job.nodes.values())
    storage.repair()
    job.save("ab")
    job.requeue()
    assert restored_step(job, "ab") == 4


def test_running_saver_gets_the_new_snapshot_instead_of_a_second_checkpoint(job: ForkedJob) -> None:
    def start_saver(rank: Rank) -> None:
        rank.receive(channel.SaverChanged("running"))

    attempt = job.run(train({6: together(start_saver, stop)}), checkpoint_steps=4)

    assert attempt.exit_codes == [TERMINATED]
    assert job.checkpoint_steps == [4]
    assert job.nodes["a"].parts[-1] == (6, 0)
    assert job.nodes["a"].has_unsaved_snapshot


@pytest.mark.parametrize("has_saver_succeeded", [False, True])
@pytest.mark.slow
def test_stop_cancels_a_checkpoint_that_would_delay_it(
    job: ForkedJob, has_saver_succeeded: bool
) -> None:
    storage = Storage(job)

    def stop_in_a_hurry(rank: Rank) -> None:
        storage.hang_only_current_write()
        if has_saver_succeeded:
            rank.receive(channel.SaverChanged("succeeded"))
        # Only one checkpoint fits into the remaining time.
        rank.receive(channel.StopRequested(False, time.monotonic() + 1.5 * TIMEOUT, TIMEOUT))

    attempt = job.run(train({0: storage.hang, 6: stop_in_a_hurry}), checkpoint_steps=4)

    assert job.checkpoint_steps == [6]
    assert ("cancelled the checkpoint of step 4" in attempt.output) != has_saver_succeeded


def on_next_load(action: Any) -> Any:
    return lambda rank: rank.patch.setattr(Samples, "__getitem__", lambda *_: action(rank))


def test_next_batch_is_loaded_only_after_the_commit(job: ForkedJob) -> None:
    attempt = job.run(train({6: together(stop, on_next_load(Rank.kill))}))

    assert attempt.exit_codes == [-signal.SIGKILL]
    assert job.checkpoint_steps == [6]
    assert not job.nodes["a"].has_unsaved_snapshot


def test_handler_of_the_script_runs_before_another_batch_is_loaded(job: ForkedJob) -> None:
    def install_handler(_: Rank) -> None:
        signal.signal(signal.SIGTERM, lambda *_: os._exit(7))

    attempt = job.run(train({0: install_handler, 6: together(stop, on_next_load(Rank.kill))}))

    assert (attempt.exit_codes, job.checkpoint_steps) == ([7], [6])


def test_nothing_is_saved_when_the_script_continues_after_a_stop(job: ForkedJob) -> None:
    def install_handler(_: Rank) -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)

    attempt = job.run(train({0: install_handler, 4: stop}, folds=[0, 1]))

    assert (attempt.exit_codes, steps_of(attempt)) == ([0], list(range(1, 21)))
    assert job.checkpoint_steps == [4]
    assert job.nodes["a"].parts == [(2, 0), (4, 0)]


def test_state_is_not_examined_when_the_handler_of_the_script_ends_the_loop(job: ForkedJob) -> None:
    """The signal can interrupt a step anywhere, and the script has little time to exit."""

    def terminate(rank: Rank) -> None:
        rank.receive(channel.Terminating())
        signal.raise_signal(signal.SIGTERM)

    def install_handler(rank: Rank) -> None:
        signal.signal(signal.SIGTERM, lambda *_: leave_loops(rank))

    attempt = job.run(train({0: install_handler, 4: together(poison, terminate)}))

    assert (attempt.exit_codes, attempt.sent(channel.FaultFound)) == ([0], [])


def test_rank_waits_until_the_signal_has_been_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_runner, "stop_signal_expected", threading.Event())
    agent_end, rank_end = channel.pair()
    with agent_end, rank_end:
        for message in channel.Terminating(), channel.SignalSent():
            channel.send(agent_end, message)
        checkpoints = Checkpoints(Group(), rank_end, run_context("unused"))

        AgentLink(rank_end, checkpoints, grace=TIMEOUT).wait_for_signal()

        assert channel.receive(agent_end)[0] == channel.ReadyToStop()
        assert not channel.has_message(rank_end)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_sigint_is_deferred_only_if_the_agent_requests_a_stop(
    monkeypatch: pytest.MonkeyPatch, is_stopping: bool
) -> None:
    """Timeout decorators interrupt the main thread, and catch the `KeyboardInterrupt`."""
    monkeypatch.setenv(sigterm.STOP_SIGNALS_VARIABLE, "SIGINT")
    monkeypatch.setattr(stopping, "_STOP_REQUEST_SECONDS", TIMEOUT if is_stopping else 0, False)
    received = []
    original = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    agent_end, rank_end = channel.pair()
    with agent_end, rank_end:
        link = AgentLink(rank_end, Checkpoints(Group(), rank_end, run_context("unused")), grace=1)
        message = channel.StopRequested(leaving=True, deadline=0, checkpoint_seconds=None)
        request = threading.Timer(0.05, channel.send, (agent_end, message))
        try:
            link.enter_loop()
            if is_stopping:  # The scheduler has signaled the rank before the agent.
                request.start()
            _thread.interrupt_main()
            if is_stopping:
                request.join()
        finally:
            link.leave_loop()
            signal.signal(signal.SIGINT, original)

    assert received == ([] if is_stopping else [signal.SIGINT])
