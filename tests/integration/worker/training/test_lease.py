"""`reknit.lease` as a script uses it: alone, and as one of several workers over a real broker and a real service."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import reknit
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.events import JobSubmitted, LeaseGranted, ShardsReported, WorkerDying, WorkerLeasing
from reknit.runtime.errors import ShardsFailed, StateError, UsageError
from reknit.worker.process.failure import Left
from reknit.worker.training import current_session, lease_api
from reknit.worker.training.lease_api import Lease, Shard
from support.buses import wait_until
from support.services.service_process import ServiceProcess


@pytest.fixture(scope="module")
def service(endpoint: Endpoint) -> Iterator[ServiceProcess]:
    with ServiceProcess("shards", endpoint) as service:
        yield service


@pytest.fixture
def job(endpoint: Endpoint, service: ServiceProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """This process is worker w0 of a job of its own."""
    name = f"j{uuid.uuid4().hex[:8]}"
    context = WorkerContext(endpoint=endpoint, job=name, run="r", node="n", worker="w0", incarnation=1)
    monkeypatch.setenv(WORKER, to_env(context))
    bus = BusThread(endpoint, "test")
    bus.start()
    bus.publish(name, JobSubmitted(run="r", script="t.py"))
    bus.close()
    yield name
    session = current_session.current()
    if session is not None and session.bus is not None:
        session.bus.close()
    current_session.set_current(None)


@pytest.fixture(params=["alone", "leased"])
def anywhere(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue("job")) if request.param == "leased" else ""


def work_on(work: Lease, do: Callable[[Shard], object] = lambda _shard: None) -> list[Any]:
    """Go through a lease; return its items as they came."""
    seen: list[Any] = []
    for shard in work:
        seen += shard
        do(shard)
    return seen


def test_each_item_once_and_the_results_in_the_order_of_the_source(anywhere: str) -> None:
    work = reknit.lease("l", list("abcdefghij"), size=3, epochs=2)
    seen = []
    for shard in work:
        seen.append((shard.epoch, list(shard), list(shard.indices)))
        shard.result = {"text": "".join(shard), "where": torch.tensor(list(shard.indices))}
    assert sorted(item for _, items, _ in seen for item in items) == sorted("abcdefghij" * 2)
    assert len(seen) == len(work) == 8
    assert [r["text"] for r in work.results()] == ["abc", "def", "ghi", "j"] * 2
    assert work.results()[2]["where"].tolist() == [6, 7, 8]


def test_the_highest_priority_comes_first_and_the_results_are_in_order_all_the_same(anywhere: str) -> None:
    work, seen = reknit.lease("l", [3, 1, 4, 1, 5], priority=sum), []
    for shard in work:
        seen += shard
        shard.result = shard[0]
    assert seen == [5, 4, 3, 1, 1]
    assert work.results() == [3, 1, 4, 1, 5]


def test_what_fails_is_tried_again_last_and_then_named(anywhere: str) -> None:
    seen, work = [], reknit.lease("l", range(4), tries=2)

    def do(shard: Shard) -> None:
        seen.append(shard[0])
        if shard[0] == 1:
            shard.fail("odd")
        shard.result = shard[0]

    with pytest.raises(ShardsFailed, match=r"^1 shard of lease 'l' failed too often, .*: shard 1: odd\n"):
        work_on(work, do)
    assert seen == [0, 1, 2, 3, 1]
    assert work.results() == [0, None, 2, 3]


@pytest.mark.parametrize(
    ("result", "why"), [(lambda: 0, "which cannot travel"), (b"x" * 2**23, "8.0 MiB, of 4 at most")]
)
def test_a_result_that_cannot_be_kept_is_an_error(anywhere: str, result: Any, why: str) -> None:
    with pytest.raises(StateError, match=why):
        work_on(reknit.lease("l", [1]), lambda shard: setattr(shard, "result", result))


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ([], "is empty"),
        ("corpus.txt", "is one str"),
        (Path("corpus.txt"), "is one PosixPath"),
        ({1, 2}, "is a set"),
        ({"a": 1}, "is a dict"),
        ((x for x in "ab"), "is a generator"),
        (torch.utils.data.DataLoader([1, 2]), "is a DataLoader"),  # type: ignore[arg-type]
    ],
)
def test_what_is_no_source_is_refused_with_a_hint(source: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        reknit.lease("l", source)
    assert caught.value.hint


def test_workers_that_order_the_shards_differently_are_told_apart_whatever_the_items_are() -> None:
    """Else a number would mean other items on each of them."""
    items = [object(), object()]
    assert lease_api._digest(items, range(2)) == ""
    assert lease_api._digest(items, [0, 1]) != lease_api._digest(items, [1, 0])


def test_results_are_asked_for_too_early() -> None:
    with pytest.raises(UsageError, match="2 shards of lease 'l' are not done yet"):
        reknit.lease("l", [1, 2]).results()


class Other:
    """Another worker of the job, which says what it likes."""

    def __init__(self, endpoint: Endpoint, job: str) -> None:
        self.bus, self.job = BusThread(endpoint, "w1"), job
        self.bus.start()
        self.granted: list[LeaseGranted] = []
        self.bus.follow(self._hear, job=job, areas=["lease"])

    def _hear(self, received: Any) -> None:
        self.granted.append(received.event)

    def takes(self, shards: int, source: str = "") -> None:
        """Take the first shard, for good."""
        me = {"worker": "w1", "incarnation": 1, "run": "r", "lease": "l"}
        self.bus.publish(self.job, WorkerLeasing(node="n", shards=shards, items=shards, source=source, **me))
        self.bus.publish(self.job, ShardsReported(want=1, **me))
        wait_until(lambda: self.granted, "the other one's shard")

    def dies(self) -> None:
        self.bus.publish(self.job, WorkerDying(worker="w1", incarnation=1, node="n", pid=1))


@pytest.fixture
def other(endpoint: Endpoint, job: str) -> Iterator[Other]:
    other = Other(endpoint, job)
    yield other
    other.bus.close()


def test_who_is_done_waits_for_the_others_and_takes_over_what_they_leave(other: Other) -> None:
    other.takes(5)
    seen = []
    timer = threading.Timer(0.0, lambda: (wait_until(lambda: len(seen) == 4, "the rest"), other.dies()))
    timer.start()
    for shard in reknit.lease("l", range(5)):
        seen += shard
    timer.join()
    assert seen == [1, 2, 3, 4, 0]


def test_a_lease_of_that_name_has_another_source(other: Other) -> None:
    other.takes(4, source="theirs")
    with pytest.raises(UsageError, match="other items there than here"):
        list(reknit.lease("l", ["a", "b", "c", "d"]))


def test_a_worker_that_is_asked_to_leave_finishes_its_shard_and_goes(job: str) -> None:
    """horovod/horovod#3399: a polite leave loses no progress."""
    seen = []

    def asked() -> None:
        session = current_session.current()
        assert session is not None
        session.drain("SIGTERM")

    with pytest.raises(Left):
        work_on(reknit.lease("l", range(100)), lambda shard: (seen.extend(shard), asked()))
    assert seen == [0]
    with pytest.raises(Left):  # outside the loop there is nothing to finish
        asked()


def test_services_that_are_killed_go_on_where_they_were_and_two_do_no_harm(
    job: str, service: ServiceProcess, endpoint: Endpoint
) -> None:
    def kill(shard: Shard) -> None:
        if shard[0] in (10, 100):
            service.kill()
            service.start()

    with ServiceProcess("shards", endpoint):
        assert sorted(work_on(reknit.lease("l", range(300)), kill)) == list(range(300))


@pytest.mark.parametrize("kind", [lambda ids: ids, torch.Tensor.numpy, list, lambda ids: ids.numpy().astype(str)])
def test_arrays_in_another_order_are_another_source(kind: Callable[[Any], Any]) -> None:
    ids = torch.arange(20)
    first, same, other = (lease_api._digest(kind(one), range(20)) for one in (ids, ids.clone(), ids.flip(0)))
    assert first == same != other


def test_a_result_that_comes_after_the_next_shard_is_refused() -> None:
    first, _ = list(reknit.lease("ahead", [1, 2]))
    with pytest.raises(UsageError, match="its result comes too late"):
        first.result = 1
    with pytest.raises(UsageError, match="its failure comes too late"):
        first.fail("no")


def test_a_column_of_one_row_is_a_result() -> None:
    work = reknit.lease("column", [1])
    for shard in work:
        shard.result = torch.tensor([[1.0, 2.0]])[:, 1]
    assert work.results()[0].tolist() == [2.0]
