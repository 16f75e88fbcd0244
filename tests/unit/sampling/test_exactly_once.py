"""The ledger accepts every honest history and refuses each planted fault, naming the records."""

from __future__ import annotations

import dataclasses
import json

import msgspec
import pytest

from reknit.events import CheckpointRestored, Event, JobFinished, JobSubmitted, OrderDrawn, Range, StepsCommitted, Terms
from reknit.ledger.exactly_once import verify
from reknit.ledger.report import Proof
from reknit.runtime.errors import UsageError
from reknit.sampling.micro_batch_assignment import split
from reknit.sampling.sample_order import ENDLESS, SampleSchedule
from support.services.history import chain_of, member, registered, world
from support.services.ledger_records import TERMS, calm, read_with


def replaced(events: list[Event], step: int, **change: object) -> list[Event]:
    at = step + 4
    record = events[at]
    assert isinstance(record, StepsCommitted)
    assert record.first == step
    return [*events[:at], msgspec.structs.replace(record, **change), *events[at + 1 :]]


def test_a_calm_run_is_proved() -> None:
    proof = verify(calm())
    assert proof.ok, proof.text()
    assert (proof.steps, proof.samples, proof.generations, proof.rollbacks) == (10, 100, 1, 0)
    assert [(e.steps, e.samples, e.once) for e in proof.epochs] == [(5, 50, True), (5, 50, True)]
    assert "every sample in exactly one committed step" in proof.text()


def test_the_dict_is_json_and_holds_what_the_command_line_shows() -> None:
    plain = json.loads(json.dumps(verify(calm()).to_dict()))
    assert plain["ok"] is True
    assert {"run", "epochs", "steps", "samples", "rollbacks", "generations", "computed_again", "problems"} <= set(plain)


def test_a_run_that_goes_on_is_proved_as_far_as_it_is() -> None:
    proof = verify(calm(finish=False, steps=7))
    assert proof.ok
    assert [e.once for e in proof.epochs] == [True, False]
    assert proof.missing == "steps 7..9 are not committed yet"


def test_an_empty_log_holds_no_run_and_another_run_is_an_error() -> None:
    assert verify([]).text() == "the log holds no run"
    with pytest.raises(UsageError, match="no run 'other'"):
        verify(calm(), run="other")


def test_a_missing_step_is_named() -> None:
    events = calm()
    proof = verify(events[:8] + events[10:])
    assert proof.problems == ("no record of steps 4..5, although step 6 is committed",)


def test_a_completed_run_without_its_end_is_not_proved() -> None:
    events = calm()
    proof = verify([*events[:-2], events[-1]])
    assert proof.problems == ("the run completed, but there is no record of steps 9..9",)


def test_a_script_that_leaves_the_loop_early_is_told_as_that() -> None:
    proof = verify([*calm(finish=False, steps=6), JobFinished(run="r1", outcome="completed", step=6)])
    assert proof.ok
    assert proof.missing == "steps 6..9 were never run: the script left the loop early"


@pytest.mark.parametrize(
    ("ranges", "text"),
    [
        ((("a", 0, 2), ("b", 1, 4)), "slots 1..1 are in two ranges, of a and b"),
        ((("a", 0, 1), ("b", 2, 4)), "slots 1..1 are in no range"),
        ((("a", 0, 2),), "slots 2..3 are in no range"),
        ((("a", 0, 5),), "slots 4..4 do not exist, a step has 4"),
        ((("b", 2, 4), ("a", 0, 2)), "slots 0..1 are in no range"),
        ((), "slots 0..3 are in no range"),
    ],
)
def test_wrong_coverage_is_told_in_words(ranges: tuple[tuple[str, int, int], ...], text: str) -> None:
    wrong = tuple(Range(worker=w, first=a, end=b) for w, a, b in ranges)
    proof = verify(replaced(calm(), 3, ranges=wrong))
    assert proof.problems[0] == f"record 8 (step 3, generation 1): {text}"
    assert "no record of step 3, although step 4 is committed" in proof.problems


def test_a_contradiction_names_both_records() -> None:
    events = calm()
    other = msgspec.structs.replace(events[7], chains=(99,))
    proof = verify([*events[:-1], other, events[-1]])
    assert len(proof.problems) == 1
    assert "step 3 is told twice and differently (the same owners but other results)" in proof.problems[0]
    assert "record 8 (generation 1, a 0..1, b 2..3" in proof.problems[0]
    assert "record 15 (generation 1" in proof.problems[0]


def test_equal_records_are_one() -> None:
    events = calm()
    proof = verify([*events[:9], events[8], events[7], *events[9:]])
    assert proof.ok
    assert proof.duplicates == 2


def test_empty_ranges_of_spares_and_split_ranges_of_one_worker_are_the_same_owners() -> None:
    events = calm()
    record = events[6]
    other = (
        Range(worker="a", first=0, end=1),
        Range(worker="a", first=1, end=2),
        Range(worker="s", first=2, end=2),
        Range(worker="b", first=2, end=4),
    )
    assert verify([*events[:7], msgspec.structs.replace(record, ranges=other), *events[7:]]).ok


def test_a_result_lost_with_all_who_had_it_is_computed_again() -> None:
    events = calm()
    again = msgspec.structs.replace(
        events[9], generation=2, ranges=(Range(worker="b", first=0, end=4),), computed_again=4
    )
    rest = [msgspec.structs.replace(e, generation=2) if isinstance(e, StepsCommitted) else e for e in events[10:]]
    proof = verify([*events[:10], again, *rest])
    assert proof.ok, proof.text()
    assert proof.computed_again == 4
    # the same in one generation is two truths at once
    assert not verify([*events[:10], msgspec.structs.replace(again, generation=1), *events[10:]]).ok
    # unless its ring was closed over the dead in between
    assert verify([*events[:10], msgspec.structs.replace(again, generation=1, dead=1), *events[10:]]).ok


def test_a_restore_gives_up_what_came_after_the_checkpoint() -> None:
    events = calm(finish=False, steps=8)
    restored = CheckpointRestored(run="r1", checkpoint="c5", step=5, worker="c", generation=2, chain=chain_of(4))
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
    for log in ([*events, restored, *again, end], [*events, restored, again[0], zombie, *again[1:], end]):
        proof = verify(log)
        assert proof.ok, proof.text()
        assert (proof.rollbacks, proof.lost_steps, proof.steps) == (1, 3, 10)
        assert "1 rollback" in proof.text()
        assert "no recorded step was lost" in dataclasses.replace(proof, lost_steps=0).text()
    # the new line's first record is heard before the restore
    proof = verify([*events, again[0], restored, *again[1:], end])
    assert proof.ok, proof.text()


def test_a_restore_with_another_chain_than_the_ledger_is_a_problem() -> None:
    restored = CheckpointRestored(run="r1", checkpoint="c5", step=5, worker="c", generation=2, chain=1)
    proof = verify([*calm(finish=False, steps=8), restored])
    assert "takes up checkpoint c5 at step 5" in proof.problems[0]


@pytest.mark.parametrize("more_epochs", [0, 3])
def test_a_later_run_that_resumes_goes_on_with_the_line_of_the_earlier_run(more_epochs: int) -> None:
    events = calm(finish=False, steps=8)
    terms = msgspec.structs.replace(TERMS, epochs=TERMS.epochs + more_epochs)
    events.append(JobFinished(run="r1", outcome="stopped", step=8))
    events += [JobSubmitted(run="r2", script="t.py"), registered("c", terms, run="r2")]
    events.append(world(2, member("c"), run="r2"))
    events.append(CheckpointRestored(run="r2", checkpoint="c5", step=5, worker="c", generation=2, chain=chain_of(4)))
    for s in range(5, 10):
        ranges = (Range(worker="c", first=0, end=4),)
        events.append(
            StepsCommitted(run="r2", first=s, last=s, generation=2, ranges=ranges, slots=4, chains=(chain_of(s),))
        )
    if not more_epochs:
        events.append(JobFinished(run="r2", outcome="completed", step=10))
    proof = verify(events)
    assert proof.ok, proof.text()
    assert (proof.run, proof.steps) == ("r2", 10)
    assert read_with(1, events) == (proof, 2), "the chain before the checkpoint was forgotten"
    assert verify(events, run="r1").steps == 8
    # without the earlier run's records the first steps cannot be proved
    assert verify([e for e in events if getattr(e, "run", "r2") == "r2"]).problems == (
        "no record of steps 0..4, although step 5 is committed: the log begins there, and what was before it is lost",
    )


def test_a_run_that_goes_on_from_a_file_of_the_scripts_own_says_so() -> None:
    events = [JobSubmitted(run="r1", script="t.py"), registered("c", TERMS), world(1, member("c"))]
    events.append(CheckpointRestored(run="r1", checkpoint="", step=5, worker="c", generation=1))
    ranges = (Range(worker="c", first=0, end=4),)
    events += [
        StepsCommitted(run="r1", first=s, last=s, generation=1, ranges=ranges, slots=4, chains=(chain_of(s),))
        for s in range(5, 10)
    ]
    proof = verify([*events, JobFinished(run="r1", outcome="completed", step=10)])
    assert proof.ok, proof.text()
    assert proof.steps == 5
    assert proof.missing == "the 5 steps before were in the state that the script has loaded itself"


def test_terms_of_a_refused_worker_do_not_count() -> None:
    events = calm()
    wrong = registered("x", msgspec.structs.replace(TERMS, samples=51, slots=3))
    assert verify([events[0], wrong, *events[1:]]).ok


def test_records_beyond_the_run_and_before_any_terms_are_problems() -> None:
    far = msgspec.structs.replace(calm()[4], first=2**40, last=2**40)
    assert "beyond the run's last step 9" in verify([*calm(), far]).problems[0]
    assert verify([far]).problems == ("record 1 comes before any worker told its terms",)


def test_one_problem_does_not_hide_in_a_thousand() -> None:
    events = [e for e in calm() if not isinstance(e, StepsCommitted)]
    bad = [msgspec.structs.replace(calm()[4], ranges=()) for _ in range(100)]
    proof = verify([*events[:-1], *bad])
    assert len(proof.problems) == 21
    assert proof.problems[-1] == "and 80 more"


def test_a_hundred_thousand_steps_take_a_moment_and_little_memory() -> None:
    terms = Terms(slots=4, micro_batch=1, samples=4000, epochs=100, seed=1)
    course = SampleSchedule(4000, 1, 4, 100, 1)
    events: list[Event] = [registered("a", terms)]
    ranges = split(4, ["a", "b"])
    for first in range(0, course.steps, 20):
        chains = tuple(range(first + 1, first + 21))
        events.append(
            StepsCommitted(run="r1", first=first, last=first + 19, generation=1, ranges=ranges, slots=4, chains=chains)
        )
    proof = verify(events)
    assert proof.ok
    assert proof.steps == 100_000
    assert "epochs 1..100: 100 proved, 4000 samples each, once" in proof.text()
    assert {e.how for e in verify(events, most_counted=0).epochs} == {"order"}


@pytest.mark.parametrize(("micro_batch", "slots", "there"), [(6, 2, 3), (3, 2, 6), (6, 4, -1), (12, 1, 3), (2, 3, 6)])
def test_a_run_that_goes_on_with_other_batches_is_proved(micro_batch: int, slots: int, there: int) -> None:
    """Three steps of 12 samples are done of the first epoch; the rest of the run takes other steps."""
    course = SampleSchedule(50, micro_batch, slots, 2, 7)
    if there < 0:
        with pytest.raises(UsageError):
            course.after(SampleSchedule(50, 3, 4, 2, 7), 3)
        return
    terms = msgspec.structs.replace(TERMS, micro_batch=micro_batch, slots=slots)
    events = [*calm(finish=False, steps=3), JobFinished(run="r1", outcome="stopped", step=3)]
    events += [JobSubmitted(run="r2", script="t.py"), registered("a", terms, run="r2"), world(2, member("a"), run="r2")]
    restored = CheckpointRestored(
        run="r2", checkpoint="r1-1", step=there, worker="a", generation=2, chain=chain_of(2), counted=3
    )
    events.append(restored)
    events += [
        StepsCommitted(
            run="r2", first=step, last=step, generation=2, ranges=split(slots, ["a"]), slots=slots, chains=(step + 99,)
        )
        for step in range(there, course.steps)
    ]
    events.append(JobFinished(run="r2", outcome="completed", step=course.steps))
    proof = verify(events)
    assert proof.ok, proof.text()
    assert [(e.samples, e.once) for e in proof.epochs] == [(50, True), (50, True)]
    assert read_with(1, events)[0] == proof


def of_kind(terms: Terms, steps: int, *orders: OrderDrawn, finish: bool = True) -> Proof:
    """What is proved of a run of one worker over other data."""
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
    return verify([*events, JobFinished(run="r1", outcome="completed", step=steps)] if finish else events)


DRAWN = Terms(slots=4, micro_batch=3, samples=50, epochs=2, seed=7, order="drawn", batches=10)  # 3 steps an epoch


def drew(epoch: int, samples: int = 50, distinct: int = 50, digest: int = 5) -> OrderDrawn:
    return OrderDrawn(run="r1", epoch=epoch, worker="a", digest=digest, batches=10, samples=samples, distinct=distinct)


@pytest.mark.parametrize(
    ("told", "claim", "how"),
    [
        ((drew(0), drew(1)), "every sample in exactly one", ["drawn", "drawn"]),
        ((drew(0, 30, 30), drew(1, 30, 30)), "every sample that the sampler gave in exactly one", ["drawn", "drawn"]),
        ((drew(0), drew(1, 50, 31)), "every micro-batch that the sampler gave in exactly one", ["drawn", "repeated"]),
        ((drew(0),), "every micro-batch that the sampler gave in exactly one", ["drawn", "untold"]),
    ],
)
def test_of_a_samplers_order_only_what_was_told_is_claimed(
    told: tuple[OrderDrawn, ...], claim: str, how: list[str]
) -> None:
    proof = of_kind(DRAWN, 6, *told)
    assert proof.ok, proof.text()
    assert claim in proof.text()
    assert [epoch.how for epoch in proof.epochs] == how


def test_two_orders_of_one_epoch_contradict_each_other() -> None:
    assert "another order for epoch 1" in of_kind(DRAWN, 6, drew(0), drew(1), drew(0, digest=6)).text()


def test_samples_that_are_left_out_are_named() -> None:
    proof = of_kind(Terms(slots=4, micro_batch=3, samples=50, epochs=1, seed=7, left_out=2), 4)
    assert proof.ok, proof.text()
    assert (proof.samples, proof.epochs[0].once) == (48, True)
    assert "every sample but the 2 that drop_last leaves out of each epoch in exactly one" in proof.text()


def test_draws_and_streams() -> None:
    draws = of_kind(Terms(slots=4, micro_batch=1, samples=24, epochs=1, seed=7, order="draws"), 6)
    assert draws.ok
    assert "every draw in exactly one committed step, once" in draws.text()
    terms = Terms(slots=4, micro_batch=3, samples=1, epochs=2, seed=7, order="stream", batches=4 * ENDLESS)
    stream = of_kind(terms, 9)
    assert stream.ok, stream.text()
    assert "every micro-batch of each lane of the stream in exactly one" in stream.text()
    going = of_kind(terms, 9, finish=False)
    assert going.missing == ""
    assert "of the stream so far in exactly one" in going.text()
