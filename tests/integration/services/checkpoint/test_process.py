"""Tests for the checkpoint service, which applies the retention policy and removes interrupted
saves.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.lineage import Listed
from reknit.checkpoint.manifest import MANIFEST, PIN
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    CheckpointDeleted,
    CheckpointFailed,
    CleanupFailed,
    Event,
    JobSubmitted,
)
from reknit.services.checkpoint.app import act, clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog, CheckpointState, Cleanup, decide
from support.buses import joined, until
from support.checkpoints import JOB, RUN, Saver, catalog_after, save, write_files
from support.services.service_process import ServiceProcess


def steps_in(root: Path) -> list[int]:
    return sorted(int(path.name.split("-")[1]) for path in (root / JOB).glob("step-*"))


class Service:
    """The service without a broker, for a run with `--keep 1`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.deleted: list[str] = []
        self._state = CheckpointState(JOB)
        self.receive(
            JobSubmitted(run=RUN, script="t.py", checkpoint_dir=str(root), checkpoint_keep=1)
        )

    def receive(self, event: Event) -> list[int]:
        """Handle an event and its consequences, and return the steps that remain."""
        decision = decide(self._state, ReducerInput(JOB, event, 0.0, live=True))
        self._state = decision.state
        for action in decision.actions:
            deleted = clean_up_checkpoints(
                self.root, JOB, action.run, keep=action.keep, catalog=action.catalog
            )
            for checkpoint, reason in deleted.items():
                self.deleted.append(checkpoint)
                self.receive(CheckpointDeleted(checkpoint=checkpoint, reason=reason))
        return steps_in(self.root)

    def commit(self, step: int, generation: int = 1, good_step: int | None = None) -> list[int]:
        checkpoint = f"{RUN}-g{generation}n{step}"
        save(self.root, step, checkpoint)
        event = catalog_after(checkpoint, step).committed
        return self.receive(msgspec.structs.replace(event, good_step=good_step))


def test_uncommitted_save_is_deleted_only_once_it_cannot_be_in_progress(tmp_path: Path) -> None:
    service = Service(tmp_path)
    for generation, step in (1, 15), (1, 30), (2, 5):
        write_files(tmp_path, step, f"{RUN}-g{generation}n{step}")
    assert service.commit(10) == [5, 10, 15, 30]
    assert service.commit(20) == [5, 20, 30]
    assert service.receive(CheckpointFailed(checkpoint="other-g3n1", reason="")) == [5, 20, 30]
    assert service.receive(CheckpointFailed(checkpoint=f"{RUN}-g2n5", reason="")) == [5, 20]
    assert service.commit(25, generation=2) == [25]
    assert service.deleted == [f"{RUN}-g1n10", f"{RUN}-g1n20"]


@pytest.mark.parametrize(("good_step", "kept"), [(None, [30]), (20, [20, 30]), (19, [10, 30])])
def test_checkpoint_from_before_the_latest_audit_is_kept(
    tmp_path: Path, good_step: int | None, kept: list[int]
) -> None:
    service = Service(tmp_path)
    for step in 10, 20:
        save(tmp_path, step)
    assert service.commit(30, good_step=good_step) == kept


def test_checkpoint_that_the_user_has_removed_is_reported_once(tmp_path: Path) -> None:
    service = Service(tmp_path)
    service.commit(10)
    shutil.rmtree(tmp_path / JOB)
    service.commit(20)
    service.commit(30)
    assert service.deleted == [f"{RUN}-g1n10", f"{RUN}-g1n20"]


def test_checkpoint_that_is_committed_or_pinned_during_a_cleanup_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pinned = save(tmp_path, 10)
    write_files(tmp_path, 15, f"{RUN}-15")
    save(tmp_path, 20)

    def list_and_then_change(root: Path, job: str) -> list[Listed]:
        listed = list_manifests(root, job)
        (pinned / PIN).touch()
        save(tmp_path, 15)
        return listed

    monkeypatch.setattr("reknit.services.checkpoint.app.list_manifests", list_and_then_change)
    clean_up_checkpoints(tmp_path, JOB, RUN, keep=1, catalog=catalog_after(f"{RUN}-20", 20))
    assert len(list_manifests(tmp_path, JOB)) == 3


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
            # Retention is the last deletion of a cleanup.
            await until(lambda: 20 not in steps_in(root), "the cleanup at the start")
            assert steps_in(root) == [10, 30, 35]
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


@contextlib.contextmanager
def without_root() -> Iterator[int]:
    """Yield the effective UID, after giving up root's right to ignore permissions."""
    original = os.geteuid()
    os.seteuid(original or 65534)
    try:
        yield os.geteuid()
    finally:
        os.seteuid(original)


@pytest.mark.parametrize("mode", [0o555, 0o000], ids=["read-only", "private"])
async def test_service_names_owner_and_own_user_when_permission_is_denied(
    endpoint: Endpoint, mode: int
) -> None:
    # Other users cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        root.chmod(0o755)
        save(root, 10)
        save(root, 20)
        for checkpoint in (root / JOB).glob("step-*"):
            checkpoint.chmod(mode)
        catalog = Catalog(kept=(f"{RUN}-10", f"{RUN}-20"))
        async with joined(endpoint) as bus:
            with without_root() as user:
                await act(bus, JOB, Cleanup(directory, RUN, 1, catalog, 0.0))
            [failure] = [received.event for received in await bus.backlog(job=JOB)]
    assert isinstance(failure, CleanupFailed)
    assert "Permission denied" in failure.reason
    assert failure.reason.endswith(f"UID {os.getuid()}, and the service runs as UID {user}")
