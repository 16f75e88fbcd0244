"""A frozen base costs a ring little, and is still transferred and compared when that matters."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from reknit._utils.errors import StateError
from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerDiverged, WorkerLeaving
from reknit.worker.ring.agreement import Diverged
from reknit.worker.ring.audits import AUDIT_INTERVAL
from reknit.worker.ring.replica import saving
from reknit.worker.ring.tracked import Tracked
from support.scripts.frozen_table import Model
from support.worker.sent_state import replica_of
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.frozen_table:train"
HELD = 5


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path) -> Iterator[WorkerGroup]:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.verifies = True
        yield group


def transfer(sender: Model, receiver: Model) -> int:
    """Pass a model as the ring does, and return the number of bytes."""
    replica = replica_of(Tracked(model=receiver))
    held = replica.held_tensors()
    pieces: list[bytes] = []
    replica_of(Tracked(model=sender)).send_state(lambda piece: pieces.append(bytes(piece)), held)
    size = sum(map(len, pieces))
    replica.load_state(lambda: pieces.pop(0), held, compare=False)
    assert not pieces
    torch.testing.assert_close(receiver.state_dict(), sender.state_dict(), rtol=0, atol=0)
    return size


@pytest.mark.parametrize(("seed", "is_sent"), [(0, False), (1, True)])
def test_base_is_sent_only_if_it_differs_and_then_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], seed: int, is_sent: bool
) -> None:
    sender = Model(str(tmp_path / "a"), 0)
    sender.head.weight.data += 1
    size = transfer(sender, Model(str(tmp_path / "b"), seed))
    assert size > sender.table.nbytes if is_sent else size < 10_000
    assert ("replaces the frozen model.table" in capsys.readouterr().err) == is_sent


def test_changed_tensors_leave_the_base_of_a_single_worker(tmp_path: Path) -> None:
    result = alone(SCRIPT, tmp_path, changes_base=True)
    # The script edits the table, trains `layer`, and averages only the weight of `average`.
    assert result["base"] == ["model.average.bias"]


def test_flipped_bit_stops_a_script_without_a_launcher(tmp_path: Path) -> None:
    with pytest.raises(Diverged, match=r"a bit of the frozen model\.layer\.weight has flipped"):
        alone(SCRIPT, tmp_path, flips_at=5)


def test_omitted_base_that_a_load_hook_overwrites_is_refused(tmp_path: Path) -> None:
    receiver = Model(str(tmp_path / "b"), 0)
    receiver.register_load_state_dict_pre_hook(lambda *_: receiver.table.data.add_(1))
    with pytest.raises(StateError, match=r"has changed the frozen model\.table"):
        transfer(Model(str(tmp_path / "a"), 0), receiver)


def test_ordinary_step_does_not_read_the_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "_MIN_SNAPSHOT_INTERVAL", math.inf)
    result = alone(SCRIPT, tmp_path, steps=40)
    # The first steps sample one element of each parameter, to detect a misplaced update.
    assert [step for step in result["read"] if step >= 10] == [16, 32]


@pytest.mark.slow
def test_joiner_receives_all_changes_of_the_base_and_computes_at_once(group: WorkerGroup) -> None:
    group.options["changes_base"] = True
    group.start("w0", hold={"w0": (HELD, 0)})
    group.world("w0")
    group.held("w0")
    group.join("w1", "w0", table_seed=3)
    results = group.finish("w0", "w1")
    expected = alone(SCRIPT, group.directory, changes_base=True)["final"]
    assert [result["final"] for result in results.values()] == [expected] * 2
    assert results["w1"]["computed"][0] == results["w1"]["read"][0]
    assert not group.of(WorkerDiverged)


@pytest.mark.slow
def test_flipped_bit_in_the_base_is_found_with_its_steps(group: WorkerGroup) -> None:
    flipped_after = 17
    group.options["steps"] = 40
    group.start("w0", "w1")
    group.start("w2", flips_at=flipped_after)
    group.world("w0", "w1", "w2")
    group.until(lambda: group.of(WorkerDiverged))

    (event,) = group.of(WorkerDiverged)
    assert (event.worker, event.quantity, event.attribution) == ("w2", "weights", "majority")
    assert event.good_step <= flipped_after + 1 <= event.step < AUDIT_INTERVAL
    if event.unverified_steps:  # Otherwise a snapshot has revealed the flip before its first use.
        group.until(lambda: sum(each.restarts for each in group.of(WorkerLeaving)) == 2)


@pytest.mark.slow
def test_flipped_bit_keeps_its_steps_when_its_layer_is_unfrozen(group: WorkerGroup) -> None:
    group.options |= {"steps": 30, "unfreezes_at": 19}
    group.start("w0", "w1")
    group.start("w2", flips_at=17)
    group.world("w0", "w1", "w2")
    group.until(lambda: group.of(WorkerDiverged))
    (event,) = group.of(WorkerDiverged)
    assert event.worker == "w2"
    assert event.good_step <= 18
