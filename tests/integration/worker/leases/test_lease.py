"""Tests for `reknit.lease`, both standalone and with a real broker and shards service."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import reknit
from harness.waiting import until
from reknit._utils.errors import ShardsFailed, StateError, UsageError
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.events import JobSubmitted, LeaseGranted, LeaseLoopChanged, ShardsReported, WorkerDying
from reknit.worker.leases import api as lease_api
from reknit.worker.leases.api import Lease, Shard
from reknit.worker.process import current_session
from reknit.worker.process.failure import Left
from support.services.service_process import ServiceProcess


@pytest.fixture(scope="module")
def service(endpoint: Endpoint) -> Iterator[ServiceProcess]:
    with ServiceProcess("shards", endpoint) as service:
        yield service


@pytest.fixture
def job(
    endpoint: Endpoint, service: ServiceProcess, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    """Make this process worker w0 of a new job, and yield the job's name."""
    name = f"j{uuid.uuid4().hex[:8]}"
    context = WorkerContext(
        endpoint=endpoint, job=name, run="r", node="n", worker="w0", incarnation=1
    )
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
    """Iterate over a lease and return its items in the order received."""
    seen: list[Any] = []
    for shard in work:
        seen += shard
        do(shard)
    return seen


def test_each_item_is_leased_once_and_results_keep_source_order(anywhere: str) -> None:
    work = reknit.lease("l", list("abcdefghij"), size=3, epochs=2)
    seen = []
    for shard in work:
        seen.append((shard.epoch, list(shard), list(shard.indices)))
        shard.result = {"text": "".join(shard), "where": torch.tensor(list(shard.indices))}
    assert sorted(item for _, items, _ in seen for item in items) == sorted("abcdefghij" * 2)
    assert len(seen) == len(work) == 8
    assert [r["text"] for r in work.results()] == ["abc", "def", "ghi", "j"] * 2
    assert work.results()[2]["where"].tolist() == [6, 7, 8]


def test_second_pass_over_finished_lease_is_rejected(anywhere: str) -> None:
    work = reknit.lease("l", [1, 2])
    assert work_on(work) == [1, 2]
    with pytest.raises(UsageError, match="already iterated"):
        work_on(work)


def test_priority_changes_lease_order_but_not_result_order(anywhere: str) -> None:
    work, seen = reknit.lease("l", [3, 1, 4, 1, 5], priority=sum), []
    for shard in work:
        seen += shard
        shard.result = shard[0]
    assert seen == [5, 4, 3, 1, 1]
    assert work.results() == [3, 1, 4, 1, 5]


def test_repeated_pass_reports_failed_shards_without_launcher() -> None:
    work = reknit.lease("l", [1], tries=1)
    for _ in range(2):
        with pytest.raises(ShardsFailed, match="shard 0: odd"):
            work_on(work, lambda shard: shard.fail("odd"))


def test_failed_shard_is_retried_last_and_then_reported(anywhere: str) -> None:
    seen, work = [], reknit.lease("l", range(4), tries=2)

    def do(shard: Shard) -> None:
        seen.append(shard[0])
        if shard[0] == 1:
            shard.fail("odd")
        shard.result = shard[0]

    with pytest.raises(
        ShardsFailed, match=r"^1 shard of lease 'l' exceeded the retry limit; .*: shard 1: odd\n"
    ):
        work_on(work, do)
    assert seen == [0, 1, 2, 3, 1]
    assert work.results() == [0, None, 2, 3]


@pytest.mark.parametrize(
    ("result", "why"),
    [(lambda: 0, "which cannot be serialized"), (b"x" * 2**23, "8.0 MiB, but the limit is 4")],
)
def test_unserializable_or_oversized_result_raises(anywhere: str, result: Any, why: str) -> None:
    with pytest.raises(StateError, match=why):
        work_on(reknit.lease("l", [1]), lambda shard: setattr(shard, "result", result))


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ([], "is empty"),
        ("corpus.txt", "got a single str"),
        (Path("corpus.txt"), "got a single PosixPath"),
        ({1, 2}, "got a set"),
        ({"a": 1}, "got a dict"),
        ((x for x in "ab"), "got a generator"),
        (torch.utils.data.DataLoader([1, 2]), "got a DataLoader"),  # type: ignore[arg-type]
    ],
)
def test_invalid_source_is_rejected_with_hint(source: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        reknit.lease("l", source)
    assert caught.value.hint


def test_digest_ignores_the_order_of_keys() -> None:
    first, same, other = (
        lease_api._digest([("file", options)], range(1))
        for options in ({"a": 1, 2: 3}, {2: 3, "a": 1}, {"a": 3, 2: 1})
    )
    assert first == same != other


def test_digest_depends_on_shard_order_for_opaque_items() -> None:
    """Otherwise the same shard index would refer to different items on different workers."""
    items = [object(), object()]
    assert lease_api._digest(items, range(2)) == ""
    assert lease_api._digest(items, [0, 1]) != lease_api._digest(items, [1, 0])


def test_results_raises_before_all_shards_are_done() -> None:
    with pytest.raises(UsageError, match="2 shards of lease 'l' are not done yet"):
        reknit.lease("l", [1, 2]).results()


class OtherWorker:
    """A fake second worker that publishes lease events directly."""

    def __init__(self, endpoint: Endpoint, job: str) -> None:
        self.bus, self.job = BusThread(endpoint, "w1"), job
        self.bus.start()
        self.granted: list[LeaseGranted] = []
        self.bus.follow(self._on_event, job=job, areas=["lease"])

    def _on_event(self, received: Any) -> None:
        self.granted.append(received.event)

    def take_shard(self, shards: int, source: str = "") -> None:
        """Lease the first shard and never finish it."""
        me = {"worker": "w1", "incarnation": 1, "run": "r", "lease": "l"}
        self.bus.publish(
            self.job, LeaseLoopChanged(node="n", shards=shards, items=shards, source=source, **me)
        )
        self.bus.publish(self.job, ShardsReported(want=1, **me))
        until(lambda: self.granted, "the other worker has leased a shard")

    def die(self) -> None:
        self.bus.publish(self.job, WorkerDying(worker="w1", incarnation=1, node="n", pid=1))


@pytest.fixture
def other(endpoint: Endpoint, job: str) -> Iterator[OtherWorker]:
    other = OtherWorker(endpoint, job)
    yield other
    other.bus.close()


def test_idle_worker_takes_over_shard_of_dead_worker(other: OtherWorker) -> None:
    other.take_shard(5)
    seen = []
    timer = threading.Timer(
        0.0,
        lambda: (until(lambda: len(seen) == 4, "the remaining shards are done"), other.die()),
    )
    timer.start()
    for shard in reknit.lease("l", range(5)):
        seen += shard
    timer.join()
    assert seen == [1, 2, 3, 4, 0]


def test_lease_with_same_name_and_different_source_is_rejected(other: OtherWorker) -> None:
    other.take_shard(4, source="theirs")
    with pytest.raises(UsageError, match="different items"):
        list(reknit.lease("l", ["a", "b", "c", "d"]))


def test_draining_worker_finishes_its_shard_and_exits(job: str) -> None:
    """A graceful leave loses no progress (horovod/horovod#3399)."""
    seen = []

    def request_drain() -> None:
        session = current_session.current()
        assert session is not None
        session.drain("SIGTERM")

    with pytest.raises(Left):
        work_on(reknit.lease("l", range(100)), lambda shard: (seen.extend(shard), request_drain()))
    assert seen == [0]
    with pytest.raises(Left):  # Outside the loop, the worker exits immediately.
        request_drain()


def test_lease_survives_service_restarts_and_duplicate_service(
    job: str, service: ServiceProcess, endpoint: Endpoint
) -> None:
    def kill(shard: Shard) -> None:
        if shard[0] in (10, 100):
            service.kill()
            service.start()

    with ServiceProcess("shards", endpoint):
        assert sorted(work_on(reknit.lease("l", range(300)), kill)) == list(range(300))


@pytest.mark.parametrize(
    "kind", [lambda ids: ids, torch.Tensor.numpy, list, lambda ids: ids.numpy().astype(str)]
)
def test_reordered_array_has_different_digest(kind: Callable[[Any], Any]) -> None:
    ids = torch.arange(20)
    first, same, other = (
        lease_api._digest(kind(one), range(20)) for one in (ids, ids.clone(), ids.flip(0))
    )
    assert first == same != other


def test_result_set_after_next_shard_is_rejected() -> None:
    first, _ = list(reknit.lease("ahead", [1, 2]))
    with pytest.raises(UsageError, match="cannot set the result"):
        first.result = 1
    with pytest.raises(UsageError, match="cannot set the failure"):
        first.fail("no")


def test_single_element_strided_tensor_is_valid_result() -> None:
    work = reknit.lease("column", [1])
    for shard in work:
        shard.result = torch.tensor([[1.0, 2.0]])[:, 1]
    assert work.results()[0].tolist() == [2.0]
