from __future__ import annotations

import re
import sys
import zlib
from pathlib import Path

import pytest
import torch

from reknit._utils import msgpack_codec
from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import StateError, UsageError, WireError
from reknit.checkpoint import codec, export
from reknit.config.settings import MonitorSettings
from reknit.services.monitor.providers import may_provide
from reknit.worker.ring.gradients.layout import unpack_schema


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
    settings = MonitorSettings(provider="local", provider_jobs=listed)
    assert may_provide(settings, "mine", secured=True) == starts
    assert may_provide(settings, "mine", secured=False)


def test_enum_decoding_does_not_trigger_module_getattr(monkeypatch) -> None:
    module = type(sys)("lazy")
    module.__getattr__ = pytest.fail
    monkeypatch.setitem(sys.modules, "lazy", module)
    with pytest.raises(StateError):
        codec.decode(["enum", "lazy", "imports.something", "A"], print)


def test_decompressed_schema_size_is_limited(monkeypatch) -> None:
    monkeypatch.setattr(msgpack_codec, "MAX_INFLATED_BYTES", 1000)
    with pytest.raises(WireError, match="more than"):
        unpack_schema(zlib.compress(bytes(2000)))


def test_symlinked_or_world_writable_temporary_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(own_directory(tmp_path / "own"))
    own_directory(tmp_path / "open").chmod(0o777)
    for name in ("link", "open"):
        with pytest.raises(PermissionError):
            own_directory(tmp_path / name)


def test_no_module_unpickles() -> None:
    root = Path(__file__).parents[3]
    loads = re.compile(
        r"(pickle|marshal)\.loads?|Unpickler|allow_pickle|torch\.load\((?!.*weights_only=True)"
    )
    files = [file for top in ("src", "services", "worker") for file in (root / top).rglob("*.py")]
    assert not [file for file in files if loads.search(file.read_text())]
