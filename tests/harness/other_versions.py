"""Provides other versions of reknit, which a command runs through PYTHONPATH."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import reknit

_RELEASE_0_6_0 = "98304c210"


def copy_with_version(directory: Path, version: str) -> Path:
    """Copy the current code, change only its version, and return the entry for PYTHONPATH."""
    package = shutil.copytree(Path(reknit.__file__).parent, directory / "reknit")
    file = package / "_utils" / "version.py"
    file.write_text(file.read_text().replace(f'"{reknit.__version__}"', f'"{version}"'))
    return directory


def extract_0_6_0(directory: Path) -> Path | None:
    """Extract the last release that reports no version, or return None without the git history."""
    command = ["git", "archive", _RELEASE_0_6_0, "src", "services", "worker"]
    archive = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    if archive.returncode:
        return None
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory / "src"
