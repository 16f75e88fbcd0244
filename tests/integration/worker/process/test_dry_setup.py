"""The setup of a late node changes no existing file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

HARMLESS = """
shutil.rmtree("out"); os.makedirs("out")
os.remove("out/model"); pathlib.Path("out/model").unlink(); os.truncate("out/model", 0)
open("out/model", "w").write("x"); open(file="out/model", mode="ab").write(b"x")
pathlib.Path("out/model").write_text("x"); logging.FileHandler("out/model").stream.write("x")
os.rename("out", "old"); shutil.move("out/model", "moved")
with tempfile.TemporaryDirectory(dir=".") as own:
    pathlib.Path(own, "new").write_text("new")
    assert pathlib.Path(own, "new").read_text() == "new"
    shutil.copyfile(f"{own}/new", "out/model")
    os.replace(f"{own}/new", "out/model")
subprocess.run(["true"], check=True)
"""


@pytest.mark.parametrize(
    ("code", "ends"),
    [
        (HARMLESS, False),
        ("open('out/model', 'r+').write('x')", True),
        ("os.open('out/model', os.O_WRONLY | os.O_TRUNC)", True),
        ("os.system('rm -rf out')", True),
        ("subprocess.run(['/bin/rm', '-r', 'out'])", True),
        ("subprocess.run('echo x > out/model', shell=True)", True),
    ],
)
def test_existing_files_survive(tmp_path: Path, code: str, ends: bool) -> None:
    model = tmp_path / "out" / "model"
    model.parent.mkdir()
    model.write_text("trained")
    program = (
        "import logging, os, pathlib, shutil, subprocess, tempfile\n"
        f"from reknit.worker.process import dry_setup; dry_setup.install()\n{code}"
    )
    result = subprocess.run(
        [sys.executable, "-B", "-c", program],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, "setup would" in result.stderr) == (ends, ends), result.stderr
    assert sorted(tmp_path.rglob("*")) == [model.parent, model]
    assert model.read_text() == "trained"
