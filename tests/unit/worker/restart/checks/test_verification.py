"""The verdict on the steps that were repeated after a restart."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reknit.checkpoint.description import Condition
from reknit.job.run.retries import ResumeTestPlan, most_advanced
from reknit.worker.restart.checks.verdict import Comparison, Finding, Severity, judge
from reknit.worker.state.snapshots.parts import StepDigests, Trace
from reknit.worker.state.tensors.rounding import PROJECTION, SUMS

SAME = StepDigests(0)


def trace(**changes: int) -> dict[int, StepDigests]:
    """Return a trace of two steps, whose second step has the given digests."""
    return {5: SAME, 6: SAME._replace(**changes)}


def compare(*traces: Trace) -> Comparison:
    comparison = Comparison()
    for step in traces[0]:
        comparison.add(step, *(one[step] for one in traces))
    return comparison


def verdict(comparisons: list[Comparison], *, deterministic_kernels: bool = True) -> Finding:
    return judge(comparisons, deterministic_kernels=deterministic_kernels)[0]


def test_verdict_claims_only_what_was_compared() -> None:
    found = verdict([Comparison(is_data_order_checked=True)])
    assert found.outcome == "not compared"
    assert "batch contents and step results were not compared" in found.summary
    found = verdict([compare(trace(), trace()), Comparison()])
    assert found.outcome == "verified"
    assert "2 compared steps (up to step 6) on 1 of 2 ranks" in found.summary


def test_identical_next_batch_does_not_verify_the_resume() -> None:
    found = verdict([Comparison(is_next_batch_checked=True)])
    assert found.outcome == "not compared"
    assert "the next batch is identical" in found.summary


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (set(), "differs"),
        ({Condition.DATASET}, "inconclusive"),
        ({Condition.HARDWARE}, "differs"),
    ],
)
def test_other_next_batch_is_excused_only_by_an_accepted_dataset(
    changed: set[Condition], expected: str
) -> None:
    same = Comparison(is_next_batch_checked=True)
    other = replace(same, differing={"next_batch": 8}, changed=changed)
    found = verdict([same, other], deterministic_kernels=False)
    assert found.outcome == expected
    assert "the next batch of rank 1 differs" in found.summary
    assert "unseeded split" in found.summary
    assert changed or "split" in found.explanation.partition("harmless")[0]


def test_most_serious_difference_precedes_earlier_ones() -> None:
    comparison = Comparison(differing={"torch_generators": 5, "weights": 6})
    comparison.reported += [
        Finding(Severity.OBSERVED, "differs", "another order"),
        Finding(Severity.LOST_STEPS, "differs", "a missing epoch"),
    ]
    findings = judge([comparison, comparison], deterministic_kernels=True)
    for finding, subject in zip(findings, ["epoch", "order", "weight", "generator"], strict=True):
        assert subject in finding.summary


@pytest.mark.parametrize("field", StepDigests._fields[: StepDigests._fields.index("has_nan")])
def test_only_different_weights_are_excused_by_nondeterministic_kernels(field: str) -> None:
    comparison = compare(trace(), trace(**{field: 1}))
    assert verdict([comparison]).outcome == "differs"
    expected = "nondeterministic" if field == "weights" else "differs"
    assert verdict([comparison], deterministic_kernels=False).outcome == expected


def rounded(*lengths: float, has_update: bool = True) -> dict[int, StepDigests]:
    """Return a trace whose steps have results of these lengths, in one direction."""
    return {
        step: SAME._replace(
            weights=hash(lengths[:step]),
            has_update=has_update,
            projection=PROJECTION.pack(*[length] * SUMS),
        )
        for step, length in enumerate(lengths, 1)
    }


@pytest.mark.parametrize(
    ("replays", "expected"),
    [
        ([1.04], "verified"),
        ([1.06], "differs"),
        ([0.0], "differs"),
        ([1.1, 1.11, 1.12], "differs"),
        ([1.1, 1.11, 1.14], "nondeterministic"),
        ([1.5, 1.01], "verified"),
    ],
)
def test_margin_and_spread_decide_with_nondeterministic_kernels(
    replays: list[float], expected: str
) -> None:
    comparison = compare(rounded(1.0), *map(rounded, replays))
    assert verdict([comparison], deterministic_kernels=False).outcome == expected


@pytest.mark.parametrize(
    ("first", "has_update", "expected"),
    [(1.001, True, "verified"), (1.001, False, "differs"), (1.0, True, "differs")],
)
def test_steps_are_judged_until_an_update_has_differed(
    first: float, has_update: bool, expected: str
) -> None:
    traces = rounded(1.0, 1.0, has_update=has_update), rounded(first, 2.0, has_update=has_update)
    assert verdict([compare(*traces)], deterministic_kernels=False).outcome == expected


@pytest.mark.parametrize(("last", "expected"), [(1.201, "differs"), (1.3, "nondeterministic")])
def test_momentum_decides_when_the_update_is_noisy(last: float, expected: str) -> None:
    traces = [
        {1: rounded(update)[1]._replace(momentum=rounded(momentum)[1].projection)}
        for update, momentum in [(1.0, 1.0), (1.1, 1.2), (1.2, last)]
    ]
    assert verdict([compare(*traces)], deterministic_kernels=False).outcome == expected


@pytest.mark.parametrize(
    ("recorded", "expected"), [(0, "verified"), (7, "verified"), (8, "differs")]
)
def test_loose_weights_are_compared_if_they_were_recorded(recorded: int, expected: str) -> None:
    comparison = compare(trace(loose_weights=recorded), trace(loose_weights=7))
    assert verdict([comparison]).outcome == expected


def test_shard_with_a_negligible_update_does_not_stop_the_job() -> None:
    comparisons = [compare(rounded(1.0), rounded(1.001)), compare(rounded(0.001), rounded(0.002))]
    assert verdict(comparisons, deterministic_kernels=False).outcome == "verified"


@pytest.mark.parametrize("condition", [Condition.HARDWARE, Condition.DROPOUT_MASKS])
def test_changed_condition_explains_any_deviation(condition: Condition) -> None:
    comparison = replace(compare(rounded(1.0), rounded(2.0)), changed={condition})
    assert verdict([comparison], deterministic_kernels=False).outcome == "inconclusive"


def test_verdict_names_the_earliest_cause() -> None:
    comparisons = [compare(trace(), trace(weights=1)), compare(trace(), trace(weights=1, batch=1))]
    _, _, summary, detail = verdict(comparisons)
    assert "in step 6, the batch of rank 1" in summary
    assert "replay=True" in detail
    assert "data position" in detail


@pytest.mark.parametrize("field", ["weights", "torch_generators"])
def test_verdict_names_the_data_position_when_the_loop_does_not_yield_batches(field: str) -> None:
    """If a loop over a range calls next(iterator), the digests of its batches never differ."""
    _, outcome, _, detail = verdict([compare(trace(), trace(**{field: 1}))])
    assert outcome == "differs"
    assert "data position" in detail


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"weights": 1}, {"weights": 1}, "differs"),
        ({"weights": 1}, {"weights": 2}, "nondeterministic"),
        ({"weights": 1}, {}, "nondeterministic"),
        ({"weights": 1, "learning_rates": 1}, {"weights": 2, "learning_rates": 1}, "differs"),
    ],
)
def test_second_replay_separates_nondeterminism_from_lost_state(
    first: dict, second: dict, expected: str
) -> None:
    comparison = compare(trace(), trace(**first), trace(**second))
    assert verdict([comparison]).outcome == expected


@pytest.mark.parametrize(
    ("condition", "changes", "expected"),
    [
        (Condition.CODE, {}, "verified"),
        (Condition.ARGUMENTS, {"learning_rates": 1}, "inconclusive"),
        (Condition.HARDWARE, {"weights": 1}, "inconclusive"),
        (Condition.HARDWARE, {"weights": 1, "learning_rates": 1}, "differs"),
    ],
)
def test_change_on_any_rank_excuses_only_what_it_affects(
    condition: Condition, changes: dict, expected: str
) -> None:
    comparisons = [compare(trace(), trace(**changes)), Comparison(changed={condition})]
    assert verdict(comparisons).outcome == expected


@pytest.mark.parametrize("condition", [Condition.CODE, Condition.FILES, Condition.HARDWARE])
def test_change_excuses_another_batch_only_of_the_same_samples(condition: Condition) -> None:
    other = replace(compare(trace(), trace(batch=1, weights=1)), changed={condition})
    assert verdict([other]).outcome == "differs"
    assert verdict([replace(other, is_data_unchanged=True)]).outcome == "inconclusive"
    random_split = replace(other, unstable={"batch", "weights"}, has_other_samples=True)
    assert verdict([random_split]).outcome == "differs"


def test_difference_that_a_loop_reports_is_never_excused() -> None:
    finding = Finding(Severity.OBSERVED, "differs", "the order has changed")
    reported = Comparison(reported=[finding], changed=set(Condition))
    found = verdict([compare(trace(), trace()), reported], deterministic_kernels=False)
    assert found == finding


@pytest.mark.parametrize("unchecked", [Comparison(), compare(trace(), trace())])
def test_data_order_is_claimed_only_when_all_ranks_have_checked_it(unchecked: Comparison) -> None:
    checked = replace(unchecked, is_data_order_checked=True)
    assert "data order" in verdict([checked, checked]).explanation
    assert "data order" not in verdict([checked, unchecked]).explanation


def test_plan_runs_each_test_once_when_nodes_hold_older_plans() -> None:
    plans = [ResumeTestPlan.for_run(0, has_default_tests=True, chosen_step=50)]
    tested = []
    for step in range(1, 100):
        plan = most_advanced([None, *plans])
        if step > 20:
            plan = plan.in_later_epoch(step)
        if plan.is_due(step):
            tested.append(step)
            plan = plan.after_test(step)
        plans.append(plan)
    assert tested == [13, 24, 50]


def test_chosen_step_does_not_replace_the_test_in_a_later_epoch() -> None:
    plan = ResumeTestPlan.for_run(0, has_default_tests=True, chosen_step=33)
    assert plan.after_test(13).in_later_epoch(21).steps == {24, 33}


def test_plan_omits_a_chosen_step_that_an_earlier_run_has_passed() -> None:
    assert not ResumeTestPlan.for_run(60, has_default_tests=False, chosen_step=50).is_due(1000)


def test_plan_has_one_test_when_the_run_starts_in_a_later_epoch() -> None:
    plan = ResumeTestPlan.for_run(60, has_default_tests=True, chosen_step=None)
    assert plan.in_later_epoch(61).in_later_epoch(62).steps == {73}
