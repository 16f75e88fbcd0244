"""Installs torchft into a separate virtual environment. `make bench-peers` runs this file.

torchft must not become part of the project's environment or lock file. The environment is created once, in the user's
cache directory. `recovery.py --torchft-python PATH` selects a different one.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

VERSION = "0.3.0"
NIGHTLY = "torchft-nightly==2026.10.26"
"""The official nightly build, used if the package index lacks the release."""
CONSTRAINTS = Path(__file__).resolve().parents[2] / "constraints.txt"
"""The project's constraints file, which makes torchft use the same torch version as reknit."""
INSTALL_TIMEOUT = 900.0


class NotInstalled(Exception):
    """Raised if torchft cannot be installed or imported. The message gives the reason."""


def directory() -> Path:
    """Return the directory of torchft's virtual environment."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "reknit-bench" / f"torchft-{VERSION}"


def python(chosen: Path | None = None) -> Path:
    """Return the path of a Python interpreter that has torchft, installing torchft if necessary.

    Args:
        chosen: An interpreter that the user provided instead of the cached environment.

    Raises:
        NotInstalled: If the interpreter cannot import torchft, or the installation fails.
    """
    venv_dir = directory()
    found = chosen or venv_dir / "bin" / "python"
    if chosen is None and not (venv_dir / "complete").exists():
        try:
            _install(venv_dir, f"torchft=={VERSION}")
        except NotInstalled as error:
            print(error, file=sys.stderr)
            _install(venv_dir, NIGHTLY)
    # Do not resolve symlinks, because a virtual environment is selected by the interpreter's path.
    tried = subprocess.run([found, "-c", "import torchft"], capture_output=True, text=True, check=False)
    if tried.returncode:
        last = (tried.stderr.strip().splitlines() or ["no reason given"])[-1]
        raise NotInstalled(f"{found} cannot import torchft: {last}")
    return found


def version(of: Path) -> str:
    """Return the name and version of the torchft distribution that an interpreter has."""
    code = "import importlib.metadata as m; n = m.packages_distributions()['torchft'][0]; print(n, m.version(n))"
    return subprocess.run([of, "-c", code], capture_output=True, text=True, check=False).stdout.strip()


def _install(venv_dir: Path, package: str) -> None:
    shutil.rmtree(venv_dir, ignore_errors=True)
    pip = [str(venv_dir / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    wanted = ["-c", str(CONSTRAINTS), package, "numpy"]
    print(f"installing {package} into {venv_dir}", file=sys.stderr, flush=True)
    for command in ([sys.executable, "-m", "venv", str(venv_dir)], [*pip, *wanted]):
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=INSTALL_TIMEOUT)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NotInstalled(str(error)) from error
        if done.returncode:
            last = (done.stderr.strip().splitlines() or ["no reason given"])[-1]
            raise NotInstalled(f"{' '.join(command[1:4])}: {last}")
    (venv_dir / "complete").touch()


def main() -> int:
    try:
        print(python())
    except NotInstalled as error:
        print(f"torchft is not available: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
