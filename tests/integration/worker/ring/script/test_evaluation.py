"""Tests that `ring.evaluate` gives all workers the same result, regardless of work distribution and
failures.
"""

from __future__ import annotations

import math
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, SubsetRandomSampler

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker
from reknit.events import (
    CheckpointRestored,
    EvaluationFinished,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
)
from support.scripts.examined import DATA, MICRO, SAMPLES
from support.worker.declaration import declare
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.examined:train"
BATCHES = -(-SAMPLES // MICRO)


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Return the results of a single worker."""
    return alone(SCRIPT, tmp_path_factory.mktemp("alone"))


def scorers(group: WorkerGroup) -> list[str]:
    """Return the worker of each micro-batch that has been evaluated."""
    file = group.directory / "scored"
    return file.read_text().split() if file.exists() else []


def has_caught_up(group: WorkerGroup, worker: str) -> bool:
    # A worker's registration can arrive before its first heartbeat.
    return worker in group.heartbeats and group.heartbeats[worker].current


# Single worker


def ready(ring: reknit.Ring, model: nn.Module | None = None, **more: Any) -> Any:
    declare(ring, model=model or nn.Linear(1, 1))
    if isinstance(model, Noisy):
        ring.merge("model.calls", "first")
    return ring.steps(DATA, micro_batch=8, slots=2, **more)


def test_evaluate_supports_means_and_sum_count_pairs() -> None:
    with reknit.join(reknit.State()) as ring:
        for step in ready(ring):
            for _ in step:
                step.skip()
            found = ring.evaluate(
                DATA,
                lambda batch: {
                    "mean": batch[0].mean(),
                    "pair": (batch[0].sum(), len(batch[0])),
                    "masked": (float(batch[0][batch[0] > 20].sum()), int((batch[0] > 20).sum())),
                    "never": (0.0, 0),
                },
                micro_batch=MICRO,
            )
    values = DATA.tensors[0].double().flatten()
    assert found["mean"] == found["pair"] == pytest.approx(float(values.mean()))
    assert found["masked"] == pytest.approx(float(values[values > 20].mean()))
    assert math.isnan(found["never"])


def test_evaluate_accepts_data_loader() -> None:
    half = DataLoader(DATA, batch_size=MICRO, sampler=SubsetRandomSampler(range(10)))
    with reknit.join(reknit.State()) as ring:
        for step in ready(ring):
            for _ in step:
                step.skip()
            found = [
                ring.evaluate(one, lambda batch: {"x": batch[0].mean()})
                for one in (DataLoader(DATA, 7), half)
            ]
    assert [one["x"] for one in found] == [pytest.approx((SAMPLES - 1) / 2), pytest.approx(4.5)]


def test_partial_metric_is_averaged_over_micro_batches_that_report_it() -> None:
    def measure(batch: Any) -> dict[str, float]:
        return {"all": 1.0} | (
            {"some": float(len(batch[0]))} if float(batch[0][0]) < 2 * MICRO else {}
        )

    with reknit.join(reknit.State()) as ring:
        next(ready(ring))
        assert ring.evaluate(DATA, measure, micro_batch=MICRO) == {"all": 1.0, "some": float(MICRO)}


class Noisy(nn.Module):
    """A module whose forward pass changes buffers and draws random numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(1)
        self.weight = nn.Parameter(torch.ones(1))
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))
        self.again = self.norm  # The same module is registered twice.

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls = self.calls + 1
        return (
            nn.functional.dropout(self.norm(x) * self.weight, 0.5)
            + float(np.random.rand())
            + random.random()
        )


def test_evaluation_has_no_side_effects() -> None:
    """Buffers (even reassigned ones), RNG states and gradients are unchanged, and no graph is
    built.
    """
    model = Noisy()
    with reknit.join(reknit.State()) as ring:
        for step in ready(ring, model):
            for (x,) in step:
                step.backward(model(x).mean())
            kept = {name: buffer.clone() for name, buffer in model.named_buffers()}
            objects = {name: id(buffer) for name, buffer in model.named_buffers()}
            grads = [p.grad.clone() for p in model.parameters() if p.grad is not None]
            states = torch.get_rng_state(), np.random.get_state(), random.getstate()
            seen = []

            def measure(batch: Any, seen: list[bool] = seen) -> dict[str, Any]:
                out = model(batch[0]).mean()
                seen.append(out.requires_grad)
                return {"out": out}

            first = ring.evaluate(DATA, measure, micro_batch=MICRO, name="a")
            assert seen == [False] * BATCHES
            assert all(torch.equal(kept[n], b) for n, b in model.named_buffers())
            assert objects == {n: id(b) for n, b in model.named_buffers()}
            assert all(
                torch.equal(a, p.grad) for a, p in zip(grads, model.parameters(), strict=False)
            )
            assert torch.equal(states[0], torch.get_rng_state())
            assert str(states[1]) == str(np.random.get_state())
            assert states[2] == random.getstate()
            assert ring.evaluate(DATA, measure, micro_batch=MICRO, name="b") != first
            break


def test_evaluate_rejects_invalid_calls() -> None:
    measure = lambda batch: {"one": 1.0}  # noqa: E731
    with reknit.join(reknit.State()) as ring:
        with pytest.raises(UsageError, match=r"before ring\.steps"):
            ring.evaluate(DATA, measure, micro_batch=2)
        run = ready(ring)
        with pytest.raises(UsageError, match="before the first step"):
            ring.evaluate(DATA, measure, micro_batch=2)
        step = next(run)
        assert ring.evaluate(DATA, measure, micro_batch=2) == {"one": 1.0}
        for _ in step:
            step.skip()
            with pytest.raises(
                UsageError, match="inside the loop over the micro-batches of step 0"
            ):
                ring.evaluate(DATA, measure, micro_batch=2)
        with pytest.raises(UsageError, match="micro_batch must be at least 1"):
            ring.evaluate(DATA, measure, micro_batch=0)
        with pytest.raises(UsageError, match=r"passed to ring\.evaluate is empty"):
            ring.evaluate([], measure, micro_batch=2)
        for wrong, why in (
            (lambda _: {"acc": torch.ones(2)}, r"'acc' is a tensor of shape \(2,\)"),
            (lambda _: {"acc": (1.0, 2.0, 3.0)}, "'acc' is a tuple of 3"),
            (lambda _: {"acc": ("a", 1)}, "'acc' is a str"),
            (lambda _: 0.5, "returned a float, expected a dict"),
            (lambda _: {3: 0.5}, "key 3"),
        ):
            with pytest.raises(UsageError, match=why):
                ring.evaluate(DATA, wrong, micro_batch=2)


# Several workers


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_result_is_identical_for_any_number_of_workers(
    count: int, reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    names = [f"w{i}" for i in range(count)]
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start(*names)
        group.world(*names)
        results = group.finish(*names)
        expected_names = {"", "middle", "tiny\nüß/", "end"}
        group.until(lambda: {t.name for t in group.of(EvaluationFinished)} == expected_names)
        finished = group.of(EvaluationFinished)
        assert len(scorers(group)) == 4 * BATCHES + 1
        assert set(scorers(group)) == set(names)
    assert all(result == reference for result in results.values())
    assert len(finished) == len({t.evaluation for t in finished}), (
        "each evaluation must be published once"
    )


@pytest.mark.slow
def test_result_is_identical_when_worker_is_killed_mid_evaluation(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0", "w1", "w2")
        group.want("w1", point="middle")
        group.world("w0", "w1", "w2")
        group.held("w1", point="middle")
        group.kill("w1")
        group.world("w0", "w2")
        results = group.finish("w0", "w2")
    assert all(result == reference for result in results.values())


@pytest.mark.slow
def test_worker_that_hangs_in_an_evaluation_is_evicted_and_restarts(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0", "w1", "w2", hold={"w2": (5, 0)})
        group.want("w1", point="middle")
        group.world("w0", "w1", "w2")
        group.held("w1", point="middle")
        # The membership service identifies the cause of the stall by these phases.
        phases = {"w0": ("reduce", 3), "w1": ("evaluate", 3), "w2": ("reduce", 3)}
        group.until(
            lambda: {h.worker: (h.phase, h.step) for h in [*group.heartbeats.values()]} == phases
        )
        group.world("w0", "w2")
        group.held("w2")
        group.go("w1", point="middle")
        group.until(lambda: group.registered("w1").incarnation == 2)
        group.kill("w2")
        group.world("w0", "w1")
        group.until(lambda: any(event.restarts for event in group.of(WorkerLeaving)))
        group.world("w0")
        assert group.finish("w0") == {"w0": reference}


@pytest.mark.slow
def test_joining_worker_receives_the_result_of_an_evaluation_in_its_first_step(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0", "w1", "w2", hold={"w1": (2, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.kill("w1")
        group.world("w0", "w2")
        assert group.finish("w0", "w2") == {"w0": reference, "w2": reference}
    assert len(scorers(group)) == 4 * BATCHES + 1


@pytest.mark.slow
def test_workers_share_evaluations_without_the_broker(reference: Any, tmp_path: Path) -> None:
    broker = Broker(tmp_path / "store")
    endpoint = broker.start()
    try:
        with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
            group.start("w0", "w1", hold={"w0": (0, 0)})
            group.want("w0", "w1", point="after middle")
            group.world("w0", "w1")
            group.held("w0")
            broker.kill()
            group.go("w0")
            group.held("w0", "w1", point="after middle")
            assert len(scorers(group)) == 2 * BATCHES
            broker.start()
            group.go("w0", "w1", point="after middle")
            assert group.finish("w0", "w1") == {"w0": reference, "w1": reference}
            group.until(lambda: len(group.of(EvaluationFinished)) == len(reference))
    finally:
        broker.stop()


@pytest.mark.slow
def test_worker_can_join_between_two_evaluations(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0")
        group.want("w0", point="after middle")
        group.world("w0")
        group.held("w0", point="after middle")
        group.start("w1")
        group.world("w0", "w1")
        group.go("w0", point="after middle")
        results = group.finish("w0", "w1")
    assert results["w0"] == reference
    found = results["w1"]
    assert found == {k: v for k, v in reference.items() if k in found}
    assert "end" in found


@pytest.mark.slow
def test_spare_takes_part_in_evaluation(reference: Any, endpoint: Endpoint, tmp_path: Path) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0", "w1")
        group.world("w0", "w1", w1="spare")
        results = group.finish("w0", "w1")
        assert "w1" in scorers(group), "the spare must evaluate some micro-batches"
    assert all(result == reference for result in results.values())


@pytest.mark.slow
def test_worker_hanging_after_last_step_exits_when_others_finish(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    """The ring no longer waits for the worker, so without a timeout the run would never finish."""
    with WorkerGroup(endpoint, tmp_path, SCRIPT, stuck_after=1.0) as group:
        group.start("w0", "w1", "w2")
        group.want("w1", point="end")
        group.world("w0", "w1", "w2")
        group.held("w1", point="end")
        assert group.finish("w0", "w2") == {"w0": reference, "w2": reference}
        group.until(lambda: group.processes["w1"].exitcode is not None)
        assert group.processes["w1"].exitcode == 1
        group.until(lambda: group.of(WorkerFailed))
        (failed,) = group.of(WorkerFailed)
    assert (failed.worker, failed.step) == ("w1", 8)
    assert "has taken more than 1 s" in failed.error
    assert "gate.hold" in failed.traceback, "the traceback must show where the worker hangs"


@pytest.mark.slow
def test_evaluation_works_after_early_stop(endpoint: Endpoint, tmp_path: Path) -> None:
    """All workers break out of the loop at the same step and evaluate while the ring shuts down."""
    expected = alone(SCRIPT, tmp_path, stop=True)
    assert set(expected) == {"before 2", "middle", "again", "end"}
    with WorkerGroup(endpoint, tmp_path, SCRIPT, stop=True) as group:
        group.start("w0", "w1", "w2")
        group.world("w0", "w1", "w2")
        results = group.finish("w0", "w1", "w2")
    assert all(result == expected for result in results.values())


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["w0", "w2"])
def test_evaluation_after_last_step_survives_a_death_without_a_new_generation(
    victim: str, reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    names = ["w0", "w1", "w2", "w3"]
    with WorkerGroup(endpoint, tmp_path, SCRIPT, stuck_after=math.inf) as group:
        group.start(*names)
        group.want(victim, point="end")
        group.world(*names)
        group.held(victim, point="end")
        group.kill(victim)
        names.remove(victim)
        assert group.finish(*names) == dict.fromkeys(names, reference)
        group.until(lambda: "end" in {event.name for event in group.of(EvaluationFinished)})


@pytest.mark.slow
def test_results_of_abandoned_lineage_are_not_reused(
    reference: Any, endpoint: Endpoint, tmp_path: Path
) -> None:
    """All workers die and the run restarts from step 0, so the same evaluations are computed
    again.
    """
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0")
        group.want("w0", point="after middle")
        group.world("w0")
        group.held("w0", point="after middle")
        group.kill("w0")
        group.pause()
        before = len(scorers(group))
        (tmp_path / group.job / "after middle.w0.wanted").unlink()
        group.start("w0")
        group.world("w0")
        assert group.finish("w0")["w0"] == reference
        assert group.of(CheckpointRestored)
    assert len(scorers(group)) == before + 4 * BATCHES + 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2])  # Together they draw each kind of fault.
def test_evaluation_survives_random_kills_joins_and_outages(
    seed: int, reference: Any, tmp_path: Path
) -> None:
    """Inject random faults during evaluations. The seed fixes the faults but not their timing."""
    rng = random.Random(seed)
    broker = Broker(tmp_path / "store")
    endpoint = broker.start()
    try:
        with WorkerGroup(endpoint, tmp_path, SCRIPT, slow=0.08) as group:
            here = ["w0", "w1", "w2"][: rng.choice([2, 3])]
            group.start(*here)
            group.world(*here)
            for number in range(3):
                parts = len(scorers(group)) + rng.randrange(8)
                group.until(
                    lambda parts=parts: len(scorers(group)) > parts or group.of(WorkerFinished)
                )
                event = rng.choice(["kill", "join", "outage"])
                if group.of(WorkerFinished):
                    break
                if event == "kill" and len(here) > 1:
                    victim = here.pop(rng.randrange(len(here)))
                    group.kill(victim)
                    group.world(*here)
                elif event == "join":
                    group.start(f"j{number}")
                    if not group.of(WorkerFinished):
                        group.world(*here, f"j{number}")
                        group.until(
                            lambda n=f"j{number}": (
                                has_caught_up(group, n) or group.of(WorkerFinished)
                            )
                        )
                        if has_caught_up(group, f"j{number}"):
                            here.append(f"j{number}")
                elif event == "outage":
                    broker.kill()
                    broker.start()
            results = group.finish(*here)
    finally:
        broker.stop()
    for result in results.values():
        assert result == {key: reference[key] for key in result}
    assert any(result == reference for result in results.values()) or all(
        name.startswith("j") for name in here
    )
