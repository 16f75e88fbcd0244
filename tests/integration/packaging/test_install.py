"""``make setup`` finds a suitable Python, and the pinned versions are installable on all supported
platforms.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.tags import Tag, compatible_tags, cpython_tags
from packaging.utils import canonicalize_name, parse_wheel_filename

ROOT = Path(__file__).resolve().parents[3]
PYTHONS = [(3, 11), (3, 12), (3, 13), (3, 14)]
MACHINES = ["x86_64", "aarch64"]
PINS = [
    Requirement(line)
    for line in (ROOT / "constraints.txt").read_text().splitlines()
    if line[:1] not in {"", "#"}
]


# Pins


def pip(*args: str, **env: str) -> subprocess.CompletedProcess[str]:
    """Run pip with its default configuration."""
    clean = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("PIP_") or name == "PIP_CERT"
    }
    command = [sys.executable, "-m", "pip", "--isolated", "--disable-pip-version-check", *args]
    return subprocess.run(command, env=clean | env, capture_output=True, text=True, check=False)


@functools.cache
def tags(python: tuple[int, int], machine: str) -> set[Tag]:
    """Return the wheel tags that a recent Linux supports with this Python."""
    platforms = [f"manylinux_2_{minor}_{machine}" for minor in range(28, 4, -1)] + [
        f"manylinux2014_{machine}"
    ]
    interpreter = "cp{}{}".format(*python)
    return {
        *cpython_tags(python, platforms=platforms),
        *compatible_tags(python, interpreter, platforms),
    }


def fits(file: dict[str, Any], pin: Requirement, python: tuple[int, int], machine: str) -> bool:
    if not file["filename"].endswith(".whl") or file["yanked"]:
        return False
    _, version, _, offered = parse_wheel_filename(file["filename"])
    needs = SpecifierSet(file["requires-python"] or "")
    return (
        version in pin.specifier
        and "{}.{}.9".format(*python) in needs
        and bool(offered & tags(python, machine))
    )


@pytest.mark.slow
def test_index_has_a_wheel_of_every_pin_for_every_python() -> None:
    # Read only the index pages, because the torch wheel alone has 500 MB.
    index = re.search(r"default\s+(https://[^)\s]+)", pip("install", "--help").stdout)
    assert index, "pip's help no longer names the default index"
    kind = {"Accept": "application/vnd.pypi.simple.v1+json"}
    with (
        httpx.Client(headers=kind, follow_redirects=True, timeout=20) as client,
        ThreadPoolExecutor(4) as pool,
    ):

        def page(pin: Requirement) -> list[dict[str, Any]]:
            result = client.get(f"{index[1]}/{canonicalize_name(pin.name)}/").raise_for_status()
            return [
                file
                for file in result.json()["files"]
                if f"-{pin.specifier}".replace("==", "") in file["filename"]
            ]

        try:
            pages = list(pool.map(page, PINS))
        except httpx.TransportError as error:
            pytest.skip(f"{index[1]} cannot be reached: {error}")
    missing = [
        f"{pin} on {machine}, Python {python}"
        for pin, files in zip(PINS, pages, strict=True)
        for python in PYTHONS
        for machine in MACHINES
        if (not pin.marker or pin.marker.evaluate({"python_version": "{}.{}".format(*python)}))
        and not any(fits(file, pin, python, machine) for file in files)
    ]
    assert not missing


@pytest.mark.slow
def test_torch_pin_accepts_the_default_build_and_prefers_the_cpu_build(tmp_path: Path) -> None:
    (pinned,) = (pin.specifier for pin in PINS if pin.name == "torch")
    ordinary = str(pinned).removeprefix("==")
    for version in (ordinary, f"{ordinary}+cpu"):  # pip first sees one wheel, then both.
        info = f"torch-{version}.dist-info"
        with zipfile.ZipFile(tmp_path / f"torch-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(
                f"{info}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n"
            )
            wheel.writestr(
                f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
            )
            wheel.writestr(f"{info}/RECORD", "")
        directory = ["--no-index", "--find-links", str(tmp_path), "--ignore-installed"]
        result = pip(
            "install", "--dry-run", *directory, "-c", str(ROOT / "constraints.txt"), "torch>=2.9"
        )
        assert f"Would install torch-{version}\n" in result.stdout, result.stderr


# Make setup


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Path]:
    """A directory with the files that ``make setup`` needs. Its ``bin`` is the whole PATH."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "bin").mkdir()
    for tool in ("sh", "rm", "touch", "echo"):
        (tmp_path / "bin" / tool).symlink_to(str(shutil.which(tool)))
    return tmp_path


def put(clone: Path, name: str, text: str) -> None:
    script = clone / "bin" / name
    script.write_text(f"#!/bin/sh\n{text}\n")
    script.chmod(0o755)


def setup(clone: Path) -> subprocess.CompletedProcess[str]:
    env = {
        "PATH": str(clone / "bin"),
        "HOME": str(clone),
        "PIP_NO_INDEX": "1",
        "PIP_CONFIG_FILE": os.devnull,
    }
    return subprocess.run(
        [str(shutil.which("make")), "setup"],
        cwd=clone,
        env=env,
        capture_output=True,
        text=True,
        check=False,
    )


HERE = "{}.{}".format(*sys.version_info)


def test_setup_names_the_missing_venv_package(clone: Path) -> None:
    (clone / "hidden").mkdir()
    (clone / "hidden" / "ensurepip.py").write_text(
        "raise ModuleNotFoundError('as Debian without python3-venv')\n"
    )
    put(clone, "python3", f'PYTHONPATH={clone}/hidden exec {sys.executable} "$@"')
    run = setup(clone)
    assert run.returncode
    assert f"apt install python{HERE}-venv" in run.stderr
    assert not (clone / ".venv").exists()


def test_setup_lists_the_supported_python_versions(clone: Path) -> None:
    put(clone, "python3", "echo 3.9")
    run = setup(clone)
    assert run.returncode
    assert "python3.14 python3.13" in run.stderr


@pytest.mark.slow
def test_setup_skips_a_broken_python_and_recreates_an_incomplete_environment(clone: Path) -> None:
    put(clone, "python3.14", "echo 'this version is not installed' >&2; exit 127")
    put(clone, "python3", f'exec {sys.executable} "$@"')
    (clone / ".venv").mkdir()
    (clone / ".venv" / "left").touch()  # Left by an interrupted setup.
    for _ in range(2):
        run = setup(clone)  # Without an index, the installation fails.
        assert run.returncode
        assert "hatchling" in run.stderr
        assert not (clone / ".venv" / ".stamp").exists()
    assert not (clone / ".venv" / "left").exists()
    assert f"version = {HERE}" in (clone / ".venv" / "pyvenv.cfg").read_text()
