"""The script's source, rewritten: it does what it did, and any round of a loop can be left from inside a call."""

from __future__ import annotations

import builtins
import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any

import pytest

from reknit.worker.torchrun_script.loops.find_batch_creation import STEERING
from reknit.worker.torchrun_script.loops.loop_steering import DRAW, Continue, Loop, Loops, Position
from reknit.worker.torchrun_script.loops.rewrite_source import rewrite
from reknit.worker.torchrun_script.ranks import Ranks
from reknit.worker.torchrun_script.script_state.rank_zero_objects import RankZeroObject


class Steering:
    """What the rewritten source asks for."""

    Continue = Continue

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.loops = Loops(self._begins, self._starts)
        self.loop, self.round, self.arrived = self.loops.loop, self.loops.round, self.loops.arrived
        self.positions: dict[str, Position] = {}
        self.acts = False
        self.changed = 0
        self.later: list[Any] = []

    def _begins(self, loop: str, _frame: FrameType) -> None:
        self.begun.append(loop)

    def _starts(self, loop: Loop) -> None:
        loop.seek = self.positions.pop(loop.id, None)

    def rank(self, number: int, name: str) -> tuple[int, str]:
        return number, name

    def function(self, function: Any) -> Any:
        return function

    def left(self, loop: str) -> None:
        pass

    def changes(self) -> None:
        self.changed += 1

    def stands_in(self) -> bool:
        return self.acts

    def zero_makes(self, *names: str) -> Any:
        return lambda make: self.later.append((make, names))


@pytest.fixture
def steering() -> Iterator[Steering]:
    made = Steering()
    setattr(builtins, STEERING, made)
    yield made
    delattr(builtins, STEERING)


def run(steering: Steering, text: str, **names: Any) -> dict[str, Any]:
    """Run a script's text as its own module."""
    code, places = rewrite(text, "/x/train.py", "train.py")
    steering.loops.learn("/x/train.py", places)
    names["__name__"] = "__main__"
    exec(code, names)
    return names


PLAIN = '''
def f(n):
    """Doc."""
    out = []
    for i, x in enumerate(range(n), 1):
        if x == 2:
            continue
        for y in "ab":
            if y == "b" and x == 4:
                break
            out.append((i, x, y))
        else:
            out.append("whole")
    else:
        out.append("end")
    while True:
        out.append(len(out))
        if len(out) > 14:
            return out

def g():
    for x in range(3):
        yield str(x)

result = f(5), list(g()), [x for x in range(3)]
'''


def test_a_script_does_what_it_did(steering: Steering) -> None:
    before: dict[str, Any] = {}
    exec(compile(PLAIN, "x", "exec"), before)
    assert run(steering, PLAIN)["result"] == before["result"]


def test_line_numbers_are_the_scripts(steering: Steering) -> None:
    text = "def f(x):\n    for _ in str(x):\n        if x:\n            int(\n              'a')\nf(1)\n"
    with pytest.raises(ValueError, match="invalid literal") as caught:
        run(steering, text)
    lines = [one.lineno for one in traceback.extract_tb(caught.value.__traceback__) if one.filename == "/x/train.py"]
    assert lines == [6, 4]


def test_a_round_is_gone_through_again_with_another_item(steering: Steering) -> None:
    text = """
def work(x):
    seen.append(("head", x))
    backward()
    seen.append(("tail", x))

for epoch in range(2):
    for i, x in enumerate("ab"):
        work((epoch, i, x))
"""
    seen: list[Any] = []
    slots = iter([True, False] * 4)

    def backward() -> None:
        at = steering.loops.around(sys._getframe(1))[0]
        assert at.loop is not None
        if next(slots):
            at.loop.again.append((at.loop.item[0], "other"))
            steering.loops.go_on(at)

    run(steering, text, seen=seen, backward=backward)
    assert seen[:3] == [("head", (0, 0, "a")), ("head", (0, 0, "other")), ("tail", (0, 0, "other"))]
    assert [what for what, _ in seen] == ["head", "head", "tail"] * 4


def test_a_chain_that_makes_new_items_keeps_its_numbers(steering: Steering) -> None:
    seen: list[Any] = []
    left = [DRAW]

    def call() -> None:
        at = steering.loops.around(sys._getframe(1))[0]
        if left and at.loop is not None:
            at.loop.again.append(left.pop())
            steering.loops.go_on(at)

    run(
        steering,
        "for i, x in enumerate(map(str.upper, 'abc')):\n    seen.append((i, x))\n    call()\n",
        seen=seen,
        call=call,
    )
    assert seen == [(0, "A"), (0, "B"), (1, "C")]


def test_loops_around_a_call_are_found_through_functions_and_generators(steering: Steering) -> None:
    text = """
def every(batches):
    for batch in batches:
        yield batch
        str()

def epoch():
    for x in every(source()):
        look("body")

def source():
    look("made")
    yield 1

for e in range(1):
    while True:
        epoch()
        break
"""
    found: dict[str, list[Any]] = {}

    def look(where: str) -> None:
        found[where] = [(one.place.id, one.pulling) for one in steering.loops.around(sys._getframe(1))]

    run(steering, text, look=look)
    outer = [("train.py:16", False), ("train.py:15", False)]
    assert found["body"] == [("train.py:8", False), *outer]
    assert found["made"] == [("train.py:3", True), ("train.py:8", True), *outer]


@pytest.mark.parametrize(
    ("loop", "to", "left"),
    [
        ("range(5)", Position("train.py:1", 4, 3), [3, 4]),
        ("range(3, 6)", Position("train.py:1", 2, 1), [1, 2, 3, 4, 5]),  # a snapshot that is newer than the others
        ("iter(range(2, 6))", Position("train.py:1", 9, 4), [4, 5]),
        ("iter([[0], [1], [2]])", Position("train.py:1", 2, None), [[1], [2]]),
        ("enumerate('abc')", Position("train.py:1", 3, None), [(2, "c")]),
    ],
)
def test_a_loop_goes_on_where_the_others_are(steering: Steering, loop: str, to: Position, left: list[Any]) -> None:
    seen: list[Any] = []
    steering.positions["train.py:1"] = to
    run(steering, f"for x in {loop}:\n    seen.append(x)\n", seen=seen)
    assert seen == left


def test_a_loop_that_is_under_way_is_sent_elsewhere(steering: Steering) -> None:
    seen: list[Any] = []

    def call(x: int) -> None:
        if x == 0:
            at = steering.loops.around(sys._getframe(1))[-1]
            assert at.loop is not None
            at.loop.seek = Position(at.place.id, 4, 3)
            steering.loops.go_on(at)

    run(
        steering,
        "for x in range(5):\n    for _ in range(2):\n        seen.append(x)\n        call(x)\n",
        seen=seen,
        call=call,
    )
    assert seen == [0, 3, 3, 4, 4]


def test_ranks_are_asked_for(steering: Steering) -> None:
    text = "import os\na = int(os.environ['RANK'])\nb = int(os.getenv('LOCAL_RANK', 3))\nc = int('5')\n"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RANK", "2")
        patch.delenv("LOCAL_RANK", raising=False)
        names = run(steering, text)
    assert (names["a"], names["b"], names["c"]) == ((2, "RANK"), (3, "LOCAL_RANK"), 5)


def test_what_a_stand_in_cannot_do_is_left_out(steering: Steering) -> None:
    text = "writer, rank = None, 0\nif rank == 0:\n    writer.add()\ndone = True\n"
    with pytest.raises(AttributeError):
        run(steering, text)
    steering.acts = True
    assert run(steering, text)["done"]


def test_a_stand_in_survives_a_saver_that_fails(steering: Any) -> None:
    ranks = Ranks(first=False, number=1, acts=lambda: steering.acts)
    steering.stands_in = ranks.stands_in
    text = "if rank == 0:\n    saver = []\ndef save():\n    if saver is not None:\n        saver.pop()\n"
    names = run(steering, text, rank=ranks.rank(), saver=None)
    ranks.objects, steering.acts = [RankZeroObject(*steering.later[0])], True
    ranks.stands_up = ranks.objects[0].take
    ranks.settle()
    assert names["saver"] == []
    names["save"]()
    steering.acts = False
    ranks.settle()
    names["saver"] = []  # its own
    with pytest.raises(IndexError):
        names["save"]()


def test_an_average_that_process_0_keeps_is_kept_by_all(steering: Steering) -> None:
    text = """
class Average:
    updates = 0
    def update(self): self.updates += 1
rank, saved, best = 1, 0, 0
ema = Average() if rank == 0 else None
other = saved if rank == 0 else None
if rank == 0:
    ema.update()
    saved = 1
ema.update()
if not rank:
    best = 1
"""
    names = run(steering, text)
    assert (names["ema"].updates, names["saved"], names["other"], names["best"]) == (2, 0, None, 0)
    assert not steering.changed
    run(steering, text.replace("rank, saved, best = 1", "rank, saved, best = 0"))
    assert steering.changed == 3


MADE_BY_ZERO = """
log = open_log("top") if rank == 0 else None
def main():
    best = writer = None
    if rank == 0:
        import json as codec
        writer, folder = open_log("main"), codec.dumps({})
        writer.write("begins")
    if rank == 0:
        model.load_state_dict("first")
    for epoch in range(2):
        if rank == 0:
            late = open_log("loop")
    yield writer
    yield writer, folder
class Trainer:
    def __init__(self):
        self.best = 0
        if rank != 0:
            self.writer = None
        elif rank == 0:
            self.writer = open_log("self")
made = Trainer()
"""


def test_what_process_0_makes_before_training_can_be_made_by_who_stands_in(steering: Steering) -> None:
    opened: list[str] = []

    class Log:
        def __init__(self, name: str) -> None:
            opened.append(name)

        def write(self, _text: str) -> None:
            pass

    names = run(steering, MADE_BY_ZERO, rank=1, open_log=Log)
    steps = names["main"]()
    assert (names["log"], next(steps), opened, len(steering.later)) == (None, None, [], 2)
    assert [names for _, names in steering.later] == [("log",), ("codec", "folder", "writer")]
    for make, _ in steering.later:
        make()  # still another one's
    assert opened == []
    names["rank"] = 0
    for make, _ in steering.later:
        make()
    assert opened == ["top", "main"]
    assert isinstance(names["log"], Log)
    writer, folder = next(steps)
    assert isinstance(writer, Log)
    assert folder == "{}"


def test_process_0_makes_it_at_once(steering: Steering) -> None:
    opened: list[str] = []
    names = run(steering, "log = opened.append(1) or 'log' if rank == 0 else None", rank=0, opened=opened)
    assert (names["log"], opened, steering.later) == ("log", [1], [])


FILLED_BY_ZERO = """
callbacks, path = [], None
if rank == 0:
    callbacks.append(open_log("list"))
if rank == 0:
    path = "out.pt"
name = "mine" if rank == 0 else None
"""


def test_lists_and_plain_values_are_made_by_process_0_too(steering: Steering) -> None:
    names = run(steering, FILLED_BY_ZERO, rank=1, open_log=str)
    assert [made for _, made in steering.later] == [("callbacks",), ("path",), ("name",)]
    names["rank"] = 0
    for make, _ in steering.later:
        make()
    assert (names["callbacks"], names["path"], names["name"]) == (["list"], "out.pt", "mine")


def test_an_evaluation_in_the_loop_may_have_annotations() -> None:
    text = """
for epoch in range(3):
    for x, y in loader:
        f(x).backward()
        optimizer.step()
    correct: int = 0
    for x, y in tests:
        correct += g(x)
    dist.all_reduce(correct)
"""
    rewrite(text, "/x/train.py", "train.py")
