"""The files of weights that a script has read are found, however it has loaded them."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

SCRIPT = """
import pathlib
from reknit.worker.leases import weight_files

weight_files.watch()
for name in "model.pt", "notes.txt", "hub/config.json":
    pathlib.Path(name).read_bytes()
pathlib.Path("cache.npy").write_bytes(b"own")
pathlib.Path("cache.npy").read_bytes()
print(weight_files.digests())
"""


def test_digests_cover_only_the_weights_that_the_script_has_read(tmp_path: Path) -> None:
    def digests() -> dict[str, str]:
        output = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=tmp_path, text=True)
        return dict(ast.literal_eval(output))

    (tmp_path / "hub").mkdir()
    for name in "model.pt", "unused.pt", "notes.txt", "hub/config.json", "hub/model.safetensors":
        (tmp_path / name).write_bytes(bytes(3 << 20))
    before = digests()
    assert before.keys() == {"model.pt", "hub/model.safetensors"}

    (tmp_path / "model.pt").write_bytes(bytes(1 << 20) + b"x" * (2 << 20))
    assert {name for name, digest in digests().items() if digest != before[name]} == {"model.pt"}
