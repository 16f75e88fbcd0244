"""Tests for retention, which never deletes the latest, pinned or foreign checkpoints, or those of
other lineages.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given

from reknit.checkpoint.lineage import CheckpointStatus, Listed
from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.checkpoint.policy import find_deletable, find_dependent_run, latest_regular

INDEX = StoredFile(number=-1, bytes=1, hash="", worker="w")
CHUNK = StoredFile(number=0, bytes=1, hash="", worker="w")


def item(
    step: int,
    *,
    run: str = "r",
    parent: str = "",
    pinned: bool = False,
    problem: str = "",
    job: str = "j",
    finite: bool = True,
) -> Listed:
    manifest = Manifest(
        checkpoint=f"{run}-{step}",
        number=step,
        job=job,
        run=run,
        step=step,
        index=INDEX,
        chunks=(CHUNK,),
        parent=parent,
        finite=finite,
    )
    status = CheckpointStatus.INCLUDED if job == "j" else CheckpointStatus.FOREIGN
    return Listed(Path(manifest.directory), manifest, problem, status, pinned=pinned)


def deleted_steps(listed: list[Listed], **rule: int) -> list[int]:
    return [
        manifest.step
        for _, manifest, _ in find_deletable(listed, run="r", keep=rule.pop("keep", 2), **rule)
    ]


STEPS = [60, 50, 40, 30, 20, 10]


@pytest.mark.parametrize(
    ("listed", "rule", "expected"),
    [
        ([item(s) for s in STEPS], {"keep": 2}, [10, 20, 30, 40]),
        ([item(s) for s in STEPS], {"keep": 6}, []),
        ([item(s) for s in STEPS], {"keep": 0}, [10, 20, 30, 40, 50]),
        ([item(s) for s in STEPS], {"keep": -3}, [10, 20, 30, 40, 50]),
        ([item(60), item(50), item(40, pinned=True), item(30)], {"keep": 1}, [30, 50]),
        ([], {"keep": 1}, []),
        ([item(s, finite=s < 40) for s in STEPS], {"keep": 2}, [10, 40, 50]),
        ([item(s, finite=s < 40) for s in STEPS], {"keep": 1}, [10, 20, 40, 50]),
        ([item(s, finite=False) for s in STEPS], {"keep": 3}, [10, 20, 30, 40, 50]),
    ],
)
def test_latest_and_pinned_checkpoints_are_kept(
    listed: list[Listed], rule: dict[str, int], expected: list[int]
) -> None:
    assert deleted_steps(listed, **rule) == expected


def test_foreign_and_unreadable_checkpoints_are_ignored() -> None:
    listed = [
        item(9999, job="other", problem="belongs to job other"),
        item(60),
        item(50),
        item(40),
        Listed(Path("step-00000070-z"), None, "torn"),
    ]
    assert deleted_steps(listed, keep=2) == [40]


def test_fresh_run_keeps_checkpoints_of_previous_run() -> None:
    listed = [item(30), item(20), item(10), item(500, run="old"), item(400, run="old")]
    assert deleted_steps(listed, keep=1) == [10, 20]


def test_resumed_run_applies_retention_to_its_lineage() -> None:
    listed = [
        item(520),
        item(510, parent="old-500"),
        item(500, run="old", parent="old-400"),
        item(400, run="old"),
        item(450, run="other"),
    ]
    assert deleted_steps(listed, keep=2) == [400, 500]


def test_branch_keeps_the_later_checkpoints_of_the_run_that_it_has_resumed() -> None:
    listed = [item(40, parent="old-20"), item(30, run="old", parent="old-20"), item(20, run="old")]
    assert deleted_steps(listed, keep=1) == [20]


@pytest.mark.parametrize("status", [CheckpointStatus.LATE, CheckpointStatus.ABANDONED])
@pytest.mark.parametrize("is_related", [False, True])
@pytest.mark.parametrize("finite", [False, True])
def test_excluded_checkpoint_is_replaced_only_by_a_finite_one_of_its_lineage(
    status: CheckpointStatus, is_related: bool, finite: bool
) -> None:
    excluded = dataclasses.replace(item(30, run="old", problem="x"), status=status)
    listed = [item(40, parent="old-20" if is_related else "", finite=finite), excluded]
    assert deleted_steps(listed, keep=1) == ([30] if is_related and finite else [])


@given(
    st.lists(
        st.tuples(st.integers(1, 500), st.booleans(), st.booleans()),
        unique_by=lambda x: x[0],
        max_size=12,
    ),
    st.integers(-1, 5),
)
def test_latest_valid_checkpoint_is_always_kept(
    rows: list[tuple[int, bool, bool]], keep: int
) -> None:
    listed = [
        item(s, pinned=p, problem="bad" if b else "") for s, p, b in sorted(rows, reverse=True)
    ]
    expected = deleted_steps(listed, keep=keep)
    good = [s for s, _, bad in sorted(rows, reverse=True) if not bad]
    assert not set(expected) & set(good[: max(1, keep)])
    assert set(expected) <= set(good)
    assert all(not pinned for s, pinned, _ in rows if s in expected)


def requiring(listed: Listed, *steps: int) -> Listed:
    requires = tuple(item(step).path.name for step in steps)
    return dataclasses.replace(
        listed, manifest=msgspec.structs.replace(listed.manifest, requires=requires)
    )


def test_final_checkpoint_of_a_training_is_kept_while_a_remaining_checkpoint_requires_it() -> None:
    listed = [
        requiring(item(60), 30),
        requiring(item(50), 20),
        requiring(item(40, pinned=True), 10),
    ]
    listed += [item(30), item(20), item(10)]
    assert deleted_steps(listed, keep=1) == [20, 50]
    assert find_dependent_run(listed, "r-30") == "r"


def with_fields(listed: Listed, **fields: object) -> Listed:
    return dataclasses.replace(listed, manifest=msgspec.structs.replace(listed.manifest, **fields))


def test_checkpoint_before_last_normal_loss_is_kept_before_a_spike_is_known() -> None:
    listed = [with_fields(item(60), normal_loss_step=25), *map(item, STEPS[1:])]
    assert deleted_steps(listed) == [10, 30, 40]
    assert deleted_steps(listed, keep=1) == [10, 20, 30, 40, 50]


def test_checkpoint_before_a_spike_survives_a_requeue_and_expires_with_the_spike() -> None:
    protector = with_fields(
        item(60, parent="r-50"), steps_before_spikes=(25,), earlier_runs=("old",)
    )
    listed = [protector, item(20, run="old")]
    assert deleted_steps(listed, keep=1) == []
    assert deleted_steps([item(70, parent="r-60"), *listed], keep=1) == [20, 60]


def test_first_checkpoint_of_each_interval_is_kept_across_requeues() -> None:
    listed: list[Listed] = []
    for hour in range(1, 80):
        runs = [f"r{number}" for number in range(hour // 5 + 1)]
        new = item(hour, run=runs[-1], parent=listed[0].manifest.checkpoint if listed else "")
        listed.insert(0, with_fields(new, created=hour * 3600, earlier_runs=tuple(runs[:-1])))
        deleted = {
            path for path, *_ in find_deletable(listed, run=runs[-1], keep=2, keep_every=86400)
        }
        listed = [one for one in listed if one.path not in deleted]
    assert [one.manifest.step for one in listed] == [79, 78, 72, 48, 24, 1]


def commit(listed: list[Listed], new: Listed, *, keep: int) -> list[Listed]:
    """Add a child of the first listed checkpoint, and return the checkpoints that retention
    keeps.
    """
    parent = listed[0].manifest
    new = with_fields(
        new,
        parent=parent.checkpoint,
        earlier_runs=(*parent.earlier_runs, parent.run),
        regular_ancestor=latest_regular(parent),
    )
    deleted = {path for path, *_ in find_deletable([new, *listed], run=new.manifest.run, keep=keep)}
    return [one for one in (new, *listed) if one.path not in deleted]


@given(st.lists(st.tuples(st.booleans(), st.booleans()), max_size=20))
def test_only_latest_checkpoints_remain_across_runs(saves: list[tuple[bool, bool]]) -> None:
    listed = [item(1)]
    regular = [1]
    for step, (starts_run, has_failed) in enumerate(saves, 2):
        new = item(step, run=f"r{step}" if starts_run else listed[0].manifest.run)
        listed = commit(listed, with_fields(new, after_failure=has_failed), keep=2)
        regular += [] if has_failed else [step]
        assert {one.manifest.step for one in listed} == {step, *regular[-2:]}


def test_abandoned_checkpoint_is_kept_while_another_branch_requires_it() -> None:
    abandoned = [
        dataclasses.replace(item(step), status=CheckpointStatus.ABANDONED, problem="x")
        for step in (30, 20)
    ]
    listed = [item(60), requiring(item(40, run="branch"), 30), *abandoned]
    assert [manifest.step for _, manifest, _ in find_deletable(listed, run="r", keep=1)] == [20]
