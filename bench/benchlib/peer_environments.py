"""Installs torchft and NVIDIA's ft_launcher into separate virtual environments.

`make bench-peers` runs this file.

The peers must not become part of the project's environment or lock file. Each environment is
created once, in the user's cache directory. The options `--torchft-python` and
`--ft-launcher-python` of recovery.py select different ones.
"""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

CONSTRAINTS = Path(__file__).resolve().parents[2] / "constraints.txt"
"""The project's constraints file, which makes the peers use the same torch version as reknit."""
TORCHFT_NIGHTLY = "torchft-nightly==2026.10.26"
"""The official nightly build, used if the package index lacks the release."""
FT_LAUNCHER_REQUIREMENTS = (
    "defusedxml",
    "grpcio",
    "httpx",
    "numpy",
    "nvidia-ml-py",
    "packaging",
    "protobuf",
    "psutil",
    "pyyaml",
    "torch",
)
"""The requirements of nvidia-resiliency-ext, without those that only its web services and its build
need.
"""
INSTALL_TIMEOUT = 900.0


class NotInstalled(Exception):
    """Raised if a peer cannot be installed or imported. The message gives the reason."""


@dataclass(frozen=True)
class Environment:
    """The virtual environment of a peer.

    Attributes:
        name: The name of the peer.
        release: The version to install.
        module: The module that the benchmarks need.
        install: Installs a release, given the interpreter of an empty environment.
    """

    name: str
    release: str
    module: str
    install: Callable[[Path, str], None]

    def python(self, chosen: Path | None = None) -> Path:
        """Return a Python interpreter that has the peer, and install the peer if necessary.

        Args:
            chosen: An interpreter that the user provided instead of the cached environment.

        Raises:
            NotInstalled: If the interpreter cannot import the peer, or the installation fails.
        """
        # Do not resolve symlinks, because a virtual environment is selected by the interpreter's
        # path.
        python = chosen.absolute() if chosen else self._cached_python()
        _run(python, "-c", f"import {self.module}")
        return python

    def version(self, python: Path) -> str:
        """Return the name and version of the peer's distribution that an interpreter has."""
        package = self.module.partition(".")[0]
        lookup = (
            f"import importlib.metadata as m; name = m.packages_distributions()[{package!r}][0]"
        )
        try:
            return _run(python, "-c", f"{lookup}; print(name, m.version(name))")
        except NotInstalled:  # A source checkout has no metadata.
            return "unknown"

    def _cached_python(self) -> Path:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        directory = cache / "reknit-bench" / f"{self.name}-{self.release}"
        python = directory / "bin" / "python"
        if not (directory / "complete").exists():
            print(f"installing {self.name} into {directory}", file=sys.stderr, flush=True)
            shutil.rmtree(directory, ignore_errors=True)
            _run(Path(sys.executable), "-m", "venv", str(directory))
            self.install(python, self.release)
            (directory / "complete").touch()
        return python


def _run(python: Path, *args: str) -> str:
    try:
        done = subprocess.run(
            [python, *args], capture_output=True, text=True, check=False, timeout=INSTALL_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NotInstalled(str(error)) from error
    if done.returncode:
        last = (done.stderr.strip().splitlines() or ["no reason given"])[-1]
        raise NotInstalled(f"{python} {' '.join(args[:3])}: {last}")
    return done.stdout.strip()


def _pip_install(python: Path, *args: str) -> None:
    _run(
        python,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "-c",
        str(CONSTRAINTS),
        *args,
    )


def _install_torchft(python: Path, release: str) -> None:
    try:
        _pip_install(python, f"torchft=={release}", "numpy")
    except NotInstalled as error:
        print(error, file=sys.stderr)
        _pip_install(python, TORCHFT_NIGHTLY, "numpy")


def _install_ft_launcher(python: Path, release: str) -> None:
    """Install the wheel for Python 3.12 and glibc 2.39, because older versions have no wheel.

    The wheel's only compiled module is a GPU profiler, which the launcher does not import.
    """
    site_packages = _run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))")
    wheel_tags = ("--python-version=3.12", f"--platform=manylinux_2_39_{platform.machine()}")
    _pip_install(python, *FT_LAUNCHER_REQUIREMENTS)
    _pip_install(
        python,
        "--no-deps",
        f"--target={site_packages}",
        *wheel_tags,
        f"nvidia-resiliency-ext=={release}",
    )


TORCHFT = Environment("torchft", "0.3.0", "torchft", _install_torchft)
FT_LAUNCHER = Environment(
    "ft_launcher", "0.7.0", "nvidia_resiliency_ext.fault_tolerance.launcher", _install_ft_launcher
)


def main() -> int:
    environments = {environment.name: environment for environment in (TORCHFT, FT_LAUNCHER)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=environments, help="the peers to install (default: all)"
    )
    status = 0
    for name in parser.parse_args().only or environments:
        try:
            print(environments[name].python())
        except NotInstalled as error:
            print(f"{name} is not available: {error}", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
