from __future__ import annotations

import os
import pickle
import re
import sys
import zlib
from pathlib import Path

import pytest
import torch

from reknit.checkpoint.formats import export, non_tensor_codec
from reknit.checkpoint.formats.read_weights import read_weights
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.config.settings import MonitorSettings
from reknit.runtime import msgpack_codec
from reknit.runtime.atomic_file import own_directory
from reknit.runtime.errors import StateError, UsageError, WireError
from reknit.services.monitor.providers.provision import Provision
from reknit.worker.collective import flat_layout


class Runs:
    def __init__(self, folder: Path) -> None:
        self.sign = folder / "it ran"

    def __reduce__(self) -> tuple:
        return os.mkdir, (str(self.sign),)


def test_weights_to_begin_with(tmp_path: Path) -> None:
    evil = Runs(tmp_path)
    torch.save({"w": evil}, tmp_path / "model.pt")
    (tmp_path / "dcp").mkdir()
    (tmp_path / "dcp" / ".metadata").write_bytes(pickle.dumps(evil))
    (tmp_path / "dcp" / "__0_0.distcp").touch()
    for name in ("model.pt", "dcp"):
        with pytest.raises(UsageError, match="no weights can be read"):
            read_weights(weight_files(str(tmp_path / name)))
    assert not evil.sign.exists()


def test_an_object_under_the_name_of_a_tensor(tmp_path: Path) -> None:
    from torch.distributed import checkpoint

    evil = Runs(tmp_path)
    checkpoint.save({"w": torch.ones(1), "1": evil}, checkpoint_id=tmp_path, no_dist=True)
    about = pickle.loads((tmp_path / ".metadata").read_bytes())
    about.state_dict_metadata[1], about.planner_data[1] = about.state_dict_metadata.pop("w"), ("w",)
    (tmp_path / ".metadata").write_bytes(pickle.dumps(about))
    with pytest.raises(UsageError, match="no weights can be read"):
        read_weights(weight_files(str(tmp_path)))
    assert not evil.sign.exists()


def test_an_export_writes_no_file_that_the_checkpoint_chooses(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="has not made it so"):
        export._write_folder(tmp_path / "model", {"w": torch.ones(1)}, {"../escaped.pth": "import os"})
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("listed", "starts"), [("", False), ("other", False), ("other,mine", True)])
def test_a_provider_runs_the_scripts_of_listed_jobs_only(listed: str, starts: bool) -> None:
    provision = Provision(MonitorSettings(provider="local", provider_jobs=listed))
    assert provision.serves("mine", secured=True) == starts
    assert provision.serves("mine", secured=False)


def test_a_true_distributed_checkpoint_is_still_read(tmp_path: Path) -> None:
    from torch.distributed import checkpoint

    checkpoint.save(
        {"model": {"w": torch.ones(1, dtype=torch.bfloat16)}, "step": 3}, checkpoint_id=tmp_path, no_dist=True
    )
    assert {"w": 1} in read_weights(weight_files(str(tmp_path))).values()


def test_the_name_of_an_enum_calls_nothing(monkeypatch) -> None:
    module = type(sys)("lazy")
    module.__getattr__ = pytest.fail
    monkeypatch.setitem(sys.modules, "lazy", module)
    with pytest.raises(StateError):
        non_tensor_codec.decode(["enum", "lazy", "imports.something", "A"], print)


def test_what_is_inflated_has_a_limit(monkeypatch) -> None:
    monkeypatch.setattr(msgpack_codec, "LARGEST", 1000)
    with pytest.raises(WireError, match="at most"):
        flat_layout.unpack_schema(zlib.compress(bytes(2000)))


def test_a_temporary_folder_that_another_has_prepared(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(own_directory(tmp_path / "own"))
    own_directory(tmp_path / "open").chmod(0o777)
    for name in ("link", "open"):
        with pytest.raises(PermissionError):
            own_directory(tmp_path / name)


def test_no_other_place_unpickles() -> None:
    root = Path(__file__).parents[3]
    loads = re.compile(r"(pickle|marshal)\.(loads?|Unpickler)|allow_pickle|torch\.load\((?!.*weights_only=True)")
    files = [file for top in ("src", "services", "worker") for file in (root / top).rglob("*.py")]
    assert {file.name for file in files if loads.search(file.read_text())} == {"read_weights.py"}
