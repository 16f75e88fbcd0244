"""Who has other data, or another script, than the others: by majority before the run, by those that run afterwards."""

from __future__ import annotations

import msgspec
import pytest

from reknit.events import Content, JobInexact, Terms, WorkerRefused
from reknit.sampling.dataset_content import combine
from reknit.services.membership.compatibility import minority_datasets
from reknit.services.membership.state import Worker
from support.membership.fake_cluster import TERMS, Town

ROWS = {n: 1000 + n for n in range(50)}
SWAPPED = {**ROWS, 7: ROWS[31], 31: ROWS[7]}


def holding(rows: dict[int, int]) -> Content:
    return Content(samples={"3": rows[3]}, sums={"50": combine(rows.items(), 50)})


@pytest.mark.parametrize(
    ("data", "out"),
    [
        ([ROWS, ROWS, ROWS], []),
        ([ROWS, ROWS, SWAPPED], ["w2"]),
        ([SWAPPED, ROWS, ROWS], ["w0"]),
        ([ROWS, SWAPPED], ["w1"]),
        ([ROWS], []),
        ([], []),
    ],
)
def test_what_most_have_counts(data: list[dict[int, int]], out: list[str]) -> None:
    workers = [Worker(f"w{n}", 1, "a", n, "", content=holding(rows)) for n, rows in enumerate(data)]
    found = minority_datasets(workers)
    assert [worker for worker, _ in found] == out
    assert all("samples 7, 31 of the dataset hold other content there" in why for why in found.values())


def terms(rows: dict[int, int], **code: str) -> Terms:
    return msgspec.structs.replace(TERMS, content=holding(rows), code=code)


def town_of(**kept: Terms) -> Town:
    town = Town(min_nodes=1, max_nodes=len(kept), last_call=0.5)
    for name, mine in kept.items():
        town.register(f"{name}-0", terms=mine)
    town.run(3.0)
    return town


def test_the_first_one_with_other_data_does_not_decide() -> None:
    town = town_of(a=terms(SWAPPED), b=terms(ROWS), c=terms(ROWS))
    assert [r.worker for r in town.refusals] == ["a-0"]
    assert "its data or labels differ from those of b-0: samples 7, 31" in town.refusals[0].reason
    assert town.members == ["b-0", "c-0"]


def test_who_comes_later_is_compared_with_those_that_train() -> None:
    town = town_of(a=terms(SWAPPED), b=terms(ROWS), c=terms(ROWS))
    town.committed(3)
    town.register("d-0", terms=terms(SWAPPED))
    town.register("e-0", terms=terms(ROWS))
    town.run(3.0)
    assert [r.worker for r in town.refusals] == ["a-0", "d-0"]
    assert town.members == ["b-0", "c-0", "e-0"]


def test_one_that_the_others_put_out_is_out_at_once_and_for_good() -> None:
    town = town_of(a=terms(ROWS), b=terms(ROWS), c=terms(ROWS))
    town.committed(3)
    town.say(WorkerRefused(worker="b-0", incarnation=1, reason="it computes another gradient"))
    town.run(0.1)
    assert town.members == ["a-0", "c-0"]
    assert not town.world.planned, "the step in flight cannot be finished with it"
    town.exited("b-0", code=1)
    assert town.houses[0].view.record.restarts == 0, "it was told to end"
    town.again("b-0")
    town.run(3.0)
    assert town.members == ["a-0", "c-0"]


@pytest.mark.parametrize(
    ("node", "code", "said"),
    [
        ("d", {"train.py": "1", "paths.py": "d"}, ""),
        ("d", {"train.py": "2", "paths.py": "a"}, "train.py"),
        ("d", {"train.py": "1", "model.py": "2"}, "model.py"),
        ("a", {"train.py": "1", "paths.py": "b"}, "paths.py"),
        ("a", {"train.py": "1", "paths.py": "a", "new.py": "1"}, ""),
        ("d", {}, ""),
    ],
)
def test_a_script_that_was_edited_is_named(node: str, code: dict[str, str], said: str) -> None:
    ours = {name: terms(ROWS, **{"train.py": "1", "paths.py": name, "model.py": "1"}) for name in "abc"}
    town = town_of(**ours)
    town.committed(3)
    town.register(f"{node}-9", node=node, terms=terms(ROWS, **code))
    town.run(3.0)
    assert [r.reason.split()[0] for r in town.refusals] == [said] * bool(said)


@pytest.mark.parametrize(("resume", "rows", "told"), [(True, SWAPPED, 1), (True, ROWS, 0), (False, SWAPPED, 0)])
def test_data_that_changed_between_two_runs_are_told(resume: bool, rows: dict[int, int], told: int) -> None:
    town = town_of(a=terms(ROWS))
    town.committed(3)
    town.stop()
    town.finished("a-0")
    town.run(3.0)
    assert town.end is not None
    town.submit("run2", resume=resume, max_nodes=1, last_call=0.5)
    town.register("a-0", 2, terms=terms(rows))
    town.run(3.0)
    said = [event for _, event, _ in town.log if isinstance(event, JobInexact)]
    assert len(said) == told
    assert all("samples 7, 31 hold other content now" in e.difference for e in said)
