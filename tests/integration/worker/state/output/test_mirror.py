"""Nodes with their own disks take turns at the copy of `output_dir`."""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from reknit.checkpoint.commit import Fenced
from reknit.checkpoint.outputs.index import CHUNK_BYTES, Retention
from reknit.cli.app import application
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.worker.state.output.copier import Copier, Stage
from reknit.worker.state.output.local_files import LocalFiles
from reknit.worker.state.output.mirror import Directory, Mirror

SECOND = 10**9


class Node:
    """A process with a Trainer, whose script has started a second ago."""

    def __init__(
        self, root: Path, disk: str, generation: int, run: str = "r1", part: int = 0, parts: int = 1
    ) -> None:
        self.out = root / disk
        self.out.mkdir(exist_ok=True)
        self.generation, self.parts = generation, parts
        context = RunContext(
            endpoint=Endpoint(url=""),
            job="j",
            run=run,
            first_run="r1",
            node=disk,
            checkpoint_dir=str(root / "runs"),
        )
        files = [path.lstat().st_mtime_ns for path in self.out.rglob("*")]
        started = max([time.time_ns() - SECOND, *files]) + 1
        self.directory = Directory("out", disk, LocalFiles(self.out, started, [], is_new_run=False))
        self.mirror = Mirror(context, started, lambda: "log", part)

    def write(self, files: dict[str, str]) -> Node:
        for name, text in files.items():
            (self.out / name).parent.mkdir(exist_ok=True)
            (self.out / name).write_text(text)
        return self

    def copy(self, step: int = 0, limit: int = 0, best: int | None = None) -> Node:
        self.mirror.claim(self.generation, self.parts)
        self.mirror.continue_in(self.directory)
        list(self.mirror.update(self.directory, Retention(step, limit, best)))
        self.mirror.sweep()
        return self


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ, "REKNIT_HOME": str(tmp_path / "home")})


def reknit(root: Path, *words: str) -> int:
    words += (f"--checkpoint-dir={root / 'runs'}",)
    return CliRunner().invoke(application(words[0]), words, catch_exceptions=False).exit_code


def download(root: Path, *flags: str) -> dict[str, str]:
    shutil.rmtree(to := root / "downloaded", ignore_errors=True)
    assert reknit(root, "download", "--job=j", f"--to={to}", *flags) == 0
    return {str(path.relative_to(to)): path.read_text() for path in to.rglob("*") if path.is_file()}


def stored(root: Path) -> list[str]:
    return sorted(path.read_text() for path in root.glob("runs/j/outputs/*/files/*"))


def test_successor_continues_the_copy_within_the_limit(tmp_path: Path) -> None:
    files = {"log": "1", "checkpoint-1/m": "best", "checkpoint-2/m": "2", "empty \udcff": ""}
    Node(tmp_path, "a", 1).write(files).copy(2, limit=2, best=1)
    successor = Node(tmp_path, "b", 2).copy(2, limit=2, best=1)
    assert (successor.out / "log").read_text() == "1"
    assert not list(successor.out.glob("checkpoint-*"))

    successor.write({"log": "12", "checkpoint-3/m": "3"}).copy(3, limit=2, best=1)
    expected = {"log": "12", "checkpoint-1/m": "best", "checkpoint-3/m": "3", "empty \udcff": ""}
    assert download(tmp_path, "--unfinished") == expected
    assert stored(tmp_path) == ["12", "3", "best"]


def test_best_checkpoint_replaces_that_of_another_experiment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Node(tmp_path, "a", 1).write({"checkpoint-1/m": "best"}).copy(1, best=1)
    (tmp_path / "out/checkpoint-1").mkdir(parents=True)
    (tmp_path / "out/checkpoint-1/m").write_text("another")
    successor = Node(tmp_path, "out", 2).copy(2, best=1)
    monkeypatch.chdir(tmp_path)
    assert successor.mirror.fetch("out/checkpoint-1", [successor.directory])
    assert (tmp_path / "out/checkpoint-1/m").read_text() == "best"


def test_successor_appends_through_a_handle_of_its_setup(tmp_path: Path) -> None:
    Node(tmp_path, "a", 1).write({"log": "1"}).copy()
    successor = Node(tmp_path, "b", 2)
    with (successor.out / "log").open("a") as log:
        successor.copy()
        log.write("2")
    successor.copy()
    assert download(tmp_path, "--unfinished") == {"log": "12"}


@pytest.mark.parametrize(
    ("local", "expected"),
    [
        ("setup b\n", "setup a\nstep 1\nsetup b\n"),
        ("setup a\nsetup b\n", "setup a\nstep 1\nsetup b\n"),
        ("setup a\nstep 1\nstep 2\nsetup b\n", "setup a\nstep 1\nstep 2\nsetup b\n"),
    ],
)
def test_log_keeps_the_lines_of_all_nodes(tmp_path: Path, local: str, expected: str) -> None:
    Node(tmp_path, "a", 1).write({"log": "setup a\nstep 1\n"}).copy()
    successor = Node(tmp_path, "b", 2)
    with (successor.out / "log").open("a") as log:
        print(local, end="", file=log, flush=True)
        successor.copy()
        log.write("end")
    successor.copy()
    assert download(tmp_path, "--unfinished") == {"log": expected + "end"}


@pytest.mark.parametrize(
    ("local", "expected"),
    [("step,loss\n", "step,loss\n1,0.5\n"), ("step,rate\n", "step,rate\n"), ("step", "step")],
)
def test_rewritten_file_counts_unless_it_is_the_start_of_the_stored_one(
    tmp_path: Path, local: str, expected: str
) -> None:
    first = Node(tmp_path, "a", 1).write({"table": "step,loss\n1,0.5\n"})
    os.utime(first.out / "table", ns=(earlier := time.time_ns() - SECOND // 2, earlier))
    first.copy()
    Node(tmp_path, "b", 2).write({"table": local}).copy()
    assert download(tmp_path, "--unfinished") == {"table": expected}


def test_download_keeps_an_earlier_file_of_the_same_name(tmp_path: Path) -> None:
    Node(tmp_path, "a", 1).write({"results": "new"}).copy()
    (tmp_path / "b").mkdir()
    (tmp_path / "b/results").write_text("of another experiment")
    successor = Node(tmp_path, "b", 2).copy()
    texts = {path.read_text() for path in successor.out.iterdir()}
    assert texts == {"new", "of another experiment"}
    assert download(tmp_path, "--unfinished") == {"results": "new"}


def test_replaced_node_changes_nothing(tmp_path: Path) -> None:
    replaced = Node(tmp_path, "a", 2).write({"checkpoint-1/m": "best"}).copy(1)
    Node(tmp_path, "b", 3).write({"model": "result"}).copy(1).mirror.complete()

    # It was suspended after its claim, and another process before its own.
    shutil.rmtree(replaced.out / "checkpoint-1")
    replaced.write({"model": "outdated"})
    list(replaced.mirror.update(replaced.directory, Retention(1)))
    replaced.mirror.sweep()
    for act in replaced.mirror.complete, replaced.copy, Node(tmp_path, "c", 1).copy:
        with pytest.raises(Fenced):
            act()
    assert download(tmp_path) == {"checkpoint-1/m": "best", "model": "result"}


def test_restart_copies_what_its_predecessor_had_no_time_for(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a/earlier").write_text("private")
    os.utime(tmp_path / "a/earlier", (1, 1))
    Node(tmp_path, "a", 1).copy().write({"samples": "1", "checkpoint-1/m": "1"})
    restarted = Node(tmp_path, "a", 2).copy(1)
    assert download(tmp_path, "--unfinished") == {"samples": "1", "checkpoint-1/m": "1"}

    restarted.write({"checkpoint-2/m": "2", "added between two runs": "private"})
    Node(tmp_path, "a", 1, run="r2").copy(2)
    assert stored(tmp_path) == ["1", "1", "2"]


def test_completed_run_keeps_its_result_when_it_is_extended(tmp_path: Path) -> None:
    files = {"model": "short", "checkpoint-1/m": "1"}
    Node(tmp_path, "a", 1).write(files).copy(1, limit=1).mirror.complete()
    longer = Node(tmp_path, "b", 1, run="r2").copy(1, limit=1)
    longer.write({"model": "longer", "checkpoint-2/m": "2"}).copy(2, limit=1)
    assert reknit(tmp_path, "download", "--job=j", f"--to={tmp_path / 'early'}") == 2

    longer.mirror.complete()
    assert download(tmp_path) == {"model": "longer", "checkpoint-2/m": "2"}
    assert download(tmp_path, "--run=r1") == files
    assert download(tmp_path, "--skip-checkpoints") == {"model": "longer"}


def test_run_is_complete_when_the_files_of_all_nodes_have_arrived(tmp_path: Path) -> None:
    main = Node(tmp_path, "a", 1, parts=2).write({"shard-0": "0", "metrics": "main"}).copy()
    other = Node(tmp_path, "b", 1, part=4).write({"shard-1": "1", "metrics": "other"}).copy()
    main.copy().mirror.complete()
    assert reknit(tmp_path, "download", "--job=j", f"--to={tmp_path / 'early'}") == 2
    other.mirror.complete()
    assert download(tmp_path) == {"shard-0": "0", "shard-1": "1", "metrics": "main"}


def test_limit_spares_what_the_script_saves_after_the_training(tmp_path: Path) -> None:
    node = Node(tmp_path, "a", 1).write({"checkpoint-2/m": "2"}).copy(2, limit=1)
    node.write({"checkpoint-0/m": "initial", "checkpoint-999/m": "merged"})
    list(node.mirror.update(node.directory, Retention(2, limit=1, has_ended=True)))
    assert stored(tmp_path) == ["2", "initial", "merged"]


def test_deleted_file_leaves_the_copy(tmp_path: Path) -> None:
    node = Node(tmp_path, "a", 1).write({"draft": "1", "model": "2"}).copy()
    (node.out / "draft").unlink()
    node.copy()
    assert stored(tmp_path) == ["2"]


def test_download_verifies_files_and_replaces_none(tmp_path: Path) -> None:
    files = {"model": "x" * CHUNK_BYTES + "y"}
    Node(tmp_path, "a", 1).write(files).copy().mirror.complete()
    assert download(tmp_path) == files
    command = "download", "--job=j", f"--to={tmp_path / 'downloaded'}"
    assert reknit(tmp_path, *command) == 0
    (tmp_path / "downloaded/model").write_text("mine")
    assert reknit(tmp_path, *command) == 2
    (tmp_path / "downloaded/model").unlink()

    next(tmp_path.glob("runs/j/outputs/r1/files/*-1")).write_text("z")
    assert reknit(tmp_path, *command) == 1
    assert not list((tmp_path / "downloaded").iterdir())


def test_rm_deletes_the_copy_unless_a_later_release_wrote_it(tmp_path: Path) -> None:
    Node(tmp_path, "a", 1).write({"model": "1"}).copy().mirror.complete()
    (index,) = tmp_path.glob("runs/j/outputs/r1/*.json")
    original = index.read_text()
    index.write_text(json.dumps(json.loads(original) | {"format": 2}))
    assert reknit(tmp_path, "download", "--job=j", f"--to={tmp_path / 'newer'}") == 2
    assert reknit(tmp_path, "rm", "j", "--yes") == 2
    assert stored(tmp_path) == ["1"]

    index.write_text(original)
    assert reknit(tmp_path, "rm", "j", "--yes") == 0
    assert not (tmp_path / "runs/j").exists()


def test_copier_continues_after_a_failure(tmp_path: Path) -> None:
    node = Node(tmp_path, "a", 1).write({"model": "1"})
    (tmp_path / "runs").touch()
    copier = Copier(node.mirror)
    copier.request(node.directory, Retention(0), generation=1, parts=1)
    assert not copier.reaches(Stage.SAFE, timeout=600)

    (tmp_path / "runs").unlink()
    copier.request(node.directory, Retention(0), generation=1, parts=1)
    copier.require(Stage.DONE)
    assert stored(tmp_path) == ["1"]
