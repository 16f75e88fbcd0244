"""Who is rank 0, whenever it is asked."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from reknit.core.events import Range
from reknit.worker.torchrun_script.loops.rewrite_source import rewrite
from reknit.worker.torchrun_script.ranks import Ranks
from reknit.worker.torchrun_script.ring_adapter import choose_zero
from reknit.worker.torchrun_script.script_state.rank_zero_objects import RankZeroObject


def test_the_first_worker_is_rank_0_and_another_one_while_it_is_away() -> None:
    acts = {"first": True, "other": False}
    first = Ranks(first=True, number=0, acts=lambda: acts["first"]).rank()
    other = Ranks(first=False, number=2, acts=lambda: acts["other"]).rank()
    is_main, is_other = first == 0, other != 0
    for _ in range(2):
        assert is_main
        assert not first
        assert first in [-1, 0]
        assert is_other
        assert other == 2
        assert other > 0
        assert not other == 0  # noqa: SIM201
        assert (str(other), f"cuda:{other}", other % 4) == ("2", "cuda:2", 2)
        acts |= {"first": False, "other": True}
        assert not is_main
        assert first != 0
        assert other == 0
        assert other % 8 == 0
        assert not is_other
        acts |= {"first": True, "other": False}
    assert pickle.loads(pickle.dumps([other, is_main])) == [2, True]


def test_what_is_drawn_from_seed_and_rank_is_what_rank_0_draws() -> None:
    other = Ranks(first=False, number=2, acts=lambda: False).rank()
    assert 42 + other == other + 42 == 42


def test_who_stands_in_leaves_out_what_only_rank_0_can_do() -> None:
    ranks = Ranks(first=False, number=1, acts=lambda: True)
    assert ranks.rank() == 0
    try:
        raise NameError("writer")
    except NameError:
        assert ranks.stands_in()
    right = Ranks(first=True, number=0, acts=lambda: True)
    assert right.rank() == 0
    assert not right.stands_in()


def test_who_stands_in_has_meanwhile_what_rank_0_has_made() -> None:
    def script() -> tuple[list[Any], SimpleNamespace, Callable[[], None]]:
        writer, trainer = None, SimpleNamespace(callbacks=["all"])

        def make() -> None:
            nonlocal writer
            writer = trainer.saver = "made"  # type: ignore[assignment]
            trainer.callbacks.append("save")

        return [lambda: writer], trainer, make

    acts = {"now": False}
    (writer,), trainer, make = script()
    ranks = Ranks(first=False, number=1, acts=lambda: acts["now"])
    variables = ["writer", "trainer.saver", "trainer.callbacks"]
    ranks.objects = [RankZeroObject(make, variables), RankZeroObject(lambda: None, ["lacking"])]
    ranks.stands_up = lambda: [one.take() for one in ranks.objects]  # type: ignore[assignment, return-value]
    for acts["now"] in (False, True, True, False, True, False):
        ranks.settle()
        assert writer() == ("made" if acts["now"] else None)
        callbacks = ["all", "save"] if acts["now"] else ["all"]
        assert vars(trainer) == {"callbacks": callbacks} | ({"saver": "made"} if acts["now"] else {})


def test_a_rank_can_stand_in_a_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    yaml = pytest.importorskip("yaml")
    valid = {int, str, bool}  # as in yacs, whose nodes look at the very type
    monkeypatch.setitem(sys.modules, "yacs.config", SimpleNamespace(_VALID_TYPES=valid))
    rank = Ranks(first=False, number=2, acts=lambda: False).rank()
    assert {type(rank), type(rank == 0)} <= valid
    assert yaml.safe_dump({"rank": rank, "main": rank == 0}) == "main: false\nrank: 2\n"
    assert yaml.dump([rank]) == "- 2\n"


@pytest.mark.parametrize(
    ("before", "marked"),
    [
        ("if rank == 0 and better: save()", True),
        ("if due:\n if utils.is_main_process(): save()", True),
        ("if RANK in {-1, 0}: stop = test()\nflags = [stop]", True),
        ("if remaining: schedule.step()", False),
        ("if rank == 0 or due: schedule.step()", False),
        ("if rank == 0: save()\nschedule.step()", False),
        ("if rank == 0: save()\ncount = count + 1", False),
        ("if rank == 0: ema.update(model)", False),
    ],
)
def test_only_what_may_be_done_twice_is_left_to_the_stand_in(before: str, marked: bool) -> None:
    code, _ = rewrite(f"{before}\ndist.barrier()", "train.py", "train.py")
    assert ("until_done" in code.co_names) == marked


@pytest.mark.parametrize(
    ("members", "busy", "zero"),
    [
        ("a-1 a-0", "a-0 a-1", "a-0"),
        ("a-1 a-0", "a-1", "a-1"),
        ("a-1 b-0", "a-0 a-1 b-0", "b-0"),
        ("a-2 a-1", "a-0", "a-1"),
    ],
)
def test_rank_0_has_computed_in_the_last_step(members: str, busy: str, zero: str) -> None:
    owners = tuple(Range(worker=name, first=slot, end=slot + 1) for slot, name in enumerate(busy.split()))
    assert choose_zero(tuple(members.split()), owners) == zero
