from __future__ import annotations

import os
import pickle
import re
import sys
import zlib
from pathlib import Path

import pytest
import torch

from reknit._utils import msgpack_codec
from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import StateError, UsageError, WireError
from reknit.checkpoint.formats import export, non_tensor_codec
from reknit.checkpoint.formats.read_weights import read_weights
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.config.settings import MonitorSettings
from reknit.services.monitor.providers.provision import Provisioner
from reknit.worker.reduction import flat_layout


class MaliciousPickle:
    def __init__(self, directory: Path) -> None:
        self.marker = directory / "code was executed"

    def __reduce__(self) -> tuple:
        return os.mkdir, (str(self.marker),)


def test_initial_weights_cannot_execute_code(tmp_path: Path) -> None:
    evil = MaliciousPickle(tmp_path)
    torch.save({"w": evil}, tmp_path / "model.pt")
    (tmp_path / "dcp").mkdir()
    (tmp_path / "dcp" / ".metadata").write_bytes(pickle.dumps(evil))
    (tmp_path / "dcp" / "__0_0.distcp").touch()
    for name in ("model.pt", "dcp"):
        with pytest.raises(UsageError, match="failed to read weights"):
            read_weights(weight_files(str(tmp_path / name)))
    assert not evil.marker.exists()


def test_object_disguised_as_tensor_is_rejected(tmp_path: Path) -> None:
    from torch.distributed import checkpoint

    evil = MaliciousPickle(tmp_path)
    checkpoint.save({"w": torch.ones(1), "1": evil}, checkpoint_id=tmp_path, no_dist=True)
    metadata = pickle.loads((tmp_path / ".metadata").read_bytes())
    metadata.state_dict_metadata[1], metadata.planner_data[1] = (
        metadata.state_dict_metadata.pop("w"),
        ("w",),
    )
    (tmp_path / ".metadata").write_bytes(pickle.dumps(metadata))
    with pytest.raises(UsageError, match="failed to read weights"):
        read_weights(weight_files(str(tmp_path)))
    assert not evil.marker.exists()


def test_export_rejects_file_names_chosen_by_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="unexpected configuration file"):
        export._write_hf_directory(
            tmp_path / "model", {"w": torch.ones(1)}, {"../escaped.pth": "import os"}
        )
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("listed", "starts"), [("", False), ("other", False), ("other,mine", True)]
)
def test_provider_serves_only_listed_jobs_when_secured(listed: str, starts: bool) -> None:
    provision = Provisioner(MonitorSettings(provider="local", provider_jobs=listed))
    assert provision.serves("mine", secured=True) == starts
    assert provision.serves("mine", secured=False)


@pytest.mark.parametrize(
    ("owner", "attribute"),
    [
        ("_MEM_FORMAT_ENCODING", "__new__"),
        ("_MEM_FORMAT_ENCODING", "mro"),
        ("Metadata", "__init__"),
    ],
)
def test_dcp_metadata_can_look_up_only_enum_members(
    tmp_path: Path, owner: str, attribute: str
) -> None:
    from torch.distributed.checkpoint import metadata

    class Lookup:
        def __reduce__(self) -> tuple:
            return getattr, (getattr(metadata, owner), attribute)

    (tmp_path / ".metadata").write_bytes(pickle.dumps(Lookup()))
    with pytest.raises(UsageError, match=f"would read the attribute '{attribute}'"):
        read_weights(weight_files(str(tmp_path)))


@pytest.mark.parametrize(
    "reduce_enum",
    [
        pytest.param(lambda member, _: (type(member), (member.value,)), id="by value"),
        pytest.param(lambda member, _: (getattr, (type(member), member.name)), id="by name"),
    ],
)
def test_valid_distributed_checkpoint_is_read(tmp_path: Path, monkeypatch, reduce_enum) -> None:
    """The version of Python that saved the checkpoint determines how its enums are pickled."""
    from torch.distributed import checkpoint

    monkeypatch.setattr(checkpoint.metadata._MEM_FORMAT_ENCODING, "__reduce_ex__", reduce_enum)
    checkpoint.save(
        {"model": {"w": torch.ones(1, dtype=torch.bfloat16)}, "step": 3},
        checkpoint_id=tmp_path,
        no_dist=True,
    )
    assert {"w": 1} in read_weights(weight_files(str(tmp_path))).values()


@pytest.mark.parametrize(
    "target",
    [
        pytest.param(b"ctorch.distributed.checkpoint.metadata\nMetadata\n", id="class"),
        pytest.param(b"ctorch.serialization\n_get_layout\n", id="function"),
        pytest.param(
            b"ctorch.distributed.checkpoint.metadata\n_MEM_FORMAT_ENCODING\n(I0\ntR",
            id="enum member",
        ),
    ],
)
def test_dcp_metadata_cannot_modify_shared_objects(tmp_path: Path, target: bytes) -> None:
    state = pickle.dumps((None, {"injected": 1}), protocol=0).removesuffix(pickle.STOP)
    (tmp_path / ".metadata").write_bytes(target + state + pickle.BUILD + pickle.STOP)
    with pytest.raises(UsageError, match="would modify an object"):
        read_weights(weight_files(str(tmp_path)))
    assert not hasattr(pickle.loads(target + pickle.STOP), "injected")


def test_enum_decoding_does_not_trigger_module_getattr(monkeypatch) -> None:
    module = type(sys)("lazy")
    module.__getattr__ = pytest.fail
    monkeypatch.setitem(sys.modules, "lazy", module)
    with pytest.raises(StateError):
        non_tensor_codec.decode(["enum", "lazy", "imports.something", "A"], print)


def test_decompressed_schema_size_is_limited(monkeypatch) -> None:
    monkeypatch.setattr(msgpack_codec, "MAX_INFLATED_BYTES", 1000)
    with pytest.raises(WireError, match="more than"):
        flat_layout.unpack_schema(zlib.compress(bytes(2000)))


def test_symlinked_or_world_writable_temporary_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(own_directory(tmp_path / "own"))
    own_directory(tmp_path / "open").chmod(0o777)
    for name in ("link", "open"):
        with pytest.raises(PermissionError):
            own_directory(tmp_path / name)


def test_only_read_weights_unpickles() -> None:
    root = Path(__file__).parents[3]
    loads = re.compile(
        r"(pickle|marshal)\.loads?|Unpickler|allow_pickle|torch\.load\((?!.*weights_only=True)"
    )
    files = [file for top in ("src", "services", "worker") for file in (root / top).rglob("*.py")]
    assert {file.name for file in files if loads.search(file.read_text())} == {
        "stdlib_internals.py",
        "read_weights.py",
    }
