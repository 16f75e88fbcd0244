"""Files at hand: read once from where they are kept, then from the disks of the nodes, and always whole."""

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
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Member
from reknit.runtime.errors import UsageError
from reknit.worker.data.file_cache.disk_cache import ANY_RUN, DiskCache, name_of
from reknit.worker.data.file_cache.open_file import Files
from reknit.worker.data.file_cache.peer_files import FileServer, ranked
from reknit.worker.links.listener import Listener
from support.buses import wait_until
from support.servers.file_source import Source

FILES = 15
fork = multiprocessing.get_context("fork")


class Node:
    """One node: a disk of its own, a worker that serves it, and a process that opens files."""

    def __init__(self, folder: Path, name: str, run: str = "r1", copies: int = 2) -> None:
        self.folder = folder / name
        self.context = WorkerContext(
            endpoint=Endpoint(url="nats://nobody"),
            job="j",
            run=run,
            node=name,
            worker=f"{name}-0",
            incarnation=1,
            secret="s",
            data_dir=str(self.folder),
            data_copies=copies,
        )
        self.server = FileServer(self.context)
        self.listener = Listener("j", f"{name}-0", "s", "127.0.0.1", self._arrived)
        self.member = Member(worker=f"{name}-0", incarnation=1, node=name, pid=1, address=self.listener.address)
        self.files = Files(self.context)

    def _arrived(self) -> None:
        self.server.arrived(self.listener)

    def read(self, address: str) -> bytes:
        with self.files.open(*fsspec.core.url_to_fs(address)) as file:
            return file.read()

    def close(self) -> None:
        self.listener.close()
        self.server.close()


class Town:
    """Nodes that know of each other, and the source that all read."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        kept = folder / "kept"
        kept.mkdir()
        for number in range(FILES):
            (kept / f"{number}").write_bytes(self.content(number))
        self.source = Source(kept)
        self.nodes: dict[str, Node] = {}

    @staticmethod
    def content(number: int) -> bytes:
        return random.Random(number).randbytes(1000 * number)

    def come(self, name: str, **more: object) -> Node:
        self.nodes[name] = Node(self.folder, name, **more)
        self._tell()
        return self.nodes[name]

    def lose(self, name: str) -> None:
        node = self.nodes.pop(name)
        node.close()
        shutil.rmtree(node.folder)
        self._tell()

    def _tell(self) -> None:
        for node in self.nodes.values():
            node.server.serving([n.member for n in self.nodes.values()])

    def all_read(self, node: Node) -> None:
        for number in range(FILES):
            assert node.read(f"{self.source.url}/{number}") == self.content(number)

    def close(self) -> None:
        for node in self.nodes.values():
            node.close()
        self.source.close()


@pytest.fixture
def town(tmp_path: Path) -> Iterator[Town]:
    made = Town(tmp_path)
    yield made
    made.close()


def test_a_lost_nodes_files_are_read_from_others_and_not_from_the_source(town: Town) -> None:
    nodes = [town.come(name) for name in "abc"]
    for number in range(FILES):
        assert nodes[number % 3].read(f"{town.source.url}/{number}") == town.content(number)
    assert town.source.total == FILES
    town.lose("c")
    loader = fork.Process(target=town.all_read, args=(town.nodes["a"],))  # a process of its own, as loaders have them
    loader.start()
    loader.join(60)
    assert loader.exitcode == 0
    town.all_read(town.nodes["b"])
    town.all_read(town.come("d"))
    assert town.source.total == FILES, "each was read once"


def test_files_of_two_archives_may_have_the_same_path(town: Town) -> None:
    node = town.come("a")
    for name in ("train", "val"):
        with zipfile.ZipFile(town.folder / f"{name}.zip", "w") as archive:
            archive.writestr("0.txt", name)
    for name in ("train", "val"):
        assert node.read(f"zip://0.txt::{town.folder}/{name}.zip") == name.encode()


def test_a_file_has_as_many_copies_as_wanted_again_once_it_is_read(town: Town) -> None:
    a, b, c = (town.come(name, copies=2) for name in "abc")
    address = f"{town.source.url}/7"
    name = name_of("r1", address)
    owners = ranked(address, "abc")[:2]
    a.read(address)
    wait_until(lambda: all(town.nodes[owner].server._disk.find(name) for owner in owners), "both owners have it")
    shutil.rmtree(town.nodes[owners[1]].folder)
    reader = next(node for node in (a, b, c) if node.context.node not in owners)
    shutil.rmtree(reader.folder, ignore_errors=True)
    reader.read(address)
    wait_until(lambda: town.nodes[owners[1]].server._disk.find(name), "it has it again")
    assert town.source.total == 1


def test_a_damaged_copy_is_never_read(town: Town) -> None:
    a, b = town.come("a"), town.come("b")
    town.all_read(a)
    for node in (a, b):  # as after a power cut: the names are there, the bytes are not
        for file in node.folder.glob("data/*/*"):
            size = file.stat().st_size
            file.unlink()
            file.write_bytes(bytes(size))
    node = Files(a.context)  # another process: this one has compared them
    for number in range(1, FILES):
        with node.open(*fsspec.core.url_to_fs(f"{town.source.url}/{number}")) as file:
            assert file.read() == town.content(number)


def test_what_comes_damaged_from_a_node_is_read_elsewhere(town: Town, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = town.come("a"), town.come("b")
    town.all_read(a)
    wait_until(lambda: len(list(b.folder.glob("data/*/*"))) == FILES, "b has all")
    for file in b.folder.glob("data/*/*"):
        file.write_bytes(file.read_bytes()[:-1] + b"?")  # after b has compared it
    shutil.rmtree(a.folder)
    town.all_read(a)


def test_the_folder_may_be_deleted_while_it_is_read(town: Town) -> None:
    node = town.come("a")
    over = threading.Event()

    def delete() -> None:
        while not over.wait(0.002):
            shutil.rmtree(node.folder, ignore_errors=True)

    deleting = threading.Thread(target=delete)
    deleting.start()
    try:
        for _ in range(8):
            for number in range(FILES):
                assert node.read(str(town.folder / "kept" / f"{number}")) == town.content(number)
    finally:
        over.set()
        deleting.join()
    opened = node.files.open(*fsspec.core.url_to_fs(str(town.folder / "kept" / "9")))
    shutil.rmtree(node.folder)
    with opened:
        assert opened.read() == town.content(9)


def test_a_folder_that_cannot_be_written_costs_only_time(town: Town) -> None:
    (town.folder / "a").write_text("no folder")
    town.all_read(town.come("a"))
    assert town.source.total == FILES


def test_processes_of_a_node_read_a_file_once(town: Town) -> None:
    node = town.come("a")
    gate = fork.Barrier(4)

    def read() -> None:
        gate.wait(30)
        town.all_read(node)

    processes = [fork.Process(target=read) for _ in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(60)
    assert [process.exitcode for process in processes] == [0] * 4
    assert set(town.source.reads.values()) == {1}


def test_a_new_run_reads_only_what_has_changed(town: Town) -> None:
    town.all_read(town.come("a"))
    town.nodes.pop("a").close()
    changed = town.folder / "kept" / "5"
    before = changed.stat().st_mtime
    changed.write_bytes(b"x" * 5000)  # of the same size
    os.utime(changed, (before + 10, before + 10))
    node = town.come("a", run="r2")
    assert node.read(f"{town.source.url}/5") == b"x" * 5000
    assert node.read(f"{town.source.url}/6") == town.content(6)
    assert town.source.total == FILES + 1


def test_without_a_launcher_files_are_read_from_where_they_are(town: Town, tmp_path: Path) -> None:
    for address in (tmp_path / "kept" / "3", f"{town.source.url}/3"):
        with reknit.open(address) as file:
            assert file.read() == town.content(3)
    with pytest.raises(UsageError, match="reads bytes"):
        reknit.open(tmp_path / "kept" / "3", "r")


def test_paths_are_addresses_too(town: Town, tmp_path: Path) -> None:
    node = town.come("a")
    assert node.read(str(tmp_path / "kept" / "3")) == town.content(3)
    with pytest.raises(FileNotFoundError):
        node.read(str(tmp_path / "kept" / "none"))
    with pytest.raises(FileNotFoundError):
        node.read(f"{town.source.url}/none")
    with pytest.raises(IsADirectoryError):
        node.read(str(tmp_path / "kept"))


@pytest.mark.slow
def test_an_object_store_that_fails_now_and_then_is_read_once(town: Town, monkeypatch: pytest.MonkeyPatch) -> None:
    from support.servers.object_server import BUCKET, ObjectServer

    server = ObjectServer()
    try:
        for key, value in server.env.items():
            monkeypatch.setenv(key, value)
        store = fsspec.filesystem("s3", skip_instance_cache=True)
        store.mkdir(BUCKET)
        store.pipe({f"{BUCKET}/{number}": town.content(number) for number in range(FILES)})
        server.fail_every = 5
        a, b = town.come("a"), town.come("b")
        for node in (a, b, a):
            for number in range(FILES):
                assert node.read(f"s3://{BUCKET}/{number}") == town.content(number)
            shutil.rmtree(a.folder, ignore_errors=True)
        server.fail_every = 0
        with pytest.raises(FileNotFoundError):
            b.read(f"s3://{BUCKET}/none")
        read = [line for line in server.seen if line.startswith(f"GET /{BUCKET}/")]
        assert len(read) < 2 * FILES, "each once, and those that failed again"
    finally:
        server.close()


def sizes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.glob("data/*/*"))


def test_it_is_bounded_and_keeps_what_was_used_last(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path, most=100_000)
    old = 1_000_000_000
    for number in range(50):
        file, digest = disk.add(
            [name_of("r", str(number))], lambda file, n=number: file.write(random.Random(n).randbytes(9000))
        )
        file.close()
        os.utime(tmp_path / "data" / digest[:2] / digest, (old + number, old + number))
        assert sizes(tmp_path) <= 100_000
        if found := disk.find(name_of("r", "0")):  # in use all the time
            found[0].close()
    kept = [number for number in range(50) if disk.find(name_of("r", str(number)))]
    assert 0 in kept
    assert kept[1:] == list(range(50 - len(kept) + 1, 50))
    assert len(list(tmp_path.glob("names/*/*/*"))) < 15, "names go with their files"


def test_names_of_old_runs_go_as_new_ones_come(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path)
    for run in range(12):
        for number in range(12):
            names = [name_of(f"r{run}", str(number)), name_of(ANY_RUN, str(number))]
            disk.add(names, lambda file, n=number: file.write(b"%d" % n))[0].close()
    assert disk.find(name_of("r11", "7"))
    assert disk.find(name_of(ANY_RUN, "7"))
    assert not disk.find(name_of("r1", "7"))
    assert len(list(tmp_path.glob("names/*/*/*"))) <= 12 * 7


def test_a_process_killed_while_it_writes_leaves_nothing_to_read(tmp_path: Path) -> None:
    disk = DiskCache(tmp_path)

    def die(file: object) -> None:
        file.write(b"half")
        file.flush()
        os.kill(os.getpid(), signal.SIGKILL)

    process = fork.Process(target=disk.add, args=([name_of("r", "x")], die))
    process.start()
    process.join(30)
    assert process.exitcode == -signal.SIGKILL
    assert disk.find(name_of("r", "x")) is None
    (left,) = tmp_path.glob("new/*")
    os.utime(left, (0, 0))
    with contextlib.closing(disk.add([name_of("r", "y")], lambda file: file.write(b"whole"))[0]):
        assert not left.exists()


def test_a_node_more_or_less_moves_only_its_own_files() -> None:
    for number in range(200):
        before = ranked(f"s3://b/{number}", ["a", "b", "c", "d"])
        assert ranked(f"s3://b/{number}", ["a", "b", "d"]) == [node for node in before if node != "c"]
