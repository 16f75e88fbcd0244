"""Checkpoints that share frozen weights, on a disk and in an object store."""

from __future__ import annotations

import shutil
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

import reknit
from harness.waiting import TIMEOUT
from reknit._utils.atomic_file import DurableFile
from reknit._utils.errors import CheckpointError
from reknit.checkpoint import directory
from reknit.checkpoint.chunks import HEADER_BYTES, fetch, verify
from reknit.checkpoint.directory import delete, delete_unused_base, read_manifest
from reknit.checkpoint.storage import ObjectPath, StoragePath, children, storage_path
from reknit.events import History, HistoryRequest
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog
from reknit.worker.device.checksums import checksums
from reknit.worker.process import agent_channel
from reknit.worker.restart.history_requests import HistoryRequests
from reknit.worker.restart.snapshots.base_tracker import BaseTracker
from reknit.worker.restart.snapshots.sharing import agree_on_part
from reknit.worker.restart.trainings import Trainings
from reknit.worker.state.checkpoints import frozen_base
from reknit.worker.state.checkpoints.finder import CheckpointSource
from reknit.worker.state.checkpoints.frozen_base import live_weights
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState
from support.checkpoints import JOB, RUN, run_context

on_both_storages = pytest.mark.parametrize(
    "root", ["disk", pytest.param("store", marks=pytest.mark.slow)], indirect=True
)


def create_model(seed: int = 0) -> nn.ModuleDict:
    torch.manual_seed(seed)
    base = nn.Linear(301, 301).requires_grad_(False)  # Its size needs padding.
    ema = nn.Linear(64, 64).requires_grad_(False)
    return nn.ModuleDict({"adapter": nn.Linear(64, 64), "base": base, "ema": ema})


class Rank:
    def __init__(self, root: str, agent: socket.socket) -> None:
        self.job = storage_path(root) / JOB
        self.step = 0
        self._agent = agent
        self._context = run_context(root)
        self.generation = 1
        self.final_checkpoints: tuple[str, ...] = ()
        self.restart(create_model())

    def restart(self, model: nn.Module) -> None:
        self.model = model
        self.base = BaseTracker(Group())
        self.checkpoints = Checkpoints(Group(), self._agent, self._context)
        self.checkpoints.finder.find_latest_position()

    def start_attempt(self, *requests: HistoryRequest) -> None:
        """Restart without snapshots in memory, and apply an operator's requests."""
        self.generation += 1
        attached = agent_channel.Attached(
            self.generation, {}, "", 0, 0, history=History(pending=requests)
        )
        attached = HistoryRequests(Group(), self._agent, attached, self._context).apply()
        self.restart(create_model())
        memory = mock.Mock(inherited=mock.Mock(copies=[]))
        self.trainings = Trainings(
            Group(), self._context, attached, memory, self.checkpoints.finder
        )

    def resume_next_training(self) -> None:
        self.model = create_model(seed=99)  # No weight can stand in for a lost file.
        items = Items({"model": self.model})
        self.trainings.start_next(items, limit=2)
        found = self.trainings.find_state(items, fixed_interval=False, is_rollback=False)
        assert found is not None
        Restorer(items, found.saved).restore(["model"])
        self.step = found.saved.step
        self.base = BaseTracker(Group(), found.saved)

    def clean_up(self) -> None:
        clean_up_checkpoints(self.job.parent, JOB, RUN, keep=1, catalog=Catalog())

    def snapshot(self, *changed: str, is_result: bool = False) -> WrittenPart:
        self.step += 1
        for name in changed:
            self.model[name].weight.data += 1
        items = Items({"model": self.model})
        captured = capture(items, items.values)
        self.base.update(captured, checksums(captured.tensors), items)
        header = Part(
            step=self.step,
            rank=0,
            world_size=1,
            snapshot=(self.generation, self.step),
            final_checkpoints=self.final_checkpoints,
            is_result=is_result,
        )
        captured.description = self.base.mark(captured.description)
        contents = agree_on_part(captured, b"", header, Group())
        return contents.write(np.full(contents.part.size, self.step, np.uint8), set())

    def is_due_after(self, *changed: str) -> bool:
        self.snapshot(*changed)
        return self.base.is_due(self.checkpoints, can_wait=True)

    def save(self, *changed: str, is_result: bool = False) -> StoragePath:
        self.checkpoints.start([self.snapshot(*changed, is_result=is_result)])
        assert self.checkpoints.commit_and_wait()
        return self.job / self.checkpoints.newest_directory

    def base_files(self) -> list[StoragePath]:
        return children(self.job / "base")

    def assert_saved_in(self, path: StoragePath) -> None:
        verify(fetch(path))
        assert_equal(reknit.load(str(path))["model"], self.model)


def assert_equal(weights: dict[str, torch.Tensor], model: nn.Module) -> None:
    torch.testing.assert_close(dict(weights), dict(model.state_dict()), rtol=0, atol=0)


def flip_bit(file: StoragePath) -> None:
    data = bytearray(file.read_bytes())
    data[HEADER_BYTES] ^= 1
    file.write_bytes(bytes(data))


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    pytest.importorskip("moto")
    from support.servers.object_server import ObjectServer

    # A cached client would keep the address of another module's server.
    clear_clients = pytest.importorskip("s3fs").S3FileSystem.clear_instance_cache
    clear_clients()
    server = ObjectServer()
    yield server
    server.close()
    clear_clients()


@pytest.fixture
def root(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    if getattr(request, "param", "disk") == "disk":
        yield str(tmp_path)
        return
    for name, value in request.getfixturevalue("server").env.items():
        monkeypatch.setenv(name, value)
    files = ObjectPath.at("s3://frozen").filesystem
    files.mkdir("frozen")
    yield "s3://frozen/runs"
    files.rm("frozen", recursive=True)


@pytest.fixture
def rank(root: str, agent: socket.socket, monkeypatch: pytest.MonkeyPatch) -> Rank:
    monkeypatch.setattr(frozen_base, "_MIN_BYTES", 1)
    return Rank(root, agent)


@on_both_storages
def test_base_is_written_once_after_the_first_update(rank: Rank) -> None:
    assert not rank.is_due_after()
    assert not rank.is_due_after()
    assert rank.is_due_after("adapter", "ema")
    rank.assert_saved_in(rank.save())
    assert not rank.is_due_after("adapter", "ema")
    rank.restart(rank.model)
    assert not rank.is_due_after()
    assert not rank.is_due_after("adapter", "ema")
    latest = rank.save("adapter", "ema")
    rank.assert_saved_in(latest)
    (file,) = rank.base_files()
    assert read_manifest(latest).bytes < file.stat().st_size / 5


def test_stop_distinguishes_a_transfer_of_the_base_from_its_reuse(rank: Rank) -> None:
    for is_transferred in (True, False):
        rank.checkpoints.start([rank.snapshot("adapter")])
        assert rank.checkpoints.wait_for_writes(None)
        assert rank.checkpoints.hurry() == is_transferred
        assert rank.checkpoints.commit_and_wait()
        report = directory.read_report(rank.job / rank.checkpoints.newest_directory, "rank0")
        assert report is not None
        assert (report.base_seconds > 0) == is_transferred


def test_weights_that_change_without_gradients_form_no_base(rank: Rank) -> None:
    assert not rank.is_due_after()
    assert not rank.is_due_after("adapter", "base")
    rank.assert_saved_in(rank.save())
    assert not rank.base_files()


@on_both_storages
def test_retention_keeps_exactly_the_files_in_use(rank: Rank) -> None:
    pinned = rank.save()
    (pinned / "pinned").write_bytes(b"")
    rank.save("ema")  # This late change creates a second base.
    latest = rank.save("ema")
    assert len(clean_up_checkpoints(rank.job.parent, JOB, RUN, keep=1, catalog=Catalog())) == 1
    assert_equal(reknit.load(str(pinned))["model"], create_model())
    (pinned / "pinned").unlink()
    rank.clean_up()
    assert len(rank.base_files()) == 1
    rank.assert_saved_in(latest)


@on_both_storages
def test_uncommitted_checkpoint_protects_the_base(rank: Rank) -> None:
    rank.checkpoints.start([rank.snapshot()], saver=1)
    assert rank.checkpoints.wait_for_writes(None)
    delete_unused_base(rank.job)
    assert rank.checkpoints.commit_and_wait()
    rank.assert_saved_in(rank.job / rank.checkpoints.newest_directory)


@on_both_storages
@pytest.mark.parametrize("after_listing", [1, 2])
def test_checkpoint_survives_a_concurrent_deletion(
    rank: Rank, monkeypatch: pytest.MonkeyPatch, after_listing: int
) -> None:
    delete(rank.save())
    list_manifests = directory.list_manifests
    listings = []

    def list_and_save(*args: Any) -> Any:
        listings.append(list_manifests(*args))
        if len(listings) == after_listing:
            rank.save()
        return listings[-1]

    monkeypatch.setattr(directory, "list_manifests", list_and_save)
    delete_unused_base(rank.job)
    rank.assert_saved_in(rank.job / rank.checkpoints.newest_directory)


@on_both_storages
@pytest.mark.parametrize("damage", [flip_bit, lambda file: file.unlink()], ids=["flip", "delete"])
def test_only_matching_weights_replace_a_damaged_base(rank: Rank, damage: Any) -> None:
    path = rank.save("adapter")
    damage(*rank.base_files())

    def restore(model: nn.Module) -> nn.Module:
        items = Items({"model": model})
        saved = SavedState(CheckpointSource(path), 0, 1)
        saved.verify(dict, lambda: live_weights(items))
        Restorer(items, saved).restore(["model"])
        return model

    with pytest.raises(CheckpointError):
        reknit.load(str(path))
    with pytest.raises(CheckpointError, match="load the original frozen weights"):
        restore(create_model(seed=1))
    assert_equal(restore(create_model()).state_dict(), rank.model)
    rank.restart(rank.model)
    rank.save()
    rank.assert_saved_in(path)


@on_both_storages
def test_checkpoint_survives_overlapping_deletions(
    rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete(rank.save())
    list_manifests = directory.list_manifests
    listings = []

    def list_delete_and_save(*args: Any) -> Any:
        listings.append(listing := list_manifests(*args))
        if len(listings) == 2:  # The first deletion has made its last check.
            delete_unused_base(rank.job)
            rank.save()
        return listing

    monkeypatch.setattr(directory, "list_manifests", list_delete_and_save)
    delete_unused_base(rank.job)
    rank.assert_saved_in(rank.job / rank.checkpoints.newest_directory)


def test_list_of_a_killed_deletion_expires(rank: Rank) -> None:
    rank.save()
    (file,) = rank.base_files()
    (file.parent / "condemned-1000-ab").write_bytes(file.name.encode())
    assert not read_manifest(rank.save()).base_files
    delete_unused_base(rank.job)
    assert read_manifest(rank.save()).base_files


def test_rollback_returns_to_an_earlier_base_and_reuses_it(rank: Rank) -> None:
    base = read_manifest(rank.save()).base_files
    assert read_manifest(rank.save("adapter", "ema")).base_files != base
    rank.start_attempt(HistoryRequest(id="a", rollback_to=1))
    rank.clean_up()
    rank.resume_next_training()
    assert_equal(rank.model.state_dict(), create_model())
    assert not rank.is_due_after()
    assert not rank.is_due_after("adapter")
    latest = rank.save("adapter")
    rank.clean_up()
    assert read_manifest(latest).base_files == base
    rank.assert_saved_in(latest)


@pytest.mark.parametrize(("seed", "files"), [(0, 1), (1, 2)], ids=["same", "different"])
def test_each_training_resumes_with_its_base(rank: Rank, seed: int, files: int) -> None:
    models = [rank.model, create_model(seed)]
    rank.final_checkpoints = (rank.save("adapter", is_result=True).name,)
    rank.model, rank.base = models[1], BaseTracker(Group())
    assert not rank.is_due_after()
    assert rank.is_due_after("adapter")
    rank.save()
    rank.save("adapter")
    rank.clean_up()
    assert len(rank.base_files()) == files
    rank.start_attempt()
    for model in models:
        rank.resume_next_training()
        assert_equal(rank.model.state_dict(), model)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_stop_during_the_first_write(
    rank: Rank, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    is_writing, may_continue = threading.Event(), threading.Event()
    write = DurableFile.write
    base_writes = []

    def pause_in_base(file: DurableFile, data: bytes) -> None:
        if len(data) >= rank.model["base"].weight.nbytes:
            base_writes.append(file)
            is_writing.set()
            assert may_continue.wait(TIMEOUT)
        write(file, data)

    monkeypatch.setattr(DurableFile, "write", pause_in_base)
    rank.checkpoints.start([first := rank.snapshot()])
    assert is_writing.wait(TIMEOUT)
    assert rank.checkpoints.hurry()
    if is_cancelled:
        rank.checkpoints.cancel()
        first.data[:] = 0  # A later snapshot may reuse the memory.
    rank.checkpoints.drop_superseded()
    rank.checkpoints.start([rank.snapshot("adapter")], is_stopping=True)
    rank.clean_up()
    may_continue.set()
    assert rank.checkpoints.commit_and_wait()
    assert len(base_writes) == 1 + is_cancelled
    rank.assert_saved_in(rank.job / rank.checkpoints.newest_directory)


def test_source_is_closed_after_a_read_error(rank: Rank) -> None:
    rank.save()
    flip_bit(*rank.base_files())
    rank.start_attempt()
    with mock.patch.object(CheckpointSource, "close") as close, pytest.raises(CheckpointError):
        rank.resume_next_training()
    close.assert_called_once()


def test_stand_in_is_found_by_content_even_if_its_twin_is_restored_first(rank: Rank) -> None:
    def create_twins() -> nn.Module:
        policy = create_model()["base"].requires_grad_()
        return nn.ModuleDict({"policy": policy, "reference": create_model()["base"]})

    rank.restart(create_twins())
    path = rank.save("policy")
    flip_bit(*rank.base_files())
    model = create_twins()
    saved = SavedState(CheckpointSource(path), 0, 1)
    saved.verify(dict, lambda: live_weights(Items({"renamed": model})))
    assert saved.damage
    Restorer(Items({"model": model}), saved).restore(["model"])
    assert_equal(model.state_dict(), rank.model)


def test_final_checkpoint_repairs_damage_during_the_run(rank: Rank) -> None:
    rank.save()
    flip_bit(*rank.base_files())
    rank.assert_saved_in(rank.save("adapter", is_result=True))


def test_linked_checkpoint_and_copied_job_find_the_base(rank: Rank, tmp_path: Path) -> None:
    path = rank.save()
    link = tmp_path / "other" / path.name
    link.parent.mkdir()
    link.symlink_to(str(path))
    rank.assert_saved_in(link)
    copy = shutil.copytree(tmp_path / JOB, tmp_path / "copy")
    shutil.rmtree(tmp_path / JOB)
    delete_unused_base(copy)
    rank.assert_saved_in(copy / path.name)


@pytest.mark.slow
def test_recipe_in_the_guide_saves_a_peft_adapter(
    rank: Rank, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peft = pytest.importorskip("peft")

    def with_adapter(seed: int) -> nn.Module:
        config = peft.LoraConfig(target_modules=["base"], init_lora_weights=False)
        return peft.get_peft_model(create_model(seed), config)

    rank.restart(with_adapter(seed=0))
    guide = (Path(__file__).parents[5] / "docs/how-to/checkpoints.md").read_text()
    recipe = guide.partition("### Get a PEFT adapter")[2].split("```")[1].removeprefix("python")
    monkeypatch.chdir(tmp_path)
    exec(recipe, {"reknit": reknit, "model": with_adapter(seed=1), "checkpoint": rank.save()})
    assert rank.base_files()
    assert_equal(peft.PeftModel.from_pretrained(create_model(), "adapter").state_dict(), rank.model)
