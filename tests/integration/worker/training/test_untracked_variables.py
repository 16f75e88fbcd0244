"""Tracked values reach joining workers and resumed runs. Untracked ones are named in an error or a warning."""

from __future__ import annotations

import collections
import copy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import lr_scheduler

import reknit
from reknit.config.child_process_env import Endpoint
from reknit.events import RingBroken, WorkerDiverged, WorkerRefused
from reknit.launcher.embedded_broker import Broker
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError, UsageError
from reknit.worker.process import script_misuse
from reknit.worker.ring.training import serialization
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.ring.training.untracked_state import ChangeDetector, check_optimizers, untracked_modules
from support.scripts.own_state import STEPS, train
from support.scripts.passes import ROWS, net
from support.worker_group import WorkerGroup, alone, until

SCRIPT = f"{train.__module__}:{train.__name__}"


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[Endpoint]:
    broker = Broker(tmp_path / "broker")
    try:
        yield broker.start()
    finally:
        broker.stop()


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())


def test_joining_worker_receives_tracked_values(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = alone(SCRIPT, tmp_path)
    assert expected[0] == STEPS
    with WorkerGroup(endpoint, tmp_path, SCRIPT, pace=0.01) as group:
        group.start("w0", "w1", "w2", hold={"w1": (13, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        group.kill("w1")
        group.start("w3")
        group.world("w0", "w2")
        until(lambda: group.caught_up("w3"), group.diagnostics)
        group.world("w0", "w2", "w3", planned=True)
        assert group.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)


def test_worker_that_keeps_diverging_is_evicted_with_the_name_of_the_variable(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, f"{SCRIPT}_with_untracked_decay", pace=0.01) as group:
        group.verifies = True
        group.start("w0", "w1", hold={"w1": (5, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.go("w1")
        group.join("w2", "w0", "w1")
        generation = 2

        def evicted() -> list[WorkerRefused]:
            """Rebuild the ring after each break, as the membership service does."""
            nonlocal generation
            if any(event.generation == generation for event in group.of(RingBroken)):
                generation += 1
                group.world("w0", "w1", "w2")
            return group.of(WorkerRefused)

        until(evicted, group.diagnostics)
        assert {event.worker for event in group.of(WorkerDiverged)} == {"w2"}
        assert group.of(WorkerRefused)[0].worker == "w2"
        assert "forgotten_decay" in group.of(WorkerRefused)[0].reason


def transfer(source: Tracked, target: Tracked) -> None:
    captured = serialization.capture(source)
    memory = np.empty(captured.layout.total, np.uint8).data
    serialization.write(captured, memory)
    serialization.load(target, captured.layout, memory)


def test_values_may_be_added_to_a_script_that_has_a_checkpoint(capsys: pytest.CaptureFixture[str]) -> None:
    counters = reknit.Values(count=3)
    transfer(Tracked(model=net()), Tracked(model=net(), counters=counters))
    assert counters.count == 3
    assert "counters" in capsys.readouterr().err
    with pytest.raises(StateError):
        transfer(Tracked(model=net(), counters=counters), Tracked(model=net()))


def test_settings_of_an_untracked_module_in_an_old_checkpoint_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    Tracked(model=net()).settings.take({"the script's criterion": {"label_smoothing": (0.0, 0.1)}})
    assert "label_smoothing" in capsys.readouterr().err


class Curriculum:
    level = 0


def test_detector_names_changed_variables_once() -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    script: dict[str, Any] = {
        "model": model,
        "optimizer": optimizer,
        "group": optimizer.param_groups[0],
        "parameters": list(model.parameters()),
        "values": reknit.Values(count=0),
        "constant": float("nan"),
        "lazy": nn.LazyLinear(2),
        "count": 0,
        "data": Curriculum(),
        "history": [],
        "recent": collections.deque([1.0], maxlen=1),
        "teacher": copy.deepcopy(model),
        "table": np.zeros(3),
    }
    detector = ChangeDetector(script, Tracked(model=model, optimizer=optimizer, values=script["values"]))
    model(ROWS[0][0][None].repeat(2, 1)).sum().backward()
    optimizer.step()
    script["group"]["lr"] = 0.2
    script["values"].count += 1
    script["loss"] = 1.0
    assert detector.compare(script) == []
    script["count"] += 1
    script["data"].level = 1
    script["history"].append(1.0)
    script["recent"].append(2.0)
    next(script["teacher"].parameters()).data.add_(1)
    script["table"][1] = 1
    assert detector.compare(script) == ["count", "data.level", "history", "recent", "table", "teacher"]
    script["history"].append(2.0)
    assert detector.compare(script) == []
    assert len(detector.changed) == 6


def count_steps(done: int = 0, old_variables: bytes = b"") -> None:
    model, steps_taken, epochs_finished = net(), 0, 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        steps = ring.steps(ROWS, micro_batch=8, slots=4, epochs=2, done=done)
        assert ring._session.loop is not None
        ring._session.loop.replica.restorer.script = old_variables
        for step in steps:
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            steps_taken += 1
            epochs_finished += step.ends_epoch


@pytest.mark.parametrize("done", [0, 3])
def test_only_a_resumed_run_warns_about_untracked_variables(done: int, capsys: pytest.CaptureFixture[str]) -> None:
    count_steps(done)
    printed = capsys.readouterr().err
    assert [printed.count(name) for name in ("steps_taken", "epochs_finished")] == [bool(done)] * 2
    assert len(printed.splitlines()) == 2 * bool(done)


def test_variables_in_an_old_checkpoint_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    count_steps(old_variables=msgpack_codec.pack({"main().warmup": [0.5, [], False]}))
    assert "main().warmup" in capsys.readouterr().err


@pytest.mark.parametrize("forgotten", ["optimizer", "schedule", "scaler"])
def test_untracked_optimizer_scheduler_or_scaler_is_rejected(forgotten: str) -> None:
    model = net()
    optimizer = torch.optim.Adam(model.parameters())
    warmup, decay = lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 3)
    schedule = lr_scheduler.SequentialLR(optimizer, [warmup, decay], [2])
    objects = {"model": model, "optimizer": optimizer, "schedule": schedule, "scaler": torch.amp.GradScaler("cpu")}
    script = objects | {"warmup": warmup, "decay": decay, "disabled": torch.amp.GradScaler("cpu", enabled=False)}
    assert check_optimizers(Tracked(**objects), script) == {}
    del objects[forgotten]
    with pytest.raises(UsageError) as error:
        check_optimizers(Tracked(**objects), script)
    assert f"ring.track({forgotten}=" in error.value.hint


def test_untracked_modules_are_those_with_parameters_of_their_own() -> None:
    model = net()
    script = {"model": model, "wrapper": nn.Sequential(model), "loss": nn.MSELoss(), "teacher": copy.deepcopy(model)}
    assert untracked_modules(Tracked(model=model), script) == ["teacher"]


def test_untracked_scheduler_inside_a_container_is_found_behind_the_imports() -> None:
    model = net()
    optimizer = torch.optim.Adam(model.parameters())
    script = {"torch": torch, "np": np, "nn": nn, "F": F, "schedulers": [lr_scheduler.StepLR(optimizer, 3)]}
    with pytest.raises(UsageError, match=r"schedulers\.0"):
        check_optimizers(Tracked(model=model, optimizer=optimizer), script)


def switch_once(*, until_step: int, script_field: bytes = b"") -> bytes:
    """Train with a variable that changes only in step 1, and return the `script` field of a snapshot."""
    model, loss_weight = net(), 0.5
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        steps = ring.steps(ROWS, micro_batch=8, slots=4, epochs=2, done=3 if script_field else 0)
        run = ring._session.loop
        assert run is not None
        run.replica.restorer.script = script_field
        for step in steps:
            if step.index == 1:
                loss_weight = 1.0
            for x, y in step:
                step.backward(loss_weight * F.cross_entropy(model(x), y))
            optimizer.step()
            if step.index == until_step:
                script_field = run.replica.script_state.export()
    return script_field


def test_resumed_run_names_a_variable_that_changed_only_before_the_snapshot(capsys: pytest.CaptureFixture[str]) -> None:
    saved = switch_once(until_step=2)
    assert "loss_weight" not in capsys.readouterr().err
    switch_once(until_step=3, script_field=saved)
    assert "loss_weight" in capsys.readouterr().err
