"""What a script keeps for itself and trains by: it goes with the state, or is refused where it cannot."""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, TensorDataset

import reknit
from reknit.config.child_process_env import Endpoint
from reknit.launcher.broker.nats_server import Broker
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import RefusedByJob, StateError
from reknit.worker.process import script_misuse
from reknit.worker.training.script import value_snapshot
from reknit.worker.training.script.resolve_objects import Variable
from reknit.worker.training.script.transfer_untracked_variables import OwnVariables
from support.crews import Crew, alone, until
from support.scripts.own_state import STEPS, train
from support.scripts.passes import X, Y, net
from support.worker.small_loop import run

SCRIPT = f"{train.__module__}:{train.__name__}"


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    broker = Broker(tmp_path_factory.mktemp("broker"))
    try:
        yield broker.start()
    finally:
        broker.stop()


@pytest.fixture(autouse=True)
def nothing_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_said", set())


def test_who_comes_later_has_what_the_script_has_kept(endpoint: Endpoint, tmp_path: Path) -> None:
    right = alone(SCRIPT, tmp_path)
    assert right[1] == STEPS
    with Crew(endpoint, tmp_path, SCRIPT, pace=0.01) as crew:
        crew.start("w0", "w1", "w2", hold={"w1": (13, 0)})
        crew.world("w0", "w1", "w2")
        crew.held("w1")
        crew.kill("w1")
        crew.start("w3")
        crew.world("w0", "w2")
        until(lambda: crew.caught_up("w3"), crew.story)
        crew.world("w0", "w2", "w3", planned=True)
        assert crew.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), right)


class Wrapped(nn.Module):
    """As a compiled model is: another module around the same parameters."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner = inner

    def forward(self, x: torch.Tensor) -> Any:
        return self.inner(x)


def test_what_is_tracked_does_not_go_along_a_second_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does a buffer that each micro-batch fills anew; else who joins would be refused where they are large."""
    monkeypatch.setattr(value_snapshot, "MOST_BYTES", 64)
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    parameters, wrapped, filled, n = list(model.parameters()), Wrapped(model), torch.zeros(8, 8), 0
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=1):
            for x, y in step:
                filled.copy_(x)
                penalty = sum(p.square().sum() for p in parameters)
                step.backward(F.cross_entropy(wrapped(filled), y) * 0.9**n + 1e-4 * penalty)
            optimizer.step()
            n += 1
            own = ring._session.running.own  # type: ignore[union-attr]
            name = "test_what_is_tracked_does_not_go_along_a_second_time().n"
            assert msgpack_codec.unpack(own.export()).keys() == {name}


class Odd:
    """Nothing may be asked of it."""

    def __eq__(self, other: object) -> bool:
        raise RuntimeError("nobody asks me")

    def __len__(self) -> int:
        raise RuntimeError("nor this")

    __hash__ = None  # type: ignore[assignment]


class Remote(dict[str, Any]):
    """Its items are elsewhere."""

    def items(self) -> Any:
        raise OSError("not connected")


def test_whatever_a_script_holds_its_training_goes_on(capsys: pytest.CaptureFixture[str]) -> None:
    with torch.inference_mode():
        prompts = torch.ones(8)
    graph, odd, nowhere, remote = torch.eye(8).to_sparse(), Odd(), torch.ones(4, device="meta"), Remote()
    later = nn.LazyLinear(3)  # its weights have no size yet

    def loss_of(model: nn.Module, batch: Any, _: int) -> torch.Tensor:
        inputs = torch.sparse.mm(graph, (batch[0] * prompts).T).T
        return F.cross_entropy(model(inputs), batch[1]) * (
            1 if odd is not remote and later.training else nowhere.numel()
        )

    run(loss_of)
    assert capsys.readouterr().err == ""


@dataclasses.dataclass(frozen=True)
class Progress:
    """Made anew in each step."""

    steps: int = 0
    mean: float = 1.0

    def after(self, loss: float) -> Progress:
        return dataclasses.replace(self, steps=self.steps + 1, mean=0.9 * self.mean + 0.1 * loss)


def test_what_is_made_anew_in_each_step_goes_along() -> None:
    model = net()
    optimizer, progress = torch.optim.SGD(model.parameters(), lr=0.1), Progress()
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=1):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y) * progress.mean)
            optimizer.step()
            assert step.loss is not None
            progress = progress.after(step.loss)
            own = ring._session.running.own  # type: ignore[union-attr]
            now, sent = progress, msgpack_codec.unpack(own.export())
            progress = Progress()
            own.expect(msgpack_codec.pack(sent))
            own._look_again()
            own.take_over()
            assert progress.mean == now.mean
            progress = now


def logged(steps: Any) -> Iterator[Any]:
    """As many scripts put one around their loaders."""
    for number, one in enumerate(steps):
        yield one
        if number % 100 == 99:
            print(number)


def test_a_generator_of_the_scripts_own_around_the_steps_hides_nothing() -> None:
    model, weight = net(), 1.0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in logged(ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=1)):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y) * weight)
            optimizer.step()
            weight *= 0.9
            found = msgpack_codec.unpack(ring._session.running.own.export())  # type: ignore[union-attr]
            assert [path.rpartition(".")[2] for path in found] == ["weight"]


def test_a_resumed_run_is_told_of_a_counter_that_begins_anew(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    restore = OwnVariables.restore
    monkeypatch.setattr(OwnVariables, "restore", lambda self, _data: restore(self, self.export_before()))
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for number, step in enumerate(ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=1)):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y) * 0.9**number)
            optimizer.step()
    assert "the training depends on number, " in capsys.readouterr().err


class Fixed:
    """Lets nobody set its level."""

    def __init__(self) -> None:
        self.__dict__["level"] = 1.0

    @property
    def level(self) -> float:
        return float(self.__dict__["level"])


def test_what_cannot_be_set_here_refuses_this_worker_by_name() -> None:
    refused: list[str] = []
    own = OwnVariables({}, dict, refused.append)
    coming = {"it.level": value_snapshot.encode(2.0, "it.level")}
    with pytest.raises(RefusedByJob, match=r"^it\.level, on which the training depends, cannot be set here"):
        own._put_all([Variable("it.level", Fixed(), "level")], coming)
    assert len(refused) == 1


class Stage(enum.Enum):
    WARM_UP = 1
    FULL = 2


class Losses(list[float]):
    """A list with more to it."""


class Settings(dict[str, Any]):
    """Items that are attributes."""

    __getattr__ = dict.__getitem__


@pytest.mark.parametrize(
    ("here", "there"),
    [
        (Stage.WARM_UP, Stage.FULL),
        (Losses([1.0]), Losses([1.0, 2.0])),
        (Settings(rate=1), Settings(rate=2)),
        (collections.defaultdict(lambda: 0), collections.defaultdict(lambda: 0, a=3)),
        ([0.1], [0.1 * i for i in range(100_000)]),
        (np.float32(1), np.float32(2)),
        (np.int64(1), np.int64(2)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_what_scripts_keep_numbers_in_keeps_its_kind(here: Any, there: Any) -> None:
    names = {"it": here}
    one = Variable("it", names, "it")
    coded = value_snapshot.encode(there, "it")
    assert coded is not None
    assert value_snapshot.mark(here) != value_snapshot.mark(there)
    value_snapshot.put(one, value_snapshot.decoded(msgpack_codec.unpack(msgpack_codec.pack(coded))))
    assert names["it"] == there
    assert type(names["it"]) is type(there)


def test_tensors_in_a_table_come_back_to_the_accelerator(monkeypatch: pytest.MonkeyPatch) -> None:
    coded = value_snapshot.encode({"average": torch.ones(2)}, "it")
    assert coded is not None
    value, [[dtype, shape, _, raw]], is_plain = coded
    elsewhere = [value, [[dtype, shape, "cuda", raw]], is_plain]
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert value_snapshot.decoded(elsewhere)["average"].device.type == "cpu"
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("meta"))
    assert value_snapshot.decoded(elsewhere)["average"].device.type == "meta"
    assert value_snapshot.decoded(coded)["average"].device.type == "cpu"


def test_an_empty_tensor_is_no_part_of_an_empty_buffer() -> None:
    buffer, kept = torch.zeros(0), torch.zeros(0)
    tracked = {value_snapshot.place(buffer): ("model.max_val", buffer)}
    assert value_snapshot.held(buffer, tracked) is value_snapshot.UNKNOWN
    assert value_snapshot.held(kept, tracked) is kept
    coded = value_snapshot.encode([kept], "kept", tracked)
    assert coded is not None
    assert value_snapshot.decoded(coded, tracked)[0] is not buffer


def test_a_history_that_is_too_long_is_not_left_out_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_snapshot, "_MOST_ITEMS", 20)
    model, history = net(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=1):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y) * (1 + len(history[-3:])))
            optimizer.step()
            history.extend([(step.index, step.loss)] * 20)
            with pytest.raises(StateError, match="history, which changes, cannot go along"):
                ring._session.running.own.export()  # type: ignore[union-attr]


class InMemory(Dataset[Any]):
    """Keeps each sample that it has made, in a large tensor."""

    def __init__(self) -> None:
        self.kept, self.have = torch.zeros(len(X), 8), torch.zeros(len(X), dtype=torch.bool)

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, i: int) -> Any:
        if not self.have[i]:
            self.kept[i], self.have[i] = X[i] * 2, True
        return self.kept[i], int(Y[i])


def test_a_large_cache_of_the_dataset_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_snapshot, "MOST_BYTES", 64)
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(InMemory(), micro_batch=8, slots=4, epochs=1):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            ring._session.running.own.export()  # type: ignore[union-attr]


def test_a_script_that_cannot_be_looked_through_is_told_what_does_not_go_along(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Said once, and only when somebody comes later: alone, or in a calm run, it is no matter."""
    monkeypatch.setattr("reknit.worker.training.script.expression_flow._MOST", 3)
    given: list[OwnVariables] = []
    begin = OwnVariables.begin
    monkeypatch.setattr(OwnVariables, "begin", lambda self, frame: (given.append(self), begin(self, frame)))
    run(lambda model, batch, _: F.cross_entropy(model(batch[0]), batch[1]))
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(OwnVariables, "close", lambda _self: None)
    run(lambda model, batch, _: F.cross_entropy(model(batch[0]), batch[1]))
    for _ in range(2):
        assert given[-1].export() is not None
    said = capsys.readouterr().err
    assert said.count("could not be looked through (it is too large)") == 1
    assert "ring.track" in said
