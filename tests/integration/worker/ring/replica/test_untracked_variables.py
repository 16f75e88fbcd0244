"""Tracked values reach joining workers and resumed runs.

Untracked ones cause an error or a warning.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch.optim import lr_scheduler

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerDiverged, WorkerRefused
from reknit.worker.process import script_misuse
from reknit.worker.ring.tracked import Tracked
from support.scripts.own_state import STEPS, train
from support.scripts.passes import ROWS, net
from support.worker.sent_state import send
from support.worker_group import WorkerGroup, alone

SCRIPT = f"{train.__module__}:{train.__name__}"


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())


@pytest.mark.slow
def test_joining_worker_receives_tracked_values(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = alone(SCRIPT, tmp_path)
    assert expected[0] == STEPS
    with WorkerGroup(endpoint, tmp_path, SCRIPT, pace=0.01) as group:
        group.start("w0", "w1", "w2", hold={"w1": (13, 0), "w2": (15, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        group.kill("w1")
        group.world("w0", "w2")
        group.held("w2")
        group.join("w3", "w0", "w2")
        assert group.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)


@pytest.mark.slow
def test_joining_worker_that_lacks_a_changed_module_attribute_is_evicted(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, f"{SCRIPT}_with_changed_dropout", pace=0.01) as group:
        group.verifies = True
        group.start("w0", "w1", hold={"w1": (5, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.join("w2", "w0", "w1")
        # Without the shards service, a joining worker gets micro-batches only after a failure.
        group.kill("w1")
        group.world("w0", "w2")
        group.until(lambda: group.of(WorkerRefused) or group.of(WorkerDiverged))
        assert {
            event.worker for event in (*group.of(WorkerRefused), *group.of(WorkerDiverged))
        } == {"w2"}


@pytest.mark.slow
def test_worker_that_keeps_diverging_is_evicted(endpoint: Endpoint, tmp_path: Path) -> None:
    with WorkerGroup(endpoint, tmp_path, f"{SCRIPT}_with_untracked_decay", pace=0.01) as group:
        group.verifies = True
        group.start("w0", "w1", hold={"w1": (5, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.join("w2", "w0", "w1")
        group.until(lambda: group.of(WorkerRefused) and group.of(WorkerDiverged))
        assert {event.worker for event in group.of(WorkerDiverged)} == {"w2"}
        assert group.of(WorkerRefused)[0].worker == "w2"
        assert "untracked variables" in group.of(WorkerRefused)[0].reason


def test_values_may_be_added_to_a_script_that_has_a_checkpoint(
    capsys: pytest.CaptureFixture[str],
) -> None:
    target = Tracked(model=net(), count=3)
    send(Tracked(model=net()), target)
    assert target.items.values["count"] == 3
    assert "does not contain count" in capsys.readouterr().err


def train_without(*forgotten: str) -> None:
    model = net()
    optimizer = torch.optim.Adam(model.parameters())
    warmup, decay = lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 3)
    scheduler, scaler = (
        lr_scheduler.SequentialLR(optimizer, [warmup, decay], [2]),
        torch.amp.GradScaler("cpu"),
    )
    objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    state = reknit.State(
        **{name: value for name, value in objects.items() if name not in forgotten}
    )
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=2):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y), scaler=scaler)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()


@pytest.mark.parametrize(("forgotten", "name"), [("optimizer", "Adam"), ("scaler", "GradScaler")])
def test_untracked_optimizer_or_scaler_is_rejected(forgotten: str, name: str) -> None:
    with pytest.raises(UsageError, match=f"the {name} .*is not tracked"):
        train_without(forgotten)


def test_untracked_scheduler_is_accepted(capsys: pytest.CaptureFixture[str]) -> None:
    train_without("scheduler")
    assert capsys.readouterr().err == ""
