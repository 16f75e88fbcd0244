"""The wheel, built from the sdist as an installer would, contains the whole package and nothing
else.
"""

import os
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[3]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]

pytestmark = pytest.mark.slow


class Built(NamedTuple):
    sdist: Path
    wheel: Path


def build(out: Path, *options: str) -> Built:
    """Build the sdist, then the wheel from that sdist."""
    run = subprocess.run(
        [sys.executable, "-m", "build", *options, "--outdir", str(out), str(ROOT)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    (sdist,) = out.glob("*.tar.gz")
    (wheel,) = out.glob("*.whl")
    return Built(sdist, wheel)


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Built:
    """Build without isolation: this needs no package index and is fast."""
    return build(tmp_path_factory.mktemp("dist"), "--no-isolation")


def modules(*directories: str) -> set[str]:
    """Return the Python files in these directories, relative to the root.

    Symbolic links are not followed.
    """
    return {
        str(file.relative_to(ROOT))
        for directory in directories
        for file in (ROOT / directory).rglob("*.py")
    }


def test_wheel_contains_every_module(built: Built) -> None:
    names = set(zipfile.ZipFile(built.wheel).namelist())
    wanted = {name.removeprefix("src/") for name in modules("src")}
    wanted |= {f"reknit/{name}" for name in modules("services", "worker")}

    assert "reknit/services/membership/__init__.py" in wanted
    assert wanted <= names
    assert "reknit/py.typed" in names
    page = ROOT / "services" / "monitor" / "dashboard" / "static"
    assert {
        f"reknit/{file.relative_to(ROOT)}" for file in page.rglob("*") if file.is_file()
    } <= names


def test_wheel_contains_regular_files_and_one_top_level_package(built: Built) -> None:
    wheel = zipfile.ZipFile(built.wheel)
    links = [
        info.filename
        for info in wheel.infolist()
        if (info.external_attr >> 16) & 0o170000 == 0o120000
    ]

    assert links == []
    assert {name.split("/")[0] for name in wheel.namelist()} == {
        "reknit",
        f"reknit-{VERSION}.dist-info",
    }
    assert wheel.read("reknit/worker/__init__.py") == (ROOT / "worker" / "__init__.py").read_bytes()


def test_wheel_declares_command_license_and_python(built: Built) -> None:
    wheel = zipfile.ZipFile(built.wheel)
    info = f"reknit-{VERSION}.dist-info"

    assert "reknit = reknit.cli:main" in wheel.read(f"{info}/entry_points.txt").decode()
    assert f"{info}/licenses/LICENSE" in wheel.namelist()
    metadata = wheel.read(f"{info}/METADATA").decode()
    assert "Requires-Python: <3.15,>=3.11" in metadata
    assert "License-Expression: Apache-2.0" in metadata


def test_sdist_contains_sources_and_tests(built: Built) -> None:
    with tarfile.open(built.sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}

    assert modules("services", "worker", "tests") <= names
    assert {
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "CHANGELOG.md",
        "Makefile",
        "constraints.txt",
    } <= names


def test_installed_wheel_imports_without_the_source_tree(built: Built, tmp_path: Path) -> None:
    site = tmp_path / "site"
    zipfile.ZipFile(built.wheel).extractall(site)
    code = (
        "import reknit.services.monitor as s, reknit.worker.ring as w; print(s.__file__, "
        "w.__file__)"
    )

    run = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=True,
    )

    assert [Path(name).is_relative_to(site) for name in run.stdout.split()] == [True, True]


def test_declared_build_requirements_are_enough(built: Built, tmp_path: Path) -> None:
    isolated = build(tmp_path)

    assert sorted(zipfile.ZipFile(isolated.wheel).namelist()) == sorted(
        zipfile.ZipFile(built.wheel).namelist()
    )
