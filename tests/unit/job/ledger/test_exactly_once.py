"""Tests that the sample ledger accepts valid histories and reports each injected fault with its
records.
"""

from __future__ import annotations

import dataclasses
import json

import msgspec
import pytest

from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    OrderDrawn,
    Range,
    RunConfiguration,
    StepsCommitted,
)
from reknit.events.common import Order
from reknit.job.ledger.exactly_once import Proof
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.sampling.sample_order import ENDLESS, IndexedSchedule
from support.services.history import chain_of, member, registered, world
from support.services.ledger_records import TERMS, baseline_events, read_with, verify


def replaced(events: list[Event], step: int, **change: object) -> list[Event]:
    at = step + 4
    record = events[at]
    assert isinstance(record, StepsCommitted)
    assert record.first == step
    return [*events[:at], msgspec.structs.replace(record, **change), *events[at + 1 :]]


def test_failure_free_run_is_verified() -> None:
    proof = verify(baseline_events())
    assert proof.ok, proof.text()
    assert (proof.steps, proof.samples, proof.generations, proof.rollbacks) == (10, 100, 1, 0)
    assert [(e.steps, e.samples, e.is_exactly_once) for e in proof.epochs] == [
        (5, 50, True),
        (5, 50, True),
    ]
    assert "every sample was used in exactly one committed step" in proof.text()


def test_proof_serializes_to_json() -> None:
    plain = json.loads(json.dumps(verify(baseline_events()).to_dict()))
    assert plain["ok"] is True
    assert {
        "run",
        "epochs",
        "steps",
        "samples",
        "rollbacks",
        "generations",
        "computed_again",
        "problems",
    } <= set(plain)


def test_unfinished_run_is_verified_up_to_last_commit() -> None:
    proof = verify(baseline_events(finish=False, steps=7))
    assert proof.ok
    assert [e.is_exactly_once for e in proof.epochs] == [True, False]
    assert proof.missing == "steps 7..9 are not committed yet"


def test_empty_log_is_reported() -> None:
    assert verify([]).text() == "the event log has no runs"


def test_missing_steps_are_reported() -> None:
    events = baseline_events()
    proof = verify(events[:8] + events[10:])
    assert proof.problems == ("no record of steps 4..5, although step 6 is committed",)


def test_completed_run_fails_verification_when_last_step_is_missing() -> None:
    events = baseline_events()
    proof = verify([*events[:-2], events[-1]])
    assert proof.problems == ("the run completed, but there is no record of steps 9..9",)


def test_script_may_leave_the_loop_one_step_early() -> None:
    proof = verify(baseline_events(steps=9))
    assert proof.ok
    assert proof.missing == "steps 9..9 were never run: the script left the loop early"


def test_early_exit_from_loop_is_reported() -> None:
    proof = verify(
        [
            *baseline_events(finish=False, steps=6),
            JobFinished(run="r1", outcome="completed", step=6),
        ]
    )
    assert proof.ok
    assert proof.missing == "steps 6..9 were never run: the script left the loop early"


@pytest.mark.parametrize(
    ("ranges", "text"),
    [
        ((("a", 0, 2), ("b", 1, 4)), "slots 1..1 are assigned to both a and b"),
        ((("a", 0, 1), ("b", 2, 4)), "slots 1..1 are not assigned to any worker"),
        ((("a", 0, 2),), "slots 2..3 are not assigned to any worker"),
        ((("a", 0, 5),), "slots 4..4 do not exist; a step has 4 slots"),
        ((("b", 2, 4), ("a", 0, 2)), "slots 0..1 are not assigned to any worker"),
        ((), "slots 0..3 are not assigned to any worker"),
    ],
)
def test_invalid_slot_coverage_is_reported(
    ranges: tuple[tuple[str, int, int], ...], text: str
) -> None:
    wrong = tuple(Range(worker=w, first=a, end=b) for w, a, b in ranges)
    proof = verify(replaced(baseline_events(), 3, ranges=wrong))
    assert proof.problems[0] == f"record 8 (step 3, generation 1): {text}"
    assert "no record of step 3, although step 4 is committed" in proof.problems


def test_conflict_names_both_records() -> None:
    events = baseline_events()
    other = msgspec.structs.replace(events[7], chains=(99,))
    proof = verify([*events[:-1], other, events[-1]])
    assert len(proof.problems) == 1
    assert (
        "step 3 is recorded twice with the same workers but different results" in proof.problems[0]
    )
    assert "record 8 (generation 1, a 0..1, b 2..3" in proof.problems[0]
    assert "record 15 (generation 1" in proof.problems[0]


def test_identical_records_are_deduplicated() -> None:
    events = baseline_events()
    proof = verify([*events[:9], events[8], events[7], *events[9:]])
    assert proof.ok
    assert proof.duplicates == 2


def test_empty_and_split_ranges_do_not_change_ownership() -> None:
    events = baseline_events()
    record = events[6]
    other = (
        Range(worker="a", first=0, end=1),
        Range(worker="a", first=1, end=2),
        Range(worker="s", first=2, end=2),
        Range(worker="b", first=2, end=4),
    )
    assert verify([*events[:7], msgspec.structs.replace(record, ranges=other), *events[7:]]).ok


def test_step_may_be_recomputed_after_its_workers_are_lost() -> None:
    events = baseline_events()
    again = msgspec.structs.replace(
        events[9], generation=2, ranges=(Range(worker="b", first=0, end=4),), computed_again=4
    )
    rest = [
        msgspec.structs.replace(e, generation=2) if isinstance(e, StepsCommitted) else e
        for e in events[10:]
    ]
    proof = verify([*events[:10], again, *rest])
    assert proof.ok, proof.text()
    assert proof.computed_again == 4
    # Two different records for one step in the same generation are a conflict.
    assert not verify([*events[:10], msgspec.structs.replace(again, generation=1), *events[10:]]).ok


def test_restore_discards_steps_after_checkpoint() -> None:
    events = baseline_events(finish=False, steps=8)
    restored = CheckpointRestored(
        run="r1", checkpoint="c5", step=5, worker="c", generation=2, chain=chain_of(4)
    )
    again = [
        StepsCommitted(
            run="r1",
            first=s,
            last=s,
            generation=2,
            ranges=(Range(worker="c", first=0, end=4),),
            slots=4,
            chains=(s + 1000,),
        )
        for s in range(5, 10)
    ]
    zombie = msgspec.structs.replace(events[-1], first=8, last=8, chains=(chain_of(8),))
    end = JobFinished(run="r1", outcome="completed", step=10)
    for log in (
        [*events, restored, *again, end],
        [*events, restored, again[0], zombie, *again[1:], end],
    ):
        proof = verify(log)
        assert proof.ok, proof.text()
        assert (proof.rollbacks, proof.lost_steps, proof.steps) == (1, 3, 10)
        assert "1 rollback" in proof.text()
        assert "no recorded step was lost" in dataclasses.replace(proof, lost_steps=0).text()
    # The first record after the rollback may arrive before the restore event.
    proof = verify([*events, again[0], restored, *again[1:], end])
    assert proof.ok, proof.text()


def test_restore_with_mismatched_hash_is_reported() -> None:
    restored = CheckpointRestored(
        run="r1", checkpoint="c5", step=5, worker="c", generation=2, chain=1
    )
    proof = verify([*baseline_events(finish=False, steps=8), restored])
    assert "loaded checkpoint c5 at step 5" in proof.problems[0]


@pytest.mark.parametrize("more_epochs", [0, 3])
def test_resumed_run_continues_history_of_earlier_run(more_epochs: int) -> None:
    events = baseline_events(finish=False, steps=8)
    terms = msgspec.structs.replace(TERMS, epochs=TERMS.epochs + more_epochs)
    events.append(JobFinished(run="r1", outcome="stopped", step=8))
    events += [JobSubmitted(run="r2", script="t.py"), registered("c", terms, run="r2")]
    events.append(world(2, member("c"), run="r2"))
    events.append(
        CheckpointRestored(
            run="r2", checkpoint="c5", step=5, worker="c", generation=2, chain=chain_of(4)
        )
    )
    for s in range(5, 10):
        ranges = (Range(worker="c", first=0, end=4),)
        events.append(
            StepsCommitted(
                run="r2",
                first=s,
                last=s,
                generation=2,
                ranges=ranges,
                slots=4,
                chains=(chain_of(s),),
            )
        )
    if not more_epochs:
        events.append(JobFinished(run="r2", outcome="completed", step=10))
    proof = verify(events)
    assert proof.ok, proof.text()
    assert (proof.run, proof.steps) == ("r2", 10)
    assert read_with(1, events) == (proof, 2), (
        "the rolling hash before the checkpoint was evicted, so the event log must be read twice"
    )
    # The first steps cannot be verified without the records of the earlier run.
    assert verify([e for e in events if getattr(e, "run", "r2") == "r2"]).unverified == "steps 0..4"


@pytest.mark.parametrize("lost", [3, 10])
def test_steps_before_the_first_record_are_not_verified(lost: int) -> None:
    events = baseline_events()
    proof = verify(events[:4] + events[4 + lost :])
    assert not proof.problems
    assert not proof.ok
    assert proof.text().startswith(f"run r1: steps 0..{lost - 1} not verified")
    assert proof.steps == 10 - lost


def test_lost_first_records_do_not_excuse_a_later_gap() -> None:
    events = baseline_events()
    proof = verify(events[:4] + events[6:8] + events[9:])
    assert proof.problems == ("no record of step 4, although step 5 is committed",)


@pytest.mark.parametrize(("step", "verified"), [(7, 7), (10, 10), (7, 4)])
def test_checkpoint_proves_earlier_steps_when_event_log_is_new(step: int, verified: int) -> None:
    events = baseline_events()
    restored = CheckpointRestored(
        run="r1",
        checkpoint="r0-1",
        step=step,
        worker="a",
        generation=1,
        chain=1,
        verified_steps=verified,
    )
    proof = verify([*events[:4], restored, *events[4 + step :]])
    if verified < step:
        assert proof.unverified == "steps 4..6"
        return
    assert proof.ok, proof.text()
    assert (proof.steps, proof.from_checkpoint, proof.samples) == (10, step, 100)
    assert "every sample was used in exactly one committed step per epoch" in proof.text()


def test_state_loaded_by_script_is_reported() -> None:
    events = [JobSubmitted(run="r1", script="t.py"), registered("c", TERMS), world(1, member("c"))]
    events.append(CheckpointRestored(run="r1", checkpoint="", step=5, worker="c", generation=1))
    ranges = (Range(worker="c", first=0, end=4),)
    events += [
        StepsCommitted(
            run="r1", first=s, last=s, generation=1, ranges=ranges, slots=4, chains=(chain_of(s),)
        )
        for s in range(5, 10)
    ]
    proof = verify([*events, JobFinished(run="r1", outcome="completed", step=10)])
    assert proof.ok, proof.text()
    assert proof.steps == 5
    assert proof.missing == "the first 5 steps come from a state that the script loaded itself"


def test_configuration_of_rejected_worker_is_ignored() -> None:
    events = baseline_events()
    wrong = registered("x", msgspec.structs.replace(TERMS, samples=51, slots=3))
    assert verify([events[0], wrong, *events[1:]]).ok


def test_records_past_last_step_or_before_configuration_are_reported() -> None:
    far = msgspec.structs.replace(baseline_events()[4], first=2**40, last=2**40)
    assert "beyond the run's last step 9" in verify([*baseline_events(), far]).problems[0]
    assert verify([far]).problems == ("record 1 precedes the first worker's run configuration",)


def test_record_that_reaches_a_new_log_before_the_registrations_is_verified() -> None:
    events = baseline_events()
    first = next(event for event in events if isinstance(event, StepsCommitted))
    events.remove(first)
    proof = verify([first, *events])
    assert proof.ok, proof.text()
    assert proof.steps == verify(baseline_events()).steps


def test_problem_list_is_truncated() -> None:
    events = [e for e in baseline_events() if not isinstance(e, StepsCommitted)]
    bad = [msgspec.structs.replace(baseline_events()[4], ranges=()) for _ in range(100)]
    proof = verify([*events[:-1], *bad])
    assert proof.text().count("PROBLEM") == 21
    assert proof.text().endswith("and 80 more")
    assert "VERIFICATION FAILED, 100 problems" in proof.text()


def test_verification_scales_to_100000_steps() -> None:
    terms = RunConfiguration(slots=4, micro_batch=1, samples=4000, epochs=100, seed=1)
    schedule = IndexedSchedule(4000, 1, 4, 100, 1)
    events: list[Event] = [registered("a", terms)]
    ranges = split(4, ["a", "b"])
    for first in range(0, schedule.steps, 20):
        chains = tuple(range(first + 1, first + 21))
        events.append(
            StepsCommitted(
                run="r1",
                first=first,
                last=first + 19,
                generation=1,
                ranges=ranges,
                slots=4,
                chains=chains,
            )
        )
    proof = verify(events)
    assert proof.ok
    assert proof.steps == 100_000
    assert "epochs 1..100: 100 verified, 4000 samples each" in proof.text()
    assert {e.method for e in proof.epochs} == {"order"}


@pytest.mark.parametrize(
    ("micro_batch", "slots", "resume_step"),
    [(6, 2, 3), (3, 2, 6), (6, 4, -1), (12, 1, 3), (2, 3, 6)],
)
def test_run_resumed_with_different_batch_size_is_verified(
    micro_batch: int, slots: int, resume_step: int
) -> None:
    """The first run completes three steps of 12 samples, and the second run continues with another
    batch shape.
    """
    schedule = IndexedSchedule(50, micro_batch, slots, 2, 7)
    if resume_step < 0:
        with pytest.raises(UsageError):
            schedule.resume_step(IndexedSchedule(50, 3, 4, 2, 7), 3)
        return
    terms = msgspec.structs.replace(TERMS, micro_batch=micro_batch, slots=slots)
    events = [
        *baseline_events(finish=False, steps=3),
        JobFinished(run="r1", outcome="stopped", step=3),
    ]
    events += [
        JobSubmitted(run="r2", script="t.py"),
        registered("a", terms, run="r2"),
        world(2, member("a"), run="r2"),
    ]
    restored = CheckpointRestored(
        run="r2",
        checkpoint="r1-1",
        step=resume_step,
        worker="a",
        generation=2,
        chain=chain_of(2),
        counted=3,
    )
    events.append(restored)
    events += [
        StepsCommitted(
            run="r2",
            first=step,
            last=step,
            generation=2,
            ranges=split(slots, ["a"]),
            slots=slots,
            chains=(step + 99,),
        )
        for step in range(resume_step, schedule.steps)
    ]
    events.append(JobFinished(run="r2", outcome="completed", step=schedule.steps))
    proof = verify(events)
    assert proof.ok, proof.text()
    assert [(e.samples, e.is_exactly_once) for e in proof.epochs] == [(50, True), (50, True)]
    assert read_with(1, events)[0] == proof

    # After a change of the batch size, only the last inherited hash belongs to a step boundary.
    for step, has_hash in ((resume_step, True), (1, resume_step == 3)):
        wrong = msgspec.structs.replace(restored, step=step, generation=3, chain=1)
        assert ("rolling hash" in verify([*events[:-1], wrong]).text()) == has_hash


def verify_run(
    terms: RunConfiguration, steps: int, *orders: OrderDrawn, finish: bool = True
) -> Proof:
    """Verify a single-worker run with the given run configuration and sampler orders."""
    events: list[Event] = [
        JobSubmitted(run="r1", script="t.py"),
        registered("a", terms),
        world(1, member("a")),
    ]
    for step in range(steps):
        ranges = split(terms.slots, ["a"])
        chains = (chain_of(step),)
        events.append(
            StepsCommitted(
                run="r1",
                first=step,
                last=step,
                generation=1,
                ranges=ranges,
                slots=terms.slots,
                chains=chains,
                orders=() if step else orders,
            )
        )
    return verify(
        [*events, JobFinished(run="r1", outcome="completed", step=steps)] if finish else events
    )


# Three steps per epoch.
DRAWN = RunConfiguration(
    slots=4, micro_batch=3, samples=50, epochs=2, seed=7, order=Order.CUSTOM_SAMPLER, batches=10
)


def order_drawn(epoch: int, samples: int = 50, distinct: int = 50, digest: int = 5) -> OrderDrawn:
    return OrderDrawn(
        run="r1",
        epoch=epoch,
        worker="a",
        digest=digest,
        batches=10,
        samples=samples,
        distinct=distinct,
    )


@pytest.mark.parametrize(
    ("orders", "claim", "how"),
    [
        (
            (order_drawn(0), order_drawn(1)),
            "every sample was used in exactly one",
            ["drawn", "drawn"],
        ),
        (
            (order_drawn(0, 30, 30), order_drawn(1, 30, 30)),
            "every sample from the sampler was used in exactly one",
            ["drawn", "drawn"],
        ),
        (
            (order_drawn(0), order_drawn(1, 50, 31)),
            "every micro-batch from the sampler was used in exactly one",
            ["drawn", "repeated"],
        ),
        (
            (order_drawn(0),),
            "every micro-batch from the sampler was used in exactly one",
            ["drawn", "unreported"],
        ),
    ],
)
def test_claim_for_custom_sampler_depends_on_reported_orders(
    orders: tuple[OrderDrawn, ...], claim: str, how: list[str]
) -> None:
    proof = verify_run(DRAWN, 6, *orders)
    assert proof.ok, proof.text()
    assert claim in proof.text()
    assert [epoch.method for epoch in proof.epochs] == how


def test_different_orders_for_one_epoch_conflict() -> None:
    assert (
        "different orders for epoch 1"
        in verify_run(DRAWN, 6, order_drawn(0), order_drawn(1), order_drawn(0, digest=6)).text()
    )


def test_samples_skipped_by_drop_last_are_reported() -> None:
    proof = verify_run(
        RunConfiguration(slots=4, micro_batch=3, samples=50, epochs=1, seed=7, dropped_samples=2), 4
    )
    assert proof.ok, proof.text()
    assert (proof.samples, proof.epochs[0].is_exactly_once) == (48, True)
    assert (
        "every sample (except the 2 per epoch that drop_last skips) was used in exactly one"
        in proof.text()
    )


def test_generated_and_streamed_data_are_verified() -> None:
    draws = verify_run(
        RunConfiguration(
            slots=4, micro_batch=1, samples=24, epochs=1, seed=7, order=Order.GENERATED
        ),
        6,
    )
    assert draws.ok
    assert (
        "every generated micro-batch was used in exactly one committed step per epoch"
        in draws.text()
    )
    terms = RunConfiguration(
        slots=4, micro_batch=3, samples=1, epochs=2, seed=7, order=Order.STREAM, batches=4 * ENDLESS
    )
    stream = verify_run(terms, 9)
    assert stream.ok, stream.text()
    assert "every micro-batch of each stream partition was used in exactly one" in stream.text()
    unfinished = verify_run(terms, 9, finish=False)
    assert unfinished.missing == ""
    assert "stream partition so far was used in exactly one" in unfinished.text()


def test_partial_epoch_excludes_sample_that_last_step_borrows() -> None:
    terms = RunConfiguration(slots=1, micro_batch=4, samples=9, epochs=1, seed=7)
    assert verify_run(terms, 2, finish=False).samples == 4 + 3


def test_resumed_run_inherits_steps_that_script_loaded() -> None:
    events = baseline_events(finish=False, steps=8)
    loaded = CheckpointRestored(run="r1", checkpoint="", step=5, worker="a", generation=1)
    resumed = CheckpointRestored(
        run="r2", checkpoint="c8", step=8, worker="c", generation=2, chain=chain_of(7)
    )
    proof = verify([*events[:4], loaded, *events[9:], registered("c", TERMS, run="r2"), resumed])
    assert proof.ok, proof.text()
    assert (proof.run, proof.steps) == ("r2", 3)


@pytest.mark.parametrize("has_gap", [False, True])
@pytest.mark.parametrize("verified_steps", [0, 5])
def test_batch_size_change_reports_only_real_gaps(verified_steps: int, has_gap: bool) -> None:
    events = baseline_events(finish=False, steps=8)
    checkpoint = "c5" if verified_steps else ""
    loaded = CheckpointRestored(
        run="r1",
        checkpoint=checkpoint,
        step=5,
        worker="a",
        generation=1,
        verified_steps=verified_steps,
    )
    terms = msgspec.structs.replace(TERMS, micro_batch=2 * TERMS.micro_batch)
    resumed = CheckpointRestored(
        run="r2",
        checkpoint="c7",
        step=4,
        counted=7,
        worker="c",
        generation=2,
        chain=chain_of(6),
    )
    record = msgspec.structs.replace(events[-1], run="r2", first=4, last=4, generation=2)
    recorded = events[10:] if has_gap else events[9:]
    proof = verify(
        [*events[:4], loaded, *recorded, registered("c", terms, run="r2"), resumed, record]
    )
    assert proof.ok != has_gap, proof.text()
