"""Tests for checkpoints on a real S3 server, including errors, outages, denied requests and stale
listings.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit.checkpoint.chunks import StoredData, fetch, verify
from reknit.checkpoint.commit import commit
from reknit.checkpoint.directory import KEPT_CLAIMS, claim, list_manifests, read_manifest
from reknit.checkpoint.local_cache import (
    describe_location,
    list_checkpoints,
    local_directory,
    prune_cache,
)
from reknit.checkpoint.lookup import find, read_latest
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.storage import ObjectPath, storage_path
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog
from support.checkpoints import JOB, RUN, Saver, save, snapshot, write_files

pytest.importorskip("moto", reason="the S3 server of these tests is not installed")
from support.servers.object_server import BUCKET, ObjectServer

ADDRESS = f"s3://{BUCKET}/some/runs"


@pytest.fixture(scope="module")
def shared_server() -> Iterator[ObjectServer]:
    server = ObjectServer()
    yield server
    server.close()


@pytest.fixture
def server(
    shared_server: ObjectServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ObjectServer]:
    for name, value in shared_server.env.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    files = ObjectPath.at(f"s3://{BUCKET}").filesystem
    files.mkdir(BUCKET)
    yield shared_server
    shared_server.fail_every, shared_server.unavailable, shared_server.refused = (
        0,
        False,
        frozenset(),
    )
    shared_server.list_late(False)
    files.rm(BUCKET, recursive=True)


def upload(path: Path, number: int) -> ObjectPath:
    """Copy a local checkpoint into the object store as if it had been committed there."""
    job = ObjectPath.at(ADDRESS) / JOB
    assert claim(job, path.name, number) == number
    for file in path.iterdir():
        (job / path.name / file.name).write_bytes(file.read_bytes())
    return job / path.name


def test_object_path_behaves_like_file_path(server: ObjectServer) -> None:
    directory = ObjectPath.at(f"{ADDRESS}/")
    assert str(directory / "a") == f"{ADDRESS}/a"
    assert not (directory / "a").exists()
    with pytest.raises(FileNotFoundError):
        list(directory.iterdir())
    with pytest.raises(FileNotFoundError):
        (directory / "a").read_bytes()
    (directory / "a").write_bytes(b"one")
    (directory / "b" / "c").write_bytes(b"three")
    children = {path.name: path for path in directory.iterdir()}
    assert children.keys() == {"a", "b"}
    assert children["a"].stat().st_size == 3
    assert (directory / "b").exists()
    assert (directory / "b" / "c").stat().st_size == 5
    assert (directory / "b" / "c").parent == directory / "b"
    (directory / "a").unlink()
    assert not (directory / "a").exists()
    (directory / "a").unlink(missing_ok=True)


def test_exclusive_create_has_one_winner(server: ObjectServer) -> None:
    file = ObjectPath.at(ADDRESS) / "x"
    assert file.create(b"mine")
    assert file.create(b"mine"), "a retry with the same content must succeed"
    assert not file.create(b"yours")
    assert file.read_bytes() == b"mine"
    found: list[int] = []
    job = ObjectPath.at(ADDRESS) / JOB
    threads = [
        threading.Thread(target=lambda i=i: found.append(claim(job, f"step-{i}", 1)))
        for i in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(found) == [1, 2, 3, 4]


def test_old_number_claims_are_deleted(server: ObjectServer) -> None:
    job = ObjectPath.at(ADDRESS) / JOB
    claim(job, "old", 1)
    claim(job, "new", 1 + KEPT_CLAIMS)
    assert [path.name for path in (job / "numbers").iterdir()] == [f"{1 + KEPT_CLAIMS:08d}"]


@pytest.mark.slow
def test_latest_checkpoint_is_cached_and_refetched_when_corrupt(
    server: ObjectServer, tmp_path: Path
) -> None:
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path / "elsewhere", step), number)
    found, skipped = read_latest(ADDRESS, JOB, verify)
    assert (found and found.step, skipped) == (20, ())
    request_count = len(server.seen)
    cached = fetch(list_checkpoints(ADDRESS, JOB)[0].path)
    assert cached.parent.parent == local_directory(ADDRESS)
    assert not [one for one in server.seen[request_count:] if "chunk" in one], (
        "cached chunks must not be downloaded again"
    )
    min(cached.glob("chunk-*")).write_bytes(b"damaged here")
    assert verify(fetch(list_checkpoints(ADDRESS, JOB)[0].path)).step == 20
    for location in (f"{ADDRESS}/{JOB}", f"{ADDRESS}/{JOB}/{cached.name}/"):
        assert find(location, verify, lambda: ("", ""))[0].step == 20


def test_byte_range_is_read_without_downloading_its_chunks(
    server: ObjectServer, tmp_path: Path
) -> None:
    path = upload(save(tmp_path, 10), 1)
    stored = StoredData(path)
    target = memoryview(bytearray(200))
    stored.read_unverified(4000, target, download=False)
    assert target == snapshot(10).data.data[4000:4200]
    assert not list(local_directory(ADDRESS).rglob("chunk-*"))
    (path / stored.manifest.chunks[1].file).write_bytes(b"")
    with pytest.raises(CheckpointError, match=r"chunk-00001.* is truncated"):
        stored.read_unverified(4000, target, download=False)


@pytest.mark.slow
def test_corrupt_remote_checkpoint_is_skipped_and_reported(
    server: ObjectServer, tmp_path: Path
) -> None:
    upload(save(tmp_path, 10), 1)
    bad = upload(save(tmp_path, 20), 2)
    chunk = next(path for path in bad.iterdir() if path.name.startswith("chunk-00001"))
    chunk.write_bytes(b"x" * chunk.stat().st_size)
    found, skipped = read_latest(ADDRESS, JOB, verify)
    assert found is not None
    assert found.step == 10
    assert f"{bad.name}/{chunk.name} is damaged" in skipped[0]
    chunk.unlink()
    assert "is missing from" in read_latest(ADDRESS, JOB, verify)[1][0]


@pytest.mark.slow
def test_intermittent_errors_are_retried(server: ObjectServer, tmp_path: Path) -> None:
    server.fail_every = 10
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path / "elsewhere", step), number)
    found, skipped = read_latest(ADDRESS, JOB, verify)
    assert (found and found.step, skipped) == (20, ())


@pytest.mark.slow
def test_temporary_outage_is_retried(server: ObjectServer, tmp_path: Path) -> None:
    upload(save(tmp_path, 10), 1)
    server.unavailable = True
    found: list[Manifest | None] = []
    reader = threading.Thread(target=lambda: found.append(read_latest(ADDRESS, JOB, verify)[0]))
    reader.start()
    request_count = len(server.seen)
    while len(server.seen) < request_count + 3:
        reader.join(0.05)
        assert reader.is_alive()
    server.unavailable = False
    reader.join(60)
    assert found
    assert found[0] is not None
    assert found[0].step == 10


@pytest.mark.slow
def test_persistent_outage_raises_instead_of_falling_back(
    server: ObjectServer, tmp_path: Path
) -> None:
    for number, step in enumerate((10, 20), 1):
        upload(save(tmp_path, step), number)
    directory = storage_path(ADDRESS, timeout=0.01)
    listed = list_manifests(directory, JOB)
    server.unavailable = True
    with pytest.raises(StoreUnreachable, match=r"s3://my-bucket/some/runs/job cannot be reached"):
        list_manifests(directory, JOB)
    with pytest.raises(StoreUnreachable):
        fetch(listed[0].path)
    with pytest.raises(StoreUnreachable):
        read_manifest(listed[0].path)


@pytest.mark.slow
def test_latest_checkpoint_is_found_despite_stale_listing(
    server: ObjectServer, tmp_path: Path
) -> None:
    upload(save(tmp_path, 10), 1)
    server.list_late()
    assert read_latest(ADDRESS, JOB, verify)[0].step == 10  # type: ignore[union-attr]
    for number, step in ((2, 20), (3, 30)):
        upload(save(tmp_path, step), number)
    shown = [
        path.name for path in (ObjectPath.at(ADDRESS) / JOB).iterdir() if path.name != "numbers"
    ]
    assert len(shown) == 1
    assert read_latest(ADDRESS, JOB, verify)[0].step == 30  # type: ignore[union-attr]


def test_store_errors_include_hint(
    server: ObjectServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(StoreUnreachable, match="bucket") as missing:
        (ObjectPath.at("s3://nowhere/x", 0.01) / "a").write_bytes(b"")
    assert "create the bucket" in missing.value.hint
    server.refused = frozenset({"PUT"})
    with pytest.raises(StoreUnreachable) as refused:
        (ObjectPath.at(ADDRESS, 0.01) / "a").write_bytes(b"")
    assert "to list, read, write and delete" in refused.value.hint
    with pytest.raises(UsageError, match="not installed") as lacking:
        ObjectPath.at("gs://x")
    assert lacking.value.hint == "pip install 'reknit[gcs]'"
    with pytest.raises(UsageError, match="foo://x"):
        ObjectPath.at("foo://x")


def test_directory_copied_from_store_is_valid_checkpoint_directory(
    server: ObjectServer, tmp_path: Path
) -> None:
    upload(save(tmp_path / "one", 10), 1)
    here = fetch(list_checkpoints(ADDRESS, JOB)[0].path)
    shutil.copytree(here.parent, tmp_path / "copy" / JOB)
    assert read_latest(tmp_path / "copy", JOB, verify)[0].step == 10  # type: ignore[union-attr]
    shutil.rmtree(tmp_path / "copy" / JOB / here.name)
    with pytest.raises(CheckpointError):
        verify(tmp_path / "copy" / JOB / here.name)


# --- Writing, commit and retention ---


def draft(step: int) -> Manifest:
    return write_files(ADDRESS, step, f"{RUN}-{step}", ["w0", "w1"])


@pytest.mark.slow
def test_commit_is_idempotent_and_retention_follows_commit_order(server: ObjectServer) -> None:
    root = storage_path(ADDRESS)
    assert clean_up_checkpoints(root, JOB, RUN, keep=2, catalog=Catalog()) == {}
    drafts = [draft(step) for step in (10, 20, 30)]
    committed = [commit(root, one, event_log=None) for one in drafts]
    assert [manifest.number for manifest in committed] == [1, 2, 3]
    assert commit(root, drafts[1], event_log=None) == committed[1]
    server.list_late()
    list_manifests(root, JOB)
    assert commit(root, draft(40), event_log=None).number == 4
    ids = [f"{RUN}-{step}" for step in (10, 20, 30, 40)]
    swept = clean_up_checkpoints(root, JOB, RUN, keep=2, catalog=Catalog(tuple(ids)))
    assert list(swept) == ids[:2], (
        "retention must count the latest checkpoint even if it is not listed yet"
    )
    server.list_late(False)
    assert [item.manifest and item.manifest.step for item in list_manifests(root, JOB)] == [40, 30]
    draft(50)
    assert not list(local_directory(ADDRESS).glob("*/step-00000010*")), (
        "cached copies must be deleted too"
    )


def test_commit_fails_when_chunk_is_missing_from_store(server: ObjectServer) -> None:
    one = draft(10)
    (ObjectPath.at(ADDRESS) / JOB / one.directory / one.chunks[1].file).unlink()
    with pytest.raises(
        CheckpointError, match=r"chunk-00001.*, written by w0, is not visible in s3://my-bucket"
    ):
        commit(storage_path(ADDRESS), one, event_log=None)


def test_cache_keeps_the_most_recent_checkpoints(tmp_path: Path) -> None:
    paths = [save(tmp_path, step) for step in (10, 20, 30)]
    os.utime(paths[1], (0, 0))
    prune_cache(tmp_path / JOB, 2)
    assert [path.exists() for path in paths] == [True, False, True]


@pytest.mark.parametrize("locations", [["uploaded and cached"], []])
def test_checkpoint_of_two_writers_exists_once_it_is_uploaded(
    server: ObjectServer, locations: list[str]
) -> None:
    if not locations:
        server.refused = frozenset({"PUT"})
    for name in "ba":
        saver = Saver(name, ADDRESS)
        pending = saver.reach(saver.save(5, "ab"))
        assert (f"failed to access {ADDRESS}" in str(pending.last_error)) == bool(server.refused)
    assert [describe_location(item) for item in list_checkpoints(ADDRESS, JOB)] == locations


def test_configured_s3_client_options_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(fsspec.config.conf, "s3", {"config_kwargs": {"signature_version": "s3v4"}})
    assert ObjectPath.at(ADDRESS).filesystem.config_kwargs["signature_version"] == "s3v4"
