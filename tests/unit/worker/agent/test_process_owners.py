"""Tests for attributing the processes in a process table to workers."""

import asyncio
from unittest import mock

from reknit._utils.procfs import ProcessEntry, descendants
from reknit.worker.agent.orphans import Orphans

GUARD, FORK, A, B = 10, 11, 20, 30


def row(parent: int, session: int, started: int = 1, state: str = "S") -> ProcessEntry:
    return ProcessEntry(parent=parent, session=session, started=started, state=state)


def base() -> dict[int, ProcessEntry]:
    return {
        1: row(0, 1),
        5: row(1, 5),
        GUARD: row(5, GUARD),
        FORK: row(GUARD, GUARD),
        A: row(FORK, A),
        B: row(FORK, B),
    }


def left_by_a(
    table: dict[int, ProcessEntry],
    owners: Orphans | None = None,
) -> set[int]:
    table = {pid: r for pid, r in table.items() if pid != A}
    table = {
        pid: row(GUARD, r.session, r.started, r.state) if r.parent == A else r
        for pid, r in table.items()
    }
    return (owners or Orphans()).find(table, "w-a", A, {B: "w-b"}, GUARD)


def test_descendants() -> None:
    assert descendants(base(), [GUARD]) == {FORK, A, B}
    assert descendants(base(), [A]) == set()


def test_worker_without_children_leaves_no_processes() -> None:
    assert left_by_a(base()) == set()


def test_worker_owns_all_descendants() -> None:
    table = base() | {21: row(A, A), 22: row(21, A), 31: row(B, B), 32: row(31, B)}
    assert left_by_a(table) == {21, 22}


def test_worker_owns_orphan_in_its_session() -> None:
    assert left_by_a(base() | {22: row(GUARD, A)}) == {22}


def test_worker_owns_new_orphan_in_another_session() -> None:
    # The process called setsid() and its parent exited, so it is now a new child of the guard.
    assert left_by_a(base() | {22: row(GUARD, 22), 23: row(22, 22)}) == {22, 23}


def test_orphan_previously_owned_by_another_worker_is_spared() -> None:
    owners = Orphans()
    owners.observe(base() | {31: row(B, 31)}, {A: "w-a", B: "w-b"}, GUARD)
    assert left_by_a(base() | {31: row(GUARD, 31)}, owners) == set()


def test_orphan_is_attributed_by_its_environment() -> None:
    marks = {31: "w-b", 21: "w-a"}
    table = base() | {31: row(GUARD, 31), 21: row(GUARD, 21)}
    with mock.patch("reknit.worker.agent.orphans._worker_in_environment", marks.get):
        assert left_by_a(table) == {21}


def test_preexisting_unrelated_process_is_spared() -> None:
    owners = Orphans()
    unrelated = {40: row(GUARD, 40)}
    owners.observe(base() | unrelated, {A: "w-a", B: "w-b"}, GUARD)
    assert left_by_a(base() | unrelated, owners) == set()


def test_reused_pid_is_not_attributed_to_old_owner() -> None:
    owners = Orphans()
    owners.observe(base() | {21: row(A, 21, started=5)}, {A: "w-a", B: "w-b"}, GUARD)
    assert left_by_a(base() | {21: row(1, 21, started=9)}, owners) == set()


def test_zombies_are_ignored() -> None:
    assert left_by_a(base() | {22: row(GUARD, A, state="Z")}) == set()


def test_session_determines_owner_without_guard() -> None:
    table = {pid: r for pid, r in base().items() if pid != GUARD} | {21: row(5, A)}
    assert left_by_a(table) == {21}


def test_orphan_of_another_user_does_not_block_the_replacement() -> None:
    with (
        mock.patch("os.kill", side_effect=PermissionError),
        mock.patch("reknit._utils.procfs.table", return_value={21: row(GUARD, A)}),
    ):
        assert asyncio.run(Orphans().kill("a", A, {}, GUARD)) == set()
