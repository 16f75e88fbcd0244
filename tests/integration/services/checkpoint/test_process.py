"""Tests for the checkpoint service, which applies the retention policy and removes interrupted
saves.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.manifest import MANIFEST, PIN
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    CheckpointDeleted,
    CleanupFailed,
    JobSubmitted,
)
from reknit.services.checkpoint.app import act, clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog, Cleanup
from support.buses import joined, until
from support.checkpoints import JOB, RUN, Saver, catalog_after, save, write_files
from support.services.service_process import ServiceProcess


def steps_in(root: Path) -> list[int]:
    return sorted(int(path.name.split("-")[1]) for path in (root / JOB).glob("step-*"))


@pytest.mark.parametrize("instances", [1, 2])
async def test_service_cleans_up_at_its_start_and_after_each_commit(
    endpoint: Endpoint, tmp_path: Path, instances: int
) -> None:
    root = tmp_path / "checkpoints"
    saver = Saver("a", root)
    log = []

    async def commit(step: int) -> None:
        saver.reach(saver.save(step))
        await bus.publish(JOB, saver.events[-1])

    async with joined(endpoint) as bus:
        await bus.follow(lambda received: log.append(received.event), job=JOB)
        await bus.publish(
            JOB, JobSubmitted(run=RUN, script="t.py", checkpoint_dir=str(root), checkpoint_keep=1)
        )
        for step in (10, 20, 30):
            await commit(step)
        (Path(saver.events[0].path) / PIN).touch()
        write_files(root, 35, f"{RUN}-g1n35")
        with contextlib.ExitStack() as services:
            for _ in range(instances):
                services.enter_context(ServiceProcess("checkpoint", endpoint))
            await until(lambda: steps_in(root) == [10, 30, 35], "the cleanup at the start")
            await commit(40)
            await until(lambda: steps_in(root) == [10, 40], "the cleanup after the commit")
            await until(
                lambda: sum(isinstance(event, CheckpointDeleted) for event in log) == 2,
                "the events",
            )
            await until(lambda: not list(root.glob("*/*/.reports")), "the removal of the reports")


# https://github.com/bghira/SimpleTuner/pull/2989: an unrelated directory was treated as the latest
# checkpoint.
def test_cleanup_covers_resumed_runs_but_no_foreign_files(tmp_path: Path) -> None:
    note = save(tmp_path, 10, run="old") / "note.txt"
    note.touch()
    write_files(tmp_path, 15, "old-15")
    write_files(tmp_path, 16, "unrelated-16")
    clean_up_checkpoints(tmp_path, JOB, RUN, keep=1, catalog=Catalog())
    assert steps_in(tmp_path) == [10, 15, 16]
    save(tmp_path, 20, parent="old-10")
    clean_up_checkpoints(tmp_path, JOB, RUN, keep=1, catalog=catalog_after(f"{RUN}-20", 20))
    assert steps_in(tmp_path) == [10, 16, 20]
    assert list(note.parent.iterdir()) == [note]


def test_commit_during_a_removal_leaves_no_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "reknit.checkpoint.directory.remove_leftover_files",
        lambda path, _keep: (path / MANIFEST).touch(),
    )
    write_files(tmp_path, 1, f"{RUN}-1")
    save(tmp_path, 2)
    clean_up_checkpoints(tmp_path, JOB, RUN, keep=3, catalog=catalog_after(f"{RUN}-2", 2))
    assert len(list_manifests(tmp_path, JOB)) == 1


def test_cleanup_covers_earlier_terms_that_never_committed(tmp_path: Path) -> None:
    records = RunRecords(tmp_path, JOB)
    for term, run in enumerate(("old", RUN), 1):
        records.mark(run)
        assert records.claim(JobSubmitted(run=run, script="t.py", term=term), "log")
        write_files(tmp_path, term, f"{run}-g1n1s7")
    write_files(tmp_path, 3, "independent-g1n3")
    clean_up_checkpoints(tmp_path, JOB, RUN, keep=1, catalog=Catalog(), event_log="log")
    assert steps_in(tmp_path) == [2, 3]


async def test_service_reports_checkpoints_that_it_cannot_see(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    missing, other, shared = (tmp_path / name for name in ("missing", "other", "shared"))
    save(other, 10, run="old")
    save(shared, 20)
    catalog = Catalog(kept=(f"{RUN}-20",))
    async with joined(endpoint) as bus:
        # Before the first commit, the directory need not exist.
        await act(bus, JOB, Cleanup(str(missing), RUN, 1, Catalog(), 0.0))
        for root in shared, missing, other, "reference://":
            await act(bus, JOB, Cleanup(str(root), RUN, 1, catalog, 0.0))
        assert [received.event for received in await bus.backlog(job=JOB)] == [
            CleanupFailed(f"the run's checkpoints are not visible in {missing / JOB}"),
            CleanupFailed(f"the run's checkpoints are not visible in {other / JOB}"),
            CleanupFailed("unsupported checkpoint URL reference://"),
        ]
    assert not missing.exists()
