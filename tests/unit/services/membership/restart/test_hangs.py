"""Tests for the diagnosis of hangs, and for the evidence that the agent keeps."""

from __future__ import annotations

import pytest

from reknit._compat.flight_recorder import Counters
from reknit.events import Stall
from reknit.job.run.hangs import NO_SUSPECT_TEXT, find_hang
from reknit.worker.agent.rank import FinalStall
from reknit.worker.process.agent_channel import Progress

ABSENT = Stall(seconds=40)
RECEIVING = Stall(seconds=40, collective="recv", open_ended=True)
TIMED_OUT = Stall(seconds=8, collective="all_reduce", timed_out=True)


def waits(
    *members: int,
    seconds: float = 40,
    sequence: int = 1,
    name: str = "all_reduce",
    shapes: str = "",
) -> Stall:
    collective = f"{name} #{sequence} in {members}"
    return Stall(
        seconds, collective, shapes, group=str(members), members=members or None, sequence=sequence
    )


def connects(seconds: float) -> Stall:
    return Stall(seconds=seconds, collective="barrier", connecting=True)


@pytest.mark.parametrize(
    ("stalls", "rank"),
    [
        pytest.param(
            [ABSENT, waits(1, 2), waits(2, 3, seconds=20), ABSENT], 3, id="chain and bystander"
        ),
        pytest.param([RECEIVING, waits(), waits(), None], 3, id="pipeline"),
        pytest.param([waits(), waits(), ABSENT, ABSENT], 2, id="whole node"),
        pytest.param([waits(), waits(), waits(2, 3), waits(2, 3)], 2, id="group within a node"),
        pytest.param([waits(), waits(1, 2), waits(1, 2), waits()], None, id="group across nodes"),
        pytest.param([waits(), ABSENT, ABSENT, waits()], None, id="two nodes"),
        pytest.param([waits()] * 4, None, id="all wait"),
        pytest.param([waits(sequence=2)] + [waits()] * 3, None, id="one is ahead"),
        pytest.param(
            [waits(name="scatter", shapes="[4]")] + [waits(name="scatter")] * 3,
            None,
            id="uneven shapes",
        ),
        pytest.param([Stall(seconds=40, idle_seconds=40)] * 4, None, id="all idle"),
        pytest.param([connects(40)] * 3 + [ABSENT], 3, id="first collective"),
        pytest.param([connects(150)] * 4, None, id="all connect"),
    ],
)
def test_hang_names_a_rank_only_if_the_suspects_share_a_node(
    stalls: list[Stall | None], rank: int | None
) -> None:
    hang = find_hang(stalls, "aabb", 30)
    assert hang.rank == rank
    assert (NO_SUSPECT_TEXT in hang.description) == (rank is None)


@pytest.mark.parametrize(
    "peer", [None, connects(100), Stall(seconds=100, starting=True), Stall(seconds=20)]
)
def test_slow_start_is_not_a_hang(peer: Stall | None) -> None:
    assert find_hang([connects(100), peer], "ab", 30) is None


@pytest.mark.parametrize(
    ("stalls", "start", "peers"),
    [
        ([waits(), waits(), waits(), ABSENT], "rank 3 did not reach all_reduce", "ranks 0, 1, 2"),
        ([waits(), ABSENT, ABSENT, ABSENT], "ranks 1, 2, 3 did not reach all_reduce", "rank 0"),
        ([waits(name="barrier")] + [waits()] * 3, "rank 0 called barrier", "ranks 1, 2, 3"),
    ],
)
def test_description_names_all_suspects_and_the_ranks_that_wait(
    stalls: list[Stall], start: str, peers: str
) -> None:
    description = find_hang(stalls, "aabb", timeout=30).description
    assert description.startswith(start)
    assert f"which {peers} entered" in description


def test_long_recv_is_not_a_hang() -> None:
    assert find_hang([RECEIVING, ABSENT], "ab", 30) is None


@pytest.mark.parametrize(
    ("is_nccl", "completed", "advances"),
    [(True, 3, False), (True, 4, True), (True, -1, True), (False, 3, True)],
)
def test_queuing_behind_an_nccl_collective_is_not_progress(
    is_nccl: bool, completed: int, advances: bool
) -> None:
    before = Counters(enqueued=4, started=-1, completed=completed, is_nccl=is_nccl)
    after = before._replace(enqueued=5)
    assert (before.progress != after.progress) == advances


@pytest.mark.parametrize(
    ("first", "seconds", "second", "count", "expected"),
    [
        pytest.param(waits(), 1, None, 2, waits(), id="collective fails"),
        pytest.param(waits(), 10, ABSENT, 1, ABSENT, id="hangs after a wait"),
        pytest.param(waits(), 60, None, 1, None, id="wait expires"),
        pytest.param(TIMED_OUT, 60, ABSENT, 1, TIMED_OUT, id="slow cleanup"),
        pytest.param(TIMED_OUT, 10, None, 2, None, id="training continues"),
    ],
)
def test_final_stall_outlasts_a_wait_until_the_rank_continues(
    first: Stall, seconds: float, second: Stall | None, count: int, expected: Stall | None
) -> None:
    final = FinalStall()
    final.observe(0.0, Progress("", first, collective_count=1))
    final.observe(seconds, Progress("", second, collective_count=count))
    final.freeze(seconds)
    final.observe(100.0, Progress("", waits(name="barrier"), collective_count=9))
    assert final.freeze(200.0) == expected


@pytest.mark.parametrize(("first", "expected"), [(None, RECEIVING), (waits(), waits())])
def test_short_stall_is_used_only_without_a_recorded_wait(
    first: Stall | None, expected: Stall
) -> None:
    final = FinalStall()
    final.observe(0.0, Progress("", first))
    final.observe(2.0, Progress("", short_stall=RECEIVING))
    assert final.freeze(2.0) == expected
