"""How a ring responds to specific events. `Run.play` also checks that all results are exact."""

from __future__ import annotations

import functools
from typing import Any

import pytest

from reknit.events import (
    CheckpointRestored,
    JobInexact,
    RingBroken,
    RingRecovered,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerFinished,
    WorkerLeaving,
    WorkerRolledBack,
    WorldChanged,
)
from reknit.worker.ring.agreement import Proposal
from reknit.worker.ring.core import RingCore
from support.ring.simulation import model
from support.ring.simulation.run import Action, Run, join, restart, stop
from support.ring.simulation.worker import Worker

FINISHED = "finished"


@pytest.fixture(params=[0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 10))])
def seed(request: pytest.FixtureRequest) -> int:
    return int(request.param)


def transfers(run: Run) -> list[int]:
    return [worker.transfers for worker in run.workers]


def owners(run: Run, step: int) -> str:
    """Return one letter for each slot."""
    return "".join(each.worker * (each.end - each.first) for each in run.commits[step].owners)


def diverged(run: Run) -> list[tuple[str, str, int]]:
    return [(each.worker, each.quantity, each.step) for each in run.events(WorkerDiverged)]


def wait_for_generation(worker: Worker) -> None:
    worker.wait(lambda: worker.membership.is_outdated)


def make_faulty(worker: Worker) -> None:
    worker.is_faulty = True


def join_faulty(worker: Worker) -> None:
    make_faulty(worker.run.start())


def delayed(moments: int, fault: Action) -> Action:
    """Return an action that schedules a fault for a later moment of any worker."""
    return lambda worker: worker.run.faults.update({worker.run.moments + moments: fault})


# ----------------------------------------------------------------------------------- Without faults


@pytest.mark.parametrize("size", [1, 2, 4, 7])
def test_any_number_of_workers_share_the_work_without_a_transfer(size: int) -> None:
    run = Run(0, size, steps=3, evaluations={("before", 0), ("after", 2), ("end", 3)}).play()
    assert run.outcomes == [FINISHED] * size
    assert not run.recomputed
    assert not any(transfers(run))
    assert not run.events(RingBroken)


def test_bytes_per_link_do_not_grow_with_the_ring() -> None:
    small, large = (Run(0, size, steps=4).play().folded_bytes for size in (4, 16))
    assert 0 < max(large[int]) <= max(small[int])
    assert 0 < max(large[Proposal]) <= max(small[Proposal])


def test_different_initial_weights_are_replaced(seed: int) -> None:
    run = Run(seed, steps=2)
    for worker in run.workers[1:]:
        worker.reinitialize()
    assert transfers(run.play()) == [0, 1, 1]


def test_run_ends_when_its_stream_is_exhausted(seed: int) -> None:
    run = Run(seed, steps=2, is_stream=True).play()
    assert [(end.step, end.interrupted) for end in run.events(WorkerFinished)] == [(2, False)] * 3


# ---------------------------------------------------------------------------------- Planned changes


def test_join_and_departure_interrupt_no_work(seed: int) -> None:
    run = Run(seed, steps=10).after(1, "a", join).after(5, "b", Worker.drain).play()
    assert run.outcomes == [FINISHED, "left", FINISHED, FINISHED]
    assert transfers(run) == [0, 0, 0, 1]
    assert owners(run, 9) == "aaccdd"
    assert not run.recomputed
    assert not run.events(RingBroken)


@pytest.mark.parametrize("steps", [2, 3, 4])
@pytest.mark.parametrize("change", [join, Worker.drain])
def test_planned_change_near_the_end(seed: int, change: Action, steps: int) -> None:
    run = Run(seed, steps=4).after(steps, "c", change).play()
    assert (run.outcomes[:2], run.recomputed) == ([FINISHED] * 2, [])


def test_joiner_does_not_repeat_a_change_before_the_micro_batch_loop(seed: int) -> None:
    run = Run(seed, counts_steps=True).after(1, "a", join).play()
    assert transfers(run) == [0, 0, 0, 2]


def drain_when_successor_is_admitted(worker: Worker) -> None:
    wait_for_generation(worker)
    worker.drain()


def test_last_worker_hands_its_state_to_a_joiner(seed: int) -> None:
    run = Run(seed, size=1).after(1, "a", join).after(1, "a", drain_when_successor_is_admitted)
    run.play()
    assert run.workers[1].outcome == FINISHED
    assert (run.restored, run.recomputed) == ([0], [])


def test_workers_that_all_leave_save_the_step_for_their_successor(seed: int) -> None:
    run = Run(seed).after(4, "abc", Worker.drain).play()
    assert run.outcomes == ["interrupted"] * 3 + [FINISHED]
    assert (run.restored, run.recomputed) == ([0, 5], [])


def test_departure_that_pauses_the_run_waits_for_a_checkpoint(seed: int) -> None:
    run = Run(seed, min_nodes=3).after(1, "b", Worker.drain).play()
    released = min(step for step, commit in run.commits.items() if commit.released)
    assert min(run.checkpoints) == 2 < released


def test_stop_does_not_continue_on_a_spare(seed: int) -> None:
    run = Run(seed, max_active=2).after(4, "a", stop).play()
    assert run.outcomes == ["interrupted"] * 3
    assert {event.step for event in run.events(WorkerFinished)} == {max(run.commits) + 1}


def test_break_ends_the_run_also_for_a_joiner_that_would_continue(seed: int) -> None:
    run = Run(seed, breaks_at=5)
    run.after(1, "a", lambda _: setattr(run.start(), "breaks_at", None)).play()
    assert [event.step for event in run.events(WorkerFinished)] == [5] * 4


def test_break_of_a_joiner_does_not_end_the_run(seed: int) -> None:
    run = Run(seed)
    run.after(1, "a", lambda _: setattr(run.start(), "breaks_at", 5)).play()
    assert run.outcomes == [FINISHED] * 3 + ["left"]
    assert max(run.checkpoints) == 8
    (leaving,) = run.events(WorkerLeaving)
    assert "the script left its training loop after step 4 on this worker" in leaving.reason


# ----------------------------------------------------------------------------------------- Failures


@pytest.mark.parametrize("victims", ["a", "c", "ab", "bd", "abc"])
def test_survivors_keep_their_state_and_their_work(seed: int, victims: str) -> None:
    run = Run(seed, size=4, steps=4).after(2, victims, Worker.kill).play()
    assert run.outcomes == ["killed" if name in victims else FINISHED for name in "abcd"]
    assert all(set(names[:-1]) <= set(victims) for names in run.recomputed)
    assert not any(transfers(run))


def test_recovery_reports_how_many_slots_it_has_recomputed(seed: int) -> None:
    run = Run(seed, steps=4).after(2, "b", Worker.kill).play()
    assert [(event.step, event.computed_again) for event in run.events(RingRecovered)] == [(2, 2)]


def test_worker_that_dies_before_its_first_micro_batch_has_never_owned_slots(seed: int) -> None:
    run = Run(seed, steps=1).after(0, "b", Worker.kill).play()
    assert {event.worker for event in run.events(WorkerCaughtUp)} == {"a", "c"}
    assert run.commits[0].computed_again == 0


def test_spare_takes_over_when_all_owners_die(seed: int) -> None:
    run = Run(seed, max_active=2).after(2, "ab", Worker.kill).play()
    assert (owners(run, 0), owners(run, 2)) == ("aaabbb", "cccccc")
    assert not any(transfers(run))


@pytest.mark.parametrize("fault", [Worker.reset_link, Worker.corrupt_link])
def test_broken_link_is_reported_and_costs_no_work(seed: int, fault: Action) -> None:
    run = Run(seed).after(2, "a", fault).play()
    assert {run.events(RingBroken)[0].worker, run.events(RingBroken)[0].peer} == {"a", "b"}
    assert (run.outcomes, run.recomputed) == ([FINISHED] * 3, [])


@pytest.mark.parametrize("name", "abc")
def test_peers_that_miss_the_vote_commit_with_a_worker_that_already_evaluates(name: str) -> None:
    for seed in range(3):
        run = Run(seed, steps=2, evaluations={("after", 1)})
        run.after(1, name, Worker.reset_link).play()
        assert (run.outcomes, run.recomputed, transfers(run)) == ([FINISHED] * 3, [], [0] * 3)


def test_link_that_breaks_in_an_evaluation_costs_no_work() -> None:
    for moments in range(1, 40):
        run = Run(0, size=2, steps=1, evaluations={("after", 1)})
        assert not run.after(1, "a", delayed(moments, Worker.reset_link)).play().recomputed


def test_step_continues_after_a_signal_handler_has_raised_in_any_exchange() -> None:
    """The rest of the interrupted exchange must not be misread and reported as a corrupted link."""
    for moments in range(1, 30):
        run = Run(0, size=2, steps=3).after(1, "a", delayed(moments, Worker.interrupt)).play()
        assert (run.outcomes, run.recomputed) == ([FINISHED] * 2, [])
        assert all(event.error.endswith(("aborted", "closed")) for event in run.events(RingBroken))


def test_evicted_worker_rejoins(seed: int) -> None:
    run = Run(seed, min_nodes=3).after(2, "b", Worker.freeze).play()
    assert (run.outcomes, transfers(run)) == ([FINISHED] * 3, [0, 1, 0])


def test_worker_that_returns_inside_a_step_gets_the_changes_before_its_micro_batch_loop(
    seed: int,
) -> None:
    """The source is a new process, which first has to run these lines of its script."""

    def lose_contact_while_peer_restarts(worker: Worker) -> None:
        worker.freeze()
        restart(run.workers[0])
        worker.wait(lambda: run.workers[2].job.is_among(run.service.world.members))

    run = Run(seed, size=2, steps=2, min_nodes=2, counts_steps=True)
    run.after(0, "b", lose_contact_while_peer_restarts).play()
    assert (run.outcomes, transfers(run)) == (["killed", FINISHED, FINISHED], [0, 1, 0])


def test_worker_that_returns_inside_an_old_step_restarts_gracefully(seed: int) -> None:
    def lose_contact(worker: Worker) -> None:
        worker.freeze()
        worker.wait(lambda: 3 in run.commits)

    run = Run(seed).after(2, "b", lose_contact).after(4, "a", wait_for_generation)
    assert run.play().outcomes[:3] == [FINISHED, "restarted", FINISHED]
    assert [(event.worker, event.idle) for event in run.events(WorkerLeaving)] == [("b", True)]
    # A link may close when a planned generation replaces another one, but that repeats no work.
    assert {event.generation for event in run.events(RingRecovered) if event.computed_again} <= {2}


@pytest.mark.parametrize("victims", ["abcdefgh", "ijklmnop"])
def test_loss_of_a_node_with_eight_workers_overloads_no_survivor(
    victims: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model.use_slots(monkeypatch, 16)
    run = Run(0, size=16, steps=2)
    run.after(1, victims[0], lambda _: [w.kill() for w in run.workers if w.name in victims]).play()
    assert {owner.end - owner.first for owner in run.commits[1].owners} == {2}


def test_evicted_worker_resumes_from_its_memory_if_no_peer_remains(seed: int) -> None:
    run = Run(seed, size=1).after(5, "a", Worker.freeze)
    run.after(5, "a", wait_for_generation).play()
    assert [(event.step, event.memory) for event in run.events(CheckpointRestored)] == [(5, True)]
    assert (run.restored, run.recomputed) == ([0], [])


def test_run_resumes_from_its_checkpoint_when_all_workers_die(seed: int) -> None:
    assert Run(seed).after(5, "abc", Worker.kill).play().restored == [0, 3]


def test_one_new_worker_restores_the_checkpoint_for_all(seed: int) -> None:
    run = Run(seed, steps=6, min_nodes=3)
    run.after(5, "a", lambda _: [restart(worker) for worker in run.workers[:3]]).play()
    assert (run.restored, sorted(transfers(run)[3:]), diverged(run)) == ([0, 3], [0, 1, 1], [])


@pytest.mark.parametrize("error", [None, "the disk is full"])
def test_all_workers_learn_whether_the_final_state_was_saved(seed: int, error: str | None) -> None:
    run = Run(seed, steps=4, final_save_error=error).play()
    assert [worker.core.save_error for worker in run.workers] == [error] * 3


def test_leaving_worker_does_not_write_the_final_checkpoint(seed: int) -> None:
    run = Run(seed, steps=4).after(4, "a", Worker.drain).play()
    assert set().union(*run.shares.values()) == {"b", "c"}


@pytest.mark.parametrize("fault", [Worker.reset_link, Worker.kill])
def test_fault_near_the_final_save_while_a_planned_generation_is_pending(fault: Action) -> None:
    def create() -> Run:
        return Run(0, steps=1).after(1, "a", join)

    last = create().play().moments
    for moment in range(last - 35, last):
        run = create()
        run.faults[moment] = fault
        run.play()


# --------------------------------------------------------------------------- Silent data corruption


@pytest.mark.parametrize("name", "abc")
def test_step_is_not_committed_until_all_sums_are_equal(seed: int, name: str) -> None:
    run = Run(seed, steps=4).after(2, name, Worker.corrupt_sum).play()
    first, *_ = run.events(RingBroken)
    assert (first.step, first.diverged) == (2, True)
    assert (run.outcomes, run.recomputed, transfers(run)) == ([FINISHED] * 3, [], [0] * 3)


@pytest.mark.parametrize(("max_active", "steps"), [(3, 3), (3, 5), (1, 3)])
@pytest.mark.parametrize("name", "ac")
def test_majority_repairs_a_flipped_bit(seed: int, name: str, max_active: int, steps: int) -> None:
    run = Run(seed, steps=5, max_active=max_active).after(steps, name, Worker.flip_bit).play()
    assert diverged(run) == [(name, "weights", steps)]
    assert transfers(run) == [name == each for each in "abc"]


def test_repair_sends_only_the_tensor_that_differs(seed: int) -> None:
    run = Run(seed, steps=3).after(2, "b", Worker.flip_bit).play()
    assert [worker.received_tensors for worker in run.workers] == [0, 1, 0]


def flip_base(worker: Worker) -> None:
    worker.base = 3


def test_flip_in_a_frozen_base_is_rolled_back_at_its_next_comparison(seed: int) -> None:
    run = Run(seed, has_base=True).after(5, "b", flip_base).play()
    (event,) = run.events(WorkerDiverged)
    assert (event.worker, event.step, event.unverified_steps) == ("b", 6, 1)
    assert run.outcomes[:3] == ["restarted", "Diverged", "restarted"]
    assert run.restored == [0, 3]


@pytest.mark.parametrize(("max_active", "step"), [(2, 5), (3, 4)])
def test_flip_in_a_base_that_no_step_has_used_needs_no_rollback(
    seed: int, max_active: int, step: int
) -> None:
    run = Run(seed, has_base=True, max_active=max_active).after(step, "c", flip_base).play()
    assert (run.restored, [worker.base for worker in run.workers]) == ([0], [1] * 3)


@pytest.mark.parametrize("step", [5, 6, 8])
def test_single_worker_rolls_back_a_flip_in_its_base(seed: int, step: int) -> None:
    run = Run(seed, size=1, has_base=True).after(step, "a", flip_base).play()
    assert (run.outcomes, run.workers[1].base) == (["restarted", FINISHED], 1)
    assert run.restored == [0, 6 if step == 8 else 3]


def test_joiner_that_has_copied_a_flipped_base_does_not_confirm_it(seed: int) -> None:
    run = Run(seed, size=1, has_base=True).after(3, "a", join).after(3, "a", wait_for_generation)
    run.after(4, "a", flip_base).play()
    assert {worker.base for worker in run.workers if worker.outcome == FINISHED} == {1}


def test_small_change_of_the_base_on_all_workers_needs_no_rollback(seed: int) -> None:
    run = Run(seed, size=2, has_base=True).after(5, "ab", flip_base).play()
    assert (run.outcomes, diverged(run)) == ([FINISHED] * 2, [])


@pytest.mark.parametrize("fault", [Worker.kill, Worker.reset_link, Worker.freeze])
def test_rollback_survives_a_fault_at_any_moment(fault: Action, exhaustive: bool) -> None:
    for moments in range(1, 110, 1 if exhaustive else 13):
        run = Run(0, size=4, steps=5).after(4, "a", make_faulty)
        run.after(4, "a", delayed(moments, fault)).play()
        if any(event.unverified_steps for event in run.events(WorkerDiverged)):
            assert run.restored[1:], moments
            assert max(run.restored) <= 3, moments


def test_several_flips_are_repaired(seed: int) -> None:
    run = Run(seed, size=5).after(2, "ab", Worker.flip_bit).after(4, "b", Worker.flip_bit).play()
    assert (run.outcomes, transfers(run)) == ([FINISHED] * 5, [1, 2, 0, 0, 0])


def test_flip_in_the_optimizer_does_not_reach_a_checkpoint(seed: int) -> None:
    run = Run(seed).after(3, "a", lambda worker: worker.flip_bit(row=1)).play()
    assert diverged(run) == [("a", "state", 3)]


def test_two_workers_that_differ_resume_from_the_checkpoint(seed: int) -> None:
    run = Run(seed, size=2).after(5, "b", Worker.flip_bit).play()
    assert (run.outcomes, run.restored) == (["Diverged", "Diverged", FINISHED], [0, 3])


def test_copies_of_a_corrupted_state_do_not_outvote_the_others(seed: int) -> None:
    run = Run(seed, size=4, min_nodes=4).after(2, "c", Worker.flip_bit)
    run.after(2, "d", lambda worker: (worker.kill(), run.start(), run.start())).play()
    assert run.outcomes.count(FINISHED) == 5
    assert run.restored == [0]


def grow_with_workers_that_lack_state(run: Run) -> Run:
    """Add four workers, which reproduce some updates and then all make the same small error."""

    def add_four(worker: Worker) -> None:
        names = "".join(run.start().name for _ in range(4))
        run.after(6, names, lambda each: each.state.put(each.state.shape[1] - 1, 7.0))
        worker.wait(lambda: len(run.service.world.members) == run.size + 4 and not worker.inbox)

    return run.after(1, "a", add_four).play()


def test_newcomers_do_not_outvote_two_older_workers(seed: int) -> None:
    run = grow_with_workers_that_lack_state(Run(seed, size=2))
    blamed = sorted((event.worker, event.attribution) for event in run.events(WorkerDiverged))
    assert blamed == [(name, "script") for name in "cdef"]
    assert run.restored == [0]


def test_newcomers_do_not_take_a_single_older_worker_down(seed: int) -> None:
    run = grow_with_workers_that_lack_state(Run(seed, size=1))
    blamed = sorted((event.worker, event.attribution) for event in run.events(WorkerDiverged))
    assert blamed == [(name, "script") for name in "bcde"]
    assert (run.outcomes, run.restored) == ([FINISHED] * 5, [0])


def with_newcomer(seed: int, steps: int) -> Run:
    return Run(seed, size=1, steps=steps).after(1, "a", join).after(1, "a", wait_for_generation)


def change_two_weights(worker: Worker) -> None:
    worker.state[0, [0, -1]] += 1


@pytest.mark.parametrize(
    ("step", "change"),
    [
        (4, Worker.flip_bit),
        (6, functools.partial(Worker.flip_bit, row=1)),
        (16, change_two_weights),
        (18, change_two_weights),
    ],
)
def test_older_worker_repairs_its_only_newcomer(seed: int, step: int, change: Action) -> None:
    run = with_newcomer(seed, steps=18).after(step, "b", change).play()
    assert [(each.worker, each.attribution) for each in run.events(WorkerDiverged)] == [
        ("b", "script")
    ]
    assert (run.outcomes, run.restored) == ([FINISHED] * 2, [0])


def test_newcomer_that_differs_twice_leaves_the_run_to_the_older_worker(seed: int) -> None:
    run = with_newcomer(seed, steps=8).after(4, "b", Worker.flip_bit)
    run.after(6, "b", Worker.flip_bit).play()
    assert (run.outcomes, run.restored) == ([FINISHED, "RefusedByJob"], [0])


def test_flip_in_the_older_worker_does_not_spread_to_an_established_peer(seed: int) -> None:
    run = with_newcomer(seed, steps=18).after(16, "a", Worker.flip_bit).play()
    assert (run.outcomes, diverged(run)) == (["Diverged", "Diverged", FINISHED], [])
    assert any("declares all state" in str(entry) for entry in run.trace)


def test_newcomer_breaks_a_tie_between_two_older_workers(seed: int) -> None:
    run = Run(seed, size=2).after(1, "a", join).after(1, "a", wait_for_generation)
    run.after(5, "a", Worker.flip_bit).play()
    assert (diverged(run), run.restored) == ([("a", "weights", 5)], [0])


def test_script_that_diverges_twice_is_evicted(seed: int) -> None:
    def change_all_weights(worker: Worker) -> None:
        worker.state[0] *= 1.1

    run = Run(seed).after(2, "b", change_all_weights).after(4, "b", change_all_weights).play()
    assert run.outcomes == [FINISHED, "RefusedByJob", FINISHED]
    assert [event.attribution for event in run.events(WorkerDiverged)] == ["script"] * 2


def test_flip_is_not_noticed_without_verification() -> None:
    with pytest.raises(AssertionError, match="wrong sum"):
        Run(0, verify_weights=False).after(2, "b", Worker.flip_bit).play()


@pytest.mark.parametrize("size", [1, 3])
def test_faulty_joiner_is_evicted_before_its_gradient_counts(seed: int, size: int) -> None:
    run = Run(seed, size).after(1, "a", join_faulty)
    run.after(1, "a", wait_for_generation).play()
    assert (run.outcomes, run.restored) == ([FINISHED] * size + ["RefusedByJob"], [0])


def test_faulty_successor_of_the_last_worker_is_evicted(seed: int) -> None:
    run = Run(seed, size=1).after(1, "a", join_faulty)
    run.after(1, "a", drain_when_successor_is_admitted).play()
    assert run.workers[1].outcome == "RefusedByJob"


@pytest.mark.parametrize(("orders", "evicted"), [((7, 7, 7, 8), ""), ((8, 7, 7, 7), "a")])
def test_owner_whose_sampler_has_another_order_is_evicted(
    seed: int, orders: tuple[int, ...], evicted: str
) -> None:
    run = Run(seed, size=4, max_active=3, steps=2)
    for worker, order in zip(run.workers, orders, strict=True):
        worker.sample_order = order
    assert diverged(run.play()) == [(name, "data", 0) for name in evicted]
    assert run.outcomes == ["RefusedByJob" if name in evicted else FINISHED for name in "abcd"]


def test_spare_adopts_the_layout_of_the_owners_unless_its_modules_differ(seed: int) -> None:
    run = Run(seed, size=3, max_active=1, steps=2)
    for worker, schema in zip(run.workers, [b"trained", b"", b"other"], strict=True):
        worker.core.gradients.use_layout(schema)
    assert run.play().outcomes == [FINISHED, FINISHED, "RefusedByJob"]


@pytest.mark.parametrize(("fault", "is_audited"), [(Worker.reset_link, False), (restart, True)])
def test_recovery_causes_an_audit_only_if_an_owner_is_a_new_process(
    seed: int, fault: Action, is_audited: bool
) -> None:
    run = Run(seed, min_nodes=3).after(5, "b", fault).play()
    assert any(run.commits[step].compared for step in range(5, run.steps)) == is_audited


def test_audit_evicts_a_member_that_has_become_faulty(seed: int) -> None:
    run = Run(seed).after(4, "a", make_faulty).play()
    assert diverged(run) == [("a", "gradient", 4)]
    assert run.outcomes[:3] == ["RefusedByJob", "restarted", "restarted"]
    assert run.restored == [0, 3]
    assert run.events(WorkerDiverged)[0].unverified_steps == 1, "step 2 was audited, but not step 3"
    assert not run.events(JobInexact)


def test_worker_that_skips_a_micro_batch_that_its_peers_can_compute_fails(seed: int) -> None:
    run = Run(seed, steps=4)
    run.after(3, "b", lambda worker: setattr(worker, "caught_error", "out of memory")).play()
    assert (run.outcomes, diverged(run)) == ([FINISHED, "UsageError", FINISHED], [])
    assert any("caught an exception: out of memory" in str(entry) for entry in run.trace)


def vary(digest: str) -> Action:
    return lambda worker: setattr(worker, "varies", digest)


def test_nondeterministic_script_is_reported_once_and_no_longer_audited(seed: int) -> None:
    run = Run(seed, steps=3).after(0, "abc", vary("gradient")).play()
    (event,) = run.events(JobInexact)
    assert event.difference.startswith("gradients are not reproducible")
    assert {step for step, _ in run.auditors} == {0}
    assert run.outcomes == [FINISHED] * 3


def test_inexact_kernels_are_reported_once_and_do_not_hide_random_data(seed: int) -> None:
    run = Run(seed, steps=3, is_exact=False).after(0, "abc", vary("gradient"))
    kernels, data = run.after(2, "abc", vary("batch")).play().events(JobInexact)
    assert "expected with nondeterministic kernels" in kernels.difference
    assert data.difference.startswith("micro-batches are not reproducible")
    assert run.outcomes == [FINISHED] * 3


@pytest.mark.parametrize("size", [1, 3])
def test_transient_nan_costs_one_recomputation(seed: int, size: int) -> None:
    run = Run(seed, size)
    for step in (3, 4):  # Only the second is audited.
        run.after(step, "a", lambda worker: setattr(worker, "computes_nan", True))
    assert run.play().outcomes == [FINISHED] * size
    assert run.recomputed == [["a", "a"]] * (owners(run, 3) + owners(run, 4)).count("a")
    assert not any(commit.proposal.nonfinite for commit in run.commits.values())


def test_nan_in_the_weights_of_one_worker_is_repaired(seed: int) -> None:
    run = Run(seed).after(3, "a", lambda worker: worker.state[0].put(0, float("nan"))).play()
    assert (run.outcomes, diverged(run)) == ([FINISHED] * 3, [("a", "weights", 3)])


def test_audit_of_two_workers_blames_neither(seed: int) -> None:
    run = Run(seed, size=2).after(2, "a", make_faulty).play()
    assert (run.outcomes, diverged(run)) == (["Diverged", "Diverged", FINISHED], [])


@pytest.mark.parametrize("has_lost_events", [False, True], ids=["same log", "after a takeover"])
@pytest.mark.parametrize("size", [3, 4], ids=["without a majority", "with a majority"])
def test_worker_that_has_missed_a_rollback_does_not_resume_its_suspect_steps(
    seed: int, size: int, has_lost_events: bool
) -> None:
    """It wakes up after its peers have exited, with more steps than their replacements restore."""

    def wake(worker: Worker) -> None:
        worker.is_lost = False
        if has_lost_events:
            worker.membership.latest_rollback = None
            run.lost_rollbacks = run.events(WorkerRolledBack)
            for event in run.lost_rollbacks:
                if event in worker.inbox:
                    worker.inbox.remove(event)
        run.min_nodes = size  # The replacements wait for this worker.

    def miss_rollback(worker: Worker) -> None:
        peers = run.workers[1:size]
        worker.is_lost = True
        worker.freeze()
        run.scheduler.whenever(
            lambda: worker.is_lost and all(peer.outcome for peer in peers),
            lambda: wake(worker),
            100,
        )

    run = Run(seed, size, steps=6).after(4, "a", miss_rollback).after(4, "b", make_faulty)
    run.play()
    assert not any(event.memory for event in run.events(CheckpointRestored))
    assert run.restored == [0, 3]


def test_joiner_that_has_passed_an_audit_is_not_blamed_for_its_faulty_peer(seed: int) -> None:
    run = Run(seed, size=1).after(1, "a", join).after(1, "a", wait_for_generation)
    run.after(4, "a", make_faulty).play()
    assert (run.outcomes, diverged(run)) == (["Diverged", "Diverged", FINISHED], [])


# -------------------------------------------------------------------------------- The main process


def test_successor_of_a_hand_written_loop_takes_over_before_the_next_handshake(seed: int) -> None:
    def take_over(worker: Worker) -> None:
        assert not worker.membership.is_main
        run.workers[0].kill()
        wait_for_generation(worker)
        assert worker.membership.is_main

    run = Run(seed, size=2, steps=3).after(2, "b", take_over)
    assert run.play().outcomes == ["killed", FINISHED]


def test_hand_written_loop_keeps_its_main_process_when_the_order_changes(seed: int) -> None:
    run = Run(seed, is_erratic=True).after(1, "a", join).after(3, "b", Worker.reset_link).play()
    first = run.events(WorldChanged)[0].members[0].worker
    assert [worker.name for worker in run.workers if worker.membership.is_main] == [first]


def test_only_the_main_process_decides_and_runs_the_rest_of_the_script(seed: int) -> None:
    run = Run(seed, steps=2, has_trainer=True).play()
    assert [name for _, name in run.decided] == ["a"] * 5
    assert run.outcomes == [FINISHED, "left", "left"]


def test_trainer_needs_no_handshake_and_computes_each_batch_once(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = []
    handshake = RingCore._handshake

    def record(core: RingCore, *args: Any, **details: Any) -> Any:
        steps.append(core.position.step)
        return handshake(core, *args, **details)

    monkeypatch.setattr(RingCore, "_handshake", record)
    assert not Run(seed, steps=4, has_trainer=True).play().recomputed
    assert set(steps) == {0, 4}


def test_death_in_an_evaluation_repeats_only_the_batches_of_that_worker() -> None:
    for moments in range(1, 30):
        run = Run(0, steps=1, has_trainer=True).after(1, "b", delayed(moments, Worker.kill)).play()
        killed = [worker.name for worker in run.workers if worker.outcome == "killed"]
        # A peer that has missed the last exchange with that worker computes that round again.
        repeated = [names for names in run.recomputed if names[0] not in killed]
        assert len(repeated) <= 1, run.recomputed


def test_main_process_keeps_its_role_when_its_predecessor_returns(seed: int) -> None:
    run = Run(seed, steps=8, has_trainer=True, is_erratic=True).after(2, "a", restart).play()
    later = {name for key, name in run.decided if not key.startswith(("1/", "2/"))}
    assert later in ({"b"}, {"c"})


def test_trainer_that_is_evicted_between_two_steps_restarts(seed: int) -> None:
    def lose_contact(worker: Worker) -> None:
        worker.freeze()
        wait_for_generation(worker)

    run = Run(seed, steps=3, min_nodes=3, has_trainer=True).after(1, "b", lose_contact).play()
    assert run.outcomes == [FINISHED, "restarted", "left", "left"]


@pytest.mark.parametrize("key", ["1/save", "rest of the script"])
def test_successor_repeats_the_work_in_which_the_main_process_died(seed: int, key: str) -> None:
    run = Run(seed, steps=2, has_trainer=True, fatal_decision=key).play()
    assert [name for decided, name in run.decided if decided == key] == ["a", "b"]
