"""The private APIs of Lightning that reknit uses, and the parts of `reknit.lightning` that need no
job.
"""

from __future__ import annotations

import collections
import dataclasses
import importlib
import json
import os
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from msgspec.structs import asdict
from torch.utils.data import DataLoader, RandomSampler

import reknit.lightning
from reknit._utils.errors import StateError, UsageError
from reknit.config.child_process_env import WORKER, WorkerContext, to_env
from reknit.worker.integrations.lightning import _compat, batches, fit
from reknit.worker.integrations.lightning.files import CheckpointFiles
from reknit.worker.integrations.lightning.trainer_state import TrainerState
from reknit.worker.restart.loops.pipeline import Histories, Pipeline
from reknit.worker.restart.resizing import BatchPlanner
from reknit.worker.state.group import Group
from support.forked_job import node_context

pytestmark = pytest.mark.slow  # Importing Lightning takes several seconds.

Pair = collections.namedtuple("Pair", "inputs targets")


@dataclasses.dataclass
class Example:
    pair: Pair


@pytest.fixture(params=["lightning.pytorch", "pytorch_lightning"])
def package(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    return importlib.import_module(request.param)


def test_probe_accepts_the_installed_version(package: Any) -> None:
    trainer = package.Trainer(accelerator="cpu")
    assert _compat.package_of(trainer) is package
    _compat.probe(trainer)


def test_probe_names_a_missing_attribute(package: Any) -> None:
    trainer = package.Trainer(accelerator="cpu")
    del trainer._logger_connector._first_loop_iter
    with pytest.raises(UsageError, match="_first_loop_iter"):
        _compat.probe(trainer)


@pytest.mark.parametrize("name", ["_data_parallel_size", "_tensor_parallel_size"])
def test_probe_rejects_a_mesh_size_that_ignores_its_argument(
    package: Any, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    constant = property(lambda _: "auto", lambda *_: None)
    monkeypatch.setattr(package.strategies.ModelParallelStrategy, name, constant, raising=False)
    with pytest.raises(UsageError, match=name):
        _compat.probe(package.Trainer(accelerator="cpu"))


def test_lightning_builds_its_mesh_from_the_changed_size(
    package: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    strategy = package.strategies.ModelParallelStrategy(tensor_parallel_size=3)
    assert _compat.mesh_shape(strategy) == (None, 3)
    _compat.set_data_parallel_size(strategy, 5)
    package.Trainer(accelerator="cpu", strategy=strategy)

    # Lightning names both sizes when they do not match the world size, which needs no group.
    monkeypatch.setattr(strategy, "_setup_distributed", lambda: None)
    with pytest.raises(RuntimeError, match=r"data_parallel_size=5.*tensor_parallel_size=3"):
        strategy.setup_environment()


def test_validation_by_time_is_detected_and_probed(package: Any) -> None:
    assert not _compat.validates_by_time(package.Trainer(accelerator="cpu", val_check_interval=3))
    if package.__version__.startswith(("2.4.", "2.5.")):
        return  # These versions have no such intervals.

    trainer = package.Trainer(accelerator="cpu", val_check_interval={"minutes": 1})
    _compat.probe(trainer)
    assert _compat.validates_by_time(trainer)

    del trainer._val_check_time_interval
    with pytest.raises(UsageError, match="_val_check_time_interval"):
        _compat.probe(trainer)


def test_generator_of_a_wrapped_sampler_is_found(package: Any) -> None:
    wrapper = package.trainer.connectors.data_connector.DistributedSamplerWrapper
    sampler = RandomSampler(range(8), generator=torch.Generator())
    loader: Any = DataLoader(range(8), sampler=wrapper(sampler, num_replicas=2, rank=0))
    variables = Pipeline(loader, Histories()).variables
    assert any(variable.owner is sampler.generator for variable in variables)


def test_attach_changes_nothing_outside_reknit_run(package: Any) -> None:
    trainer = package.Trainer(accelerator="cpu")
    before = dict(vars(trainer)), list(trainer.callbacks)
    reknit.lightning.attach(trainer)
    assert (vars(trainer), trainer.callbacks) == before


def test_attach_rejects_another_object() -> None:
    with pytest.raises(UsageError, match="expects a Trainer"):
        reknit.lightning.attach(torch.nn.Identity())


@pytest.fixture
def in_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `attach` act as under `reknit run`, up to the point where a fit declares its items."""
    planner = BatchPlanner(Group())
    handle = SimpleNamespace(saves=True, prepare=lambda: False, batch_planner=planner)
    monkeypatch.setattr(fit, "TrainerHandle", lambda *_, **__: handle)
    context = WorkerContext(**asdict(node_context("a", Path())), worker="rank0", incarnation=1)
    monkeypatch.setenv(WORKER, to_env(context))


@pytest.mark.usefixtures("in_job")
def test_unsupported_settings_are_rejected(package: Any) -> None:
    with pytest.raises(UsageError, match="starts processes"):
        reknit.lightning.attach(package.Trainer(accelerator="cpu", devices=2, strategy="ddp_spawn"))
    averaging = package.callbacks.StochasticWeightAveraging(0.1)
    trainer = package.Trainer(accelerator="cpu", logger=False, callbacks=[averaging])
    reknit.lightning.attach(trainer)
    demos = importlib.import_module(f"{package.__name__}.demos.boring_classes")
    with pytest.raises(UsageError, match="StochasticWeightAveraging"):
        trainer.fit(demos.BoringModel())


@pytest.mark.usefixtures("in_job")
def test_second_attach_replaces_the_first(package: Any) -> None:
    trainer = package.Trainer(accelerator="cpu")
    original = trainer._fit_impl
    reknit.lightning.attach(trainer)
    reknit.lightning.attach(trainer)
    assert trainer._fit_impl.__wrapped__ == original


@pytest.mark.usefixtures("in_job")
def test_attach_warns_when_the_fit_is_running(
    package: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    late = package.callbacks.LambdaCallback(
        on_fit_start=lambda trainer, _: reknit.lightning.attach(trainer)
    )
    trainer = package.Trainer(accelerator="cpu", max_steps=1, logger=False, callbacks=[late])
    trainer.fit(_compat.submodule(trainer, "demos.boring_classes").BoringModel())
    assert "has no effect" in capfd.readouterr().err
    reknit.lightning.attach(trainer)
    assert "has no effect" not in capfd.readouterr().err


@pytest.mark.parametrize("hyperparameters", ["none", "dict", "omegaconf"])
def test_hooks_find_the_entries_of_a_real_checkpoint(package: Any, hyperparameters: str) -> None:
    demos = importlib.import_module(f"{package.__name__}.demos.boring_classes")
    module, data = demos.BoringModel(), demos.BoringDataModule()
    precision = package.plugins.Precision()
    if hyperparameters != "none":
        create = dict if hyperparameters == "dict" else pytest.importorskip("omegaconf").DictConfig
        module.save_hyperparameters(create({"rate": 0.1}))
        data.save_hyperparameters(create({"size": 2}))
        data.state_dict = lambda: {"position": 3}
        precision.state_dict = lambda: {"scale": 4}
    trainer = package.Trainer(accelerator="cpu", max_steps=2, logger=False, plugins=[precision])
    trainer.fit(module, data)

    received: list[dict[str, Any]] = []
    module.on_save_checkpoint = module.on_load_checkpoint = received.append
    trainer.save_checkpoint("real.ckpt")
    state = TrainerState(trainer, CheckpointFiles(trainer, ExitStack()), pytest.fail)
    state.load_state_dict(state.state_dict())
    state.load_objects()

    real, saved, loaded = received
    for imitation in (saved, loaded):
        assert imitation.keys() == real.keys()
        for key, value in real.items():
            assert type(imitation[key]) is type(value), key
            if key == "state_dict":
                torch.testing.assert_close(imitation[key], value, rtol=0, atol=0)
            else:
                assert imitation[key] == value, key


def test_warning_about_an_unsaved_entry_names_the_action(package: Any) -> None:
    demos = importlib.import_module(f"{package.__name__}.demos.boring_classes")

    class Model(demos.BoringModel):
        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            checkpoint["loss"] = torch.nn.functional.mse_loss

        def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            self.loss_function = checkpoint["loss"]

    trainer = package.Trainer(accelerator="cpu", max_steps=1, logger=False)
    trainer.fit(Model())
    warnings: list[str] = []

    TrainerState(trainer, CheckpointFiles(trainer, ExitStack()), warnings.append).state_dict()

    (warning,) = warnings
    assert "['loss']" in warning
    assert "no action is needed unless training changes them; if it does, " in warning


def test_only_the_last_and_the_newest_checkpoint_are_the_latest(
    package: Any, tmp_path: Path
) -> None:
    names = ["own/old.ckpt", "own/new.ckpt", "own/last.ckpt", "other/last.ckpt"]
    for time, name in enumerate(names):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
        os.utime(name, (time, time))
    files = CheckpointFiles(
        package.Trainer(accelerator="cpu", callbacks=[package.callbacks.ModelCheckpoint("own")]),
        ExitStack(),
    )
    assert [name for name in (*names, "own/deleted.ckpt") if files.is_latest(name)] == [
        "own/new.ckpt",
        "own/last.ckpt",
    ]


def test_checkpoint_of_a_slurm_requeue_is_the_latest(package: Any, tmp_path: Path) -> None:
    names = ["hpc_ckpt_1.ckpt", "hpc_ckpt_2.ckpt"]
    for time, name in enumerate(names):
        (tmp_path / name).touch()
        os.utime(name, (time, time))
    files = CheckpointFiles(
        package.Trainer(accelerator="cpu", enable_checkpointing=False), ExitStack()
    )
    assert list(filter(files.is_latest, names)) == ["hpc_ckpt_2.ckpt"]


def test_saved_urls_are_limited_to_the_file_system_of_the_script(package: Any) -> None:
    callback = package.callbacks.ModelCheckpoint("memory://own")
    trainer = package.Trainer(accelerator="cpu", callbacks=[callback])
    files = CheckpointFiles(trainer, ExitStack())
    url = "reference://::file://refs.json"

    def load(attributes: dict[str, Any], state: dict[str, Any]) -> None:
        key = callback.state_key
        files.load_state_dict({"paths": [], "attributes": {key: attributes}}, {key: state})

    load({"filename": "other"}, {"best_model_path": "memory://own/best.ckpt"})
    _compat.load_attributes(trainer, {"checkpoint_callback.dirpath": url})
    assert (callback.dirpath, callback.filename) == ("memory://own", None)
    for attributes, state in [
        ({"dirpath": url}, {}),
        ({}, {"last_model_path": url}),
        ({}, {"best_k_models": {url: 0.0}}),
    ]:
        with pytest.raises(UsageError, match="unsupported checkpoint URL"):
            load(attributes, state)


def test_record_of_saves_cannot_name_a_foreign_file(package: Any, tmp_path: Path) -> None:
    directory = tmp_path / "own"
    directory.mkdir()
    paths = [f"{directory}/a.ckpt", f"{tmp_path}/b.ckpt", f"{directory}/../c.ckpt"]
    for path in paths:
        Path(path).touch()
    record = dict.fromkeys([*paths, "reference::refs.json"], (0, "run"))
    (directory / ".reknit-fit.json").write_text(json.dumps(record))
    callback = package.callbacks.ModelCheckpoint(directory)
    files = CheckpointFiles(package.Trainer(accelerator="cpu", callbacks=[callback]), ExitStack())
    loops: Any = SimpleNamespace(
        is_skipped=False, follows_rollback=False, run="run", training_name="fit"
    )
    files.protect_later(loops, resumes=True)
    assert list(files.inherited) == paths[:1]


def test_packed_batch_keeps_the_types_of_its_containers() -> None:
    batch = collections.UserDict(examples=[Example(Pair(1, (2, "text")))])
    restored = batches.unpack(batches.pack(batch))
    assert restored == batch
    assert (type(restored), type(restored["examples"][0].pair)) == (collections.UserDict, Pair)


def test_unpack_calls_only_the_constructors_of_containers() -> None:
    with pytest.raises(StateError):
        batches.unpack(("builtins", "print", [], None))


@pytest.mark.parametrize(
    ("num_nodes", "devices", "declared"), [(2, 2, 4), (1, 4, None), (1, 1, None), (3, 2, None)]
)
@pytest.mark.usefixtures("in_job")
def test_layout_follows_the_job(
    package: Any,
    monkeypatch: pytest.MonkeyPatch,
    num_nodes: int,
    devices: int,
    declared: int | None,
) -> None:
    variables = {
        "TORCHELASTIC_RUN_ID": 0,
        "WORLD_SIZE": 6,
        "LOCAL_WORLD_SIZE": 2,
        "RANK": 0,
        "LOCAL_RANK": 0,
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    # Lightning's launcher would change the threads of this process.
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    trainer = package.Trainer(
        accelerator="cpu", strategy="ddp", num_nodes=num_nodes, devices=devices
    )
    for _ in range(2):  # A script may attach before each call of `fit`.
        reknit.lightning.attach(trainer)
        assert fit._declared_world_sizes[trainer] == declared
    assert (
        trainer.strategy.launcher.launch(lambda: trainer.distributed_sampler_kwargs["num_replicas"])
        == 6
    )


@dataclasses.dataclass
class WeightedBatch:
    weight: int = dataclasses.field(default=1, init=False)


def test_packed_batch_keeps_a_defaultdict_and_fields_without_init() -> None:
    batch = collections.defaultdict(WeightedBatch)
    batch["a"].weight = 2
    assert batches.unpack(batches.pack(batch)) == batch
