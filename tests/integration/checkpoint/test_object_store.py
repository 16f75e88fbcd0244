"""Checkpoints in a real S3 server: also in one that fails, is away, refuses, or lists late."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from reknit.checkpoint.commit import commit
from reknit.checkpoint.latest import newest
from reknit.checkpoint.local_cache import (
    fetch,
    folder_here,
    forget_older,
    list_checkpoints,
    note_uploaded,
    note_whole,
    where,
)
from reknit.checkpoint.lookup import find
from reknit.checkpoint.manifest import Manifest, list_manifests, read_manifest, verify
from reknit.checkpoint.object_store import ObjectPath, folder_at
from reknit.checkpoint.storage import REMEMBERED, claim
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime.errors import CheckpointError, StoreUnreachable, UsageError
from reknit.services.checkpoint import cleanup
from reknit.worker.state.chunk_writer import Writer
from support.checkpoints import JOB, RUN, manifest_of, save, snapshot, write_files

pytest.importorskip("moto", reason="the S3 server of these tests is not installed")
from support.servers.object_server import BUCKET, ObjectServer

ADDRESS = f"s3://{BUCKET}/some/runs"


@pytest.fixture(scope="module")
def only_server() -> Iterator[ObjectServer]:
    server = ObjectServer()
    yield server
    server.close()


@pytest.fixture
def server(only_server: ObjectServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectServer]:
    for name, value in only_server.env.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    files = ObjectPath.at(f"s3://{BUCKET}")._files
    files.mkdir(BUCKET)
    yield only_server
    only_server.fail_every, only_server.away, only_server.refused = 0, False, frozenset()
    only_server.list_late(False)
    files.rm(BUCKET, recursive=True)


def upload(path: Path, number: int) -> ObjectPath:
    """Put a local checkpoint into the store, as it is committed there."""
    job = ObjectPath.at(ADDRESS) / JOB
    assert claim(job, path.name, number) == number
    for file in path.iterdir():
        (job / path.name / file.name).write_bytes(file.read_bytes())
    return job / path.name


def test_an_object_is_a_file(server: ObjectServer) -> None:
    folder = ObjectPath.at(f"{ADDRESS}/")
    assert str(folder / "a") == f"{ADDRESS}/a"
    assert not (folder / "a").exists()
    with pytest.raises(FileNotFoundError):
        list(folder.iterdir())
    with pytest.raises(FileNotFoundError):
        (folder / "a").read_bytes()
    (folder / "a").write_bytes(b"one")
    (folder / "b" / "c").write_bytes(b"three")
    assert {(path.name, path.st_size) for path in folder.iterdir()} == {("a", 3), ("b", -1)}
    assert (folder / "b").exists()
    assert (folder / "b" / "c").stat().st_size == 5
    assert (folder / "b" / "c").parent == folder / "b"
    (folder / "a").unlink()
    assert not (folder / "a").exists()
    (folder / "a").unlink(missing_ok=True)


def test_one_of_two_that_write_the_same_name_at_once_wins(server: ObjectServer) -> None:
    file = ObjectPath.at(ADDRESS) / "x"
    assert file.create(b"mine")
    assert file.create(b"mine"), "the answer to the first try may have been lost"
    assert not file.create(b"yours")
    assert file.read_bytes() == b"mine"
    found: list[int] = []
    job = ObjectPath.at(ADDRESS) / JOB
    threads = [threading.Thread(target=lambda i=i: found.append(claim(job, f"step-{i}", 1))) for i in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(found) == [1, 2, 3, 4]


def test_numbers_are_forgotten_after_a_while(server: ObjectServer) -> None:
    job = ObjectPath.at(ADDRESS) / JOB
    claim(job, "old", 1)
    claim(job, "new", 1 + REMEMBERED)
    assert [path.name for path in (job / "numbers").iterdir()] == [f"{1 + REMEMBERED:08d}"]


def test_the_newest_is_fetched_once_and_whole(server: ObjectServer, tmp_path: Path) -> None:
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path / "elsewhere", step), number)
    found, skipped = newest(ADDRESS, JOB, verify)
    assert (found and found.step, skipped) == (20, ())
    asked = len(server.seen)
    here = fetch(list_checkpoints(ADDRESS, JOB)[0].path)
    assert here.parent.parent == folder_here(ADDRESS)
    assert not [one for one in server.seen[asked:] if "chunk" in one], "it is here already"
    min(here.glob("chunk-*")).write_bytes(b"damaged here")
    assert verify(fetch(list_checkpoints(ADDRESS, JOB)[0].path)).step == 20
    for said in (f"{ADDRESS}/{JOB}", f"{ADDRESS}/{JOB}/{here.name}/"):
        assert find(said, verify, lambda: ("", ""))[0].step == 20


def test_what_is_damaged_in_the_store_is_skipped_by_name(server: ObjectServer, tmp_path: Path) -> None:
    upload(save(tmp_path, 10), 1)
    bad = upload(save(tmp_path, 20), 2)
    chunk = next(path for path in bad.iterdir() if path.name.startswith("chunk-00001"))
    chunk.write_bytes(b"x" * chunk.stat().st_size)
    found, skipped = newest(ADDRESS, JOB, verify)
    assert found is not None
    assert found.step == 10
    assert f"{bad.name}/{chunk.name} is damaged" in skipped[0]
    chunk.unlink()
    assert "is not in" in newest(ADDRESS, JOB, verify)[1][0]


def test_each_tenth_request_may_fail(server: ObjectServer, tmp_path: Path) -> None:
    server.fail_every = 10
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path / "elsewhere", step), number)
    found, skipped = newest(ADDRESS, JOB, verify)
    assert (found and found.step, skipped) == (20, ())


def test_a_store_that_is_away_for_a_while_is_waited_for(server: ObjectServer, tmp_path: Path) -> None:
    upload(save(tmp_path, 10), 1)
    server.away = True
    found: list[Manifest | None] = []
    looking = threading.Thread(target=lambda: found.append(newest(ADDRESS, JOB, verify)[0]))
    looking.start()
    asked = len(server.seen)
    while len(server.seen) < asked + 3:
        looking.join(0.05)
        assert looking.is_alive()
    server.away = False
    looking.join(60)
    assert found
    assert found[0] is not None
    assert found[0].step == 10


def test_one_that_stays_away_is_an_error_and_nothing_older_is_taken(server: ObjectServer, tmp_path: Path) -> None:
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path, step), number)
    folder = folder_at(ADDRESS, patience=0.01)
    listed = list_manifests(folder, JOB)
    server.away = True
    with pytest.raises(StoreUnreachable, match=r"s3://my-bucket/some/runs/job cannot be reached"):
        list_manifests(folder, JOB)
    with pytest.raises(StoreUnreachable):
        fetch(listed[0].path)
    with pytest.raises(StoreUnreachable):
        read_manifest(listed[0].path)


def test_what_a_late_listing_misses_is_found(server: ObjectServer, tmp_path: Path) -> None:
    upload(save(tmp_path, 10), 1)
    server.list_late()
    assert newest(ADDRESS, JOB, verify)[0].step == 10  # type: ignore[union-attr]
    for number, step in ((2, 20), (3, 30)):
        upload(save(tmp_path, step), number)
    shown = [path.name for path in (ObjectPath.at(ADDRESS) / JOB).iterdir() if path.name != "numbers"]
    assert len(shown) == 1
    assert newest(ADDRESS, JOB, verify)[0].step == 30  # type: ignore[union-attr]


def test_what_is_wrong_is_said_with_the_next_thing_to_do(
    server: ObjectServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(StoreUnreachable, match="bucket") as missing:
        (ObjectPath.at("s3://nowhere/x", 0.01) / "a").write_bytes(b"")
    assert "make the bucket" in missing.value.hint
    server.refused = frozenset({"PUT"})
    with pytest.raises(StoreUnreachable) as refused:
        (ObjectPath.at(ADDRESS, 0.01) / "a").write_bytes(b"")
    assert "need to list, read, write and delete" in refused.value.hint
    with pytest.raises(UsageError, match="not installed") as lacking:
        ObjectPath.at("gs://x")
    assert lacking.value.hint == "pip install 'reknit[gcs]'"
    with pytest.raises(UsageError, match="foo://x"):
        ObjectPath.at("foo://x")


def test_a_folder_copied_out_of_the_store_is_one_of_checkpoints(server: ObjectServer, tmp_path: Path) -> None:
    upload(save(tmp_path / "one", 10), 1)
    here = fetch(list_checkpoints(ADDRESS, JOB)[0].path)
    shutil.copytree(here.parent, tmp_path / "copy" / JOB)
    assert newest(tmp_path / "copy", JOB, verify)[0].step == 10  # type: ignore[union-attr]
    shutil.rmtree(tmp_path / "copy" / JOB / here.name)
    with pytest.raises(CheckpointError):
        verify(tmp_path / "copy" / JOB / here.name)


# ------------------------------------------------------------------------------------- written, committed, swept away


def draft(step: int) -> Manifest:
    """Have workers write and upload a checkpoint; return the manifest that the service would write."""
    said = write_files(ADDRESS, step, f"{RUN}-{step}", ["w0", "w1"])
    uploaded = [told for told in said if isinstance(told, CheckpointWritten) and not told.waits]
    assert {told.file for told in uploaded} == {told.file for told in said if isinstance(told, CheckpointWritten)}
    assert len(said) == 2 * len(uploaded), "each is told when it is on disk, and when it is in the store"
    return msgspec.structs.replace(manifest_of(Path("/nonexistent"), uploaded), number=0)


def test_committed_once_in_one_order_and_let_go_in_the_same(server: ObjectServer) -> None:
    root = folder_at(ADDRESS)
    assert cleanup.sweep(root, JOB, RUN, keep=2) == cleanup.Swept()
    drafts = [draft(step) for step in (10, 20, 30)]
    committed = [commit(root, one) for one in drafts]
    assert [manifest.number for manifest in committed] == [1, 2, 3]
    assert commit(root, drafts[1]) == committed[1]
    server.list_late()
    list_manifests(root, JOB)
    assert commit(root, draft(40)).number == 4
    ids = [f"{RUN}-{step}" for step in (10, 20, 30, 40)]
    swept = cleanup.sweep(root, JOB, RUN, keep=2, kept=ids)
    assert [checkpoint for checkpoint, _ in swept.deleted] == ids[:2], "the newest is there, listed or not"
    server.list_late(False)
    assert [item.manifest and item.manifest.step for item in list_manifests(root, JOB)] == [40, 30]
    draft(50)
    assert not list(folder_here(ADDRESS).glob("*/step-00000010*")), "copies here are let go too"


def test_what_another_node_put_elsewhere_is_no_checkpoint(server: ObjectServer) -> None:
    one = draft(10)
    (ObjectPath.at(ADDRESS) / JOB / one.directory / one.chunks[1].file).unlink()
    with pytest.raises(CheckpointError, match=r"chunk-00001.*, which w0 wrote, is not in s3://my-bucket"):
        commit(folder_at(ADDRESS), one)


def test_what_only_this_machine_has_counts_until_the_run_has_gone_on_elsewhere(server: ObjectServer) -> None:
    first = commit(folder_at(ADDRESS), draft(10))
    for file in folder_here(ADDRESS).rglob("chunk-*"):
        file.unlink()  # other nodes had written them
    note_uploaded(ADDRESS, first)
    only = draft(20)
    note_whole(ADDRESS, only)
    assert [(item.manifest and item.manifest.step, where(item)) for item in list_checkpoints(ADDRESS, JOB)] == [
        (20, "only here"),
        (10, "uploaded"),
    ]
    assert newest(ADDRESS, JOB, verify)[0].step == 20  # type: ignore[union-attr]
    elsewhere = msgspec.structs.replace(draft(15), generation=2)
    commit(folder_at(ADDRESS), elsewhere)
    assert newest(ADDRESS, JOB, verify)[0].step == 15  # type: ignore[union-attr]
    note_uploaded(ADDRESS, commit(folder_at(ADDRESS), only))
    assert where(list_checkpoints(ADDRESS, JOB)[0]) == "uploaded and here"


def test_copies_are_let_go_but_not_what_the_store_never_got(server: ObjectServer) -> None:
    home = folder_here(ADDRESS)
    for run, steps in (("old", (10, 20)), (RUN, (30, 40, 50))):
        for step in steps:
            path = save(home, step, run=run)
            if step in (20, 30):
                (path / "not-uploaded").touch()
    forget_older(home / JOB, 2)
    left = sorted(path.name for path in (home / JOB).iterdir())
    assert left == ["step-00000020-old-20", f"step-00000040-{RUN}-40", f"step-00000050-{RUN}-50"]


def test_a_writer_says_why_the_store_did_not_take_it(server: ObjectServer) -> None:
    said: list[CheckpointWritten | CheckpointFailed] = []
    server.refused = frozenset({"PUT"})
    writer = Writer("w0", job=JOB, checkpoint_dir=ADDRESS, post=said.append)
    writer.write(snapshot(5), "c", (-1, 0))
    assert writer.close(60)
    assert [told.waits for told in said[:-1] if isinstance(told, CheckpointWritten)] == [True, True]
    assert isinstance(said[-1], CheckpointFailed)
    assert said[-1].reason.startswith(f"w0: {ADDRESS}/{JOB}/step-00000005-c/")


def test_uploads_keep_to_their_rate(server: ObjectServer) -> None:
    waited: list[float] = []
    from reknit.worker.state.chunk_writer import Uploads

    folder = save(folder_here(ADDRESS), 10)
    names = sorted(path.name for path in folder.glob("chunk-*"))[:4]
    sizes = [(folder / name).stat().st_size for name in names]
    uploads = Uploads(ADDRESS, JOB, limit=100.0)
    assert sorted(uploads.send(folder, names, lambda seconds: bool(waited.append(seconds)))) == names
    assert max(waited) == pytest.approx(sum(sizes[:3]) / 100.0, rel=0.1), "the last one waits for those before it"
