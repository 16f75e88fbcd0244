"""Tests for the data cache behind `reknit.open`: files are fetched once, shared between nodes and
verified.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import shutil
import signal
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

import reknit
from harness.waiting import until
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Member
from reknit.network.links.listener import Listener
from reknit.worker.leases.disk_cache import ANY_RUN, DiskCache, cache_key
from reknit.worker.leases.file_cache import Files, FileServer, _version_key, rank_nodes
from support.servers.file_source import Source

FILES = 15
fork = multiprocessing.get_context("fork")


class Node:
    """A node with its own cache directory, file server and client."""

    def __init__(self, directory: Path, name: str, run: str = "r1") -> None:
        self.directory = directory / name / f"reknit-data-{os.geteuid()}"
        self.context = WorkerContext(
            endpoint=Endpoint(url="nats://nobody"),
            job="j",
            run=run,
            node=name,
            worker=f"{name}-0",
            incarnation=1,
            secret="s",
            data_dir=str(self.directory.parent),
        )
        self.listener = Listener(self.context)
        self.server = FileServer(self.context, self.listener)
        self.member = Member(
            worker=f"{name}-0", incarnation=1, node=name, pid=1, address=self.listener.address
        )
        self.files = Files(self.context)

    def read(self, address: str) -> bytes:
        with self.files.open(*fsspec.core.url_to_fs(address)) as file:
            return file.read()

    def close(self) -> None:
        self.listener.close()
        self.server.close()


class Cluster:
    """A set of nodes that know each other, and the remote source that they read from."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        kept = directory / "kept"
        kept.mkdir()
        for number in range(FILES):
            (kept / f"{number}").write_bytes(self.content(number))
        self.source = Source(kept)
        self.nodes: dict[str, Node] = {}

    @staticmethod
    def content(number: int) -> bytes:
        return random.Random(number).randbytes(1000 * number)

    def add_node(self, name: str, **more: object) -> Node:
        self.nodes[name] = Node(self.directory, name, **more)
        self._announce_members()
        return self.nodes[name]

    def remove_node(self, name: str) -> None:
        node = self.nodes.pop(name)
        node.close()
        shutil.rmtree(node.directory)
        self._announce_members()

    def _announce_members(self) -> None:
        for node in self.nodes.values():
            node.server.publish_members([n.member for n in self.nodes.values()])
            node.server.writer.flush()

    def read_all(self, node: Node) -> None:
        for number in range(FILES):
            assert node.read(f"{self.source.url}/{number}") == self.content(number)

    def close(self) -> None:
        for node in self.nodes.values():
            node.close()
        self.source.close()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    # Concurrent tests have the same run and workers, and must not share their lists of members.
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    made = Cluster(tmp_path)
    yield made
    made.close()


@pytest.mark.slow
def test_files_of_lost_node_are_read_from_peers(cluster: Cluster) -> None:
    nodes = [cluster.add_node(name) for name in "abc"]
    for number in range(FILES):
        assert nodes[number % 3].read(f"{cluster.source.url}/{number}") == cluster.content(number)
    assert cluster.source.total == FILES
    cluster.remove_node("c")
    # Read in a separate process, as a DataLoader would.
    loader = fork.Process(target=cluster.read_all, args=(cluster.nodes["a"],))
    loader.start()
    loader.join(60)
    assert loader.exitcode == 0
    cluster.read_all(cluster.nodes["b"])
    cluster.read_all(cluster.add_node("d"))
    assert cluster.source.total == FILES, "each file must be fetched from the source once"


def test_same_path_in_two_archives_is_cached_separately(cluster: Cluster) -> None:
    node = cluster.add_node("a")
    for name in ("train", "val"):
        with zipfile.ZipFile(cluster.directory / f"{name}.zip", "w") as archive:
            archive.writestr("0.txt", name)
    for name in ("train", "val"):
        assert node.read(f"zip://0.txt::{cluster.directory}/{name}.zip") == name.encode()


def test_read_restores_missing_replica(cluster: Cluster) -> None:
    a, b, c = (cluster.add_node(name) for name in "abc")
    address = f"{cluster.source.url}/7"
    name = cache_key("r1", address)
    owners = rank_nodes(address, "abc")[:2]
    a.read(address)
    until(
        lambda: all(cluster.nodes[owner].server._disk.find(name) for owner in owners),
        "both owners have the file",
    )
    # The node may still be writing to its directory, so the removal must be atomic.
    cluster.nodes[owners[1]].directory.rename(cluster.directory / "lost")
    reader = next(node for node in (a, b, c) if node.context.node not in owners)
    shutil.rmtree(reader.directory, ignore_errors=True)
    reader.read(address)
    until(lambda: cluster.nodes[owners[1]].server._disk.find(name), "the replica is restored")
    assert cluster.source.total == 1


def test_corrupted_local_copy_is_not_returned(cluster: Cluster) -> None:
    a, b = cluster.add_node("a"), cluster.add_node("b")
    cluster.read_all(a)
    # Simulate a power failure that keeps the file names but loses the contents.
    for node in (a, b):
        for file in node.directory.glob("data/*/*"):
            size = file.stat().st_size
            file.unlink()
            file.write_bytes(bytes(size))
    node = Files(a.context)  # Use a new client, because the old one has already verified the files.
    for number in range(1, FILES):
        with node.open(*fsspec.core.url_to_fs(f"{cluster.source.url}/{number}")) as file:
            assert file.read() == cluster.content(number)


@pytest.mark.slow
def test_corrupted_peer_copy_is_fetched_elsewhere(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = cluster.add_node("a"), cluster.add_node("b")
    cluster.read_all(a)
    until(lambda: len(list(b.directory.glob("data/*/*"))) == FILES, "node b has all files")
    for file in b.directory.glob("data/*/*"):
        file.write_bytes(file.read_bytes()[:-1] + b"?")  # Node b has already verified this file.
    shutil.rmtree(a.directory)
    cluster.read_all(a)


def test_cache_directory_can_be_deleted_during_reads(cluster: Cluster) -> None:
    node = cluster.add_node("a")
    over = threading.Event()

    def delete() -> None:
        while not over.wait(0.002):
            shutil.rmtree(node.directory, ignore_errors=True)

    deleting = threading.Thread(target=delete)
    deleting.start()
    try:
        for _ in range(8):
            for number in range(FILES):
                assert node.read(str(cluster.directory / "kept" / f"{number}")) == cluster.content(
                    number
                )
    finally:
        over.set()
        deleting.join()
    opened = node.files.open(*fsspec.core.url_to_fs(str(cluster.directory / "kept" / "9")))
    shutil.rmtree(node.directory)
    with opened:
        assert opened.read() == cluster.content(9)


def test_unwritable_cache_falls_back_to_source(cluster: Cluster) -> None:
    (cluster.directory / "a").write_text("not a directory")
    cluster.read_all(cluster.add_node("a"))
    assert cluster.source.total == FILES


def test_cache_keeps_files_of_user_in_data_directory(cluster: Cluster) -> None:
    file = cluster.directory / "a" / "new" / "results.csv"
    file.parent.mkdir(parents=True)
    file.touch()
    os.utime(file, (0, 0))
    cluster.read_all(cluster.add_node("a"))
    assert file.exists()


def test_cache_is_bypassed_when_other_users_can_write_to_it(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """Another user can create the directory during a run, after a cleanup of /tmp."""
    node = cluster.add_node("a")
    cluster.read_all(node)
    thesis = cluster.directory / "thesis.tex"
    thesis.write_text("precious")
    (size,) = node.directory.parent.rglob("size")
    size.parent.chmod(0o777)
    size.unlink()
    size.symlink_to(thesis)
    cluster.read_all(node)
    assert cluster.source.total == 2 * FILES
    assert thesis.read_text() == "precious"
    assert capsys.readouterr().err.count("--data-dir") == 1


def test_processes_on_one_node_fetch_each_file_once(cluster: Cluster) -> None:
    node = cluster.add_node("a")
    gate = fork.Barrier(4)

    def read() -> None:
        gate.wait(30)
        cluster.read_all(node)

    processes = [fork.Process(target=read) for _ in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(60)
    assert [process.exitcode for process in processes] == [0] * 4
    assert set(cluster.source.reads.values()) == {1}


def test_new_run_fetches_only_changed_files(cluster: Cluster) -> None:
    cluster.read_all(cluster.add_node("a"))
    cluster.nodes.pop("a").close()
    changed = cluster.directory / "kept" / "5"
    before = changed.stat().st_mtime
    changed.write_bytes(b"x" * 5000)  # The size is unchanged.
    os.utime(changed, (before + 10, before + 10))
    node = cluster.add_node("a", run="r2")
    assert node.read(f"{cluster.source.url}/5") == b"x" * 5000
    assert node.read(f"{cluster.source.url}/6") == cluster.content(6)
    assert cluster.source.total == FILES + 1


def test_open_reads_source_directly_without_launcher(cluster: Cluster, tmp_path: Path) -> None:
    for address in (tmp_path / "kept" / "3", f"{cluster.source.url}/3"):
        with reknit.open(address) as file:
            assert file.read() == cluster.content(3)
    with pytest.raises(UsageError, match="only mode 'rb'"):
        reknit.open(tmp_path / "kept" / "3", "r")


def test_open_accepts_local_paths(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add_node("a")
    assert node.read(str(tmp_path / "kept" / "3")) == cluster.content(3)
    with pytest.raises(FileNotFoundError):
        node.read(str(tmp_path / "kept" / "none"))
    with pytest.raises(FileNotFoundError):
        node.read(f"{cluster.source.url}/none")
    with pytest.raises(IsADirectoryError):
        node.read(str(tmp_path / "kept"))


@pytest.mark.slow
def test_flaky_object_store_is_retried_and_cached(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    from support.servers.object_server import BUCKET, ObjectServer

    server = ObjectServer()
    try:
        for key, value in server.env.items():
            monkeypatch.setenv(key, value)
        store = fsspec.filesystem("s3", skip_instance_cache=True)
        store.mkdir(BUCKET)
        store.pipe({f"{BUCKET}/{number}": cluster.content(number) for number in range(FILES)})
        server.fail_every = 5
        a, b = cluster.add_node("a"), cluster.add_node("b")
        for node in (a, b, a):
            for number in range(FILES):
                assert node.read(f"s3://{BUCKET}/{number}") == cluster.content(number)
            shutil.rmtree(a.directory, ignore_errors=True)
        server.fail_every = 0
        with pytest.raises(FileNotFoundError):
            b.read(f"s3://{BUCKET}/none")
        read = [line for line in server.seen if line.startswith(f"GET /{BUCKET}/")]
        assert len(read) < 2 * FILES, "only failed requests may be repeated"
    finally:
        server.close()


def sizes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.glob("data/*/*"))


def test_cache_evicts_least_recently_used_files(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path, max_bytes=100_000)
    old = 1_000_000_000
    for number in range(50):
        file, digest = disk.add(
            [cache_key("r", str(number))],
            lambda file, n=number: file.write(random.Random(n).randbytes(9000)),
        )
        file.close()
        os.utime(tmp_path / "data" / digest[:2] / digest, (old + number, old + number))
        assert sizes(tmp_path) <= 100_000
        if found := disk.find(cache_key("r", "0")):  # Keep file 0 recently used.
            found[0].close()
    kept = [number for number in range(50) if disk.find(cache_key("r", str(number)))]
    assert 0 in kept
    assert kept[1:] == list(range(50 - len(kept) + 1, 50))
    assert len(list(tmp_path.glob("names/*/*/*"))) < 15, "names must be deleted with their files"


def test_names_of_old_runs_are_deleted(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path)
    for run in range(12):
        for number in range(12):
            names = [cache_key(f"r{run}", str(number)), cache_key(ANY_RUN, str(number))]
            disk.add(names, lambda file, n=number: file.write(b"%d" % n))[0].close()
    assert disk.find(cache_key("r11", "7"))
    assert disk.find(cache_key(ANY_RUN, "7"))
    assert not disk.find(cache_key("r1", "7"))
    assert len(list(tmp_path.glob("names/*/*/*"))) <= 12 * 7


def test_partial_file_of_killed_writer_is_never_read(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path)

    def die(file: object) -> None:
        file.write(b"half")
        file.flush()
        os.kill(os.getpid(), signal.SIGKILL)

    process = fork.Process(target=disk.add, args=([cache_key("r", "x")], die))
    process.start()
    process.join(30)
    assert process.exitcode == -signal.SIGKILL
    assert disk.find(cache_key("r", "x")) is None
    (left,) = tmp_path.glob("new/*")
    os.utime(left, (0, 0))
    with contextlib.closing(disk.add([cache_key("r", "y")], lambda file: file.write(b"whole"))[0]):
        assert not left.exists()


def test_removing_node_moves_only_its_own_files() -> None:
    for number in range(200):
        before = rank_nodes(f"s3://b/{number}", ["a", "b", "c", "d"])
        assert rank_nodes(f"s3://b/{number}", ["a", "b", "d"]) == [
            node for node in before if node != "c"
        ]


def test_size_distinguishes_versions_with_the_same_modification_time() -> None:
    assert _version_key("a", {"mtime": 0, "size": 1}) != _version_key("a", {"mtime": 0, "size": 2})
    assert _version_key("a", {"size": 1}) is None
