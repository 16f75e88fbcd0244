"""`make test-versions`: run tests with the oldest and the newest supported releases of important
dependencies.

The supported ranges come from pyproject.toml, and the releases from the package index. All other
packages keep the versions in constraints.txt. An environment is created once, and pip updates it in
later runs.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parents[2]
TEST_TOOLS = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")
ATTACH_TEST = (
    "tests/e2e/promises/test_attach.py::"
    "test_trainer_gives_the_weights_of_torchrun_when_a_rank_is_killed"
)
TORCH_TESTS = (
    "tests/integration/_compat/test_torch_internals.py",
    "tests/e2e/restart/test_hang_detection.py",
    "tests/e2e/promises",
    # These scripts would take longer than all other tests.
    "--ignore=tests/e2e/promises/test_generated_scripts.py",
    f"--deselect={ATTACH_TEST}",  # It needs a framework.
)
LIGHTNING_TESTS = (
    "tests/integration/worker/integrations/test_lightning_attach.py",
    "tests/e2e/frameworks/test_lightning.py",
    f"{ATTACH_TEST}[lightning-imported]",
)
LIGHTNING_TOOLS = ("fsspec", "packaging", "pytorch-lightning", "torchmetrics")
TRANSFORMERS = ("transformers", "accelerate")
TRANSFORMERS_TESTS = (
    "tests/integration/worker/integrations/test_transformers_attach.py",
    "tests/e2e/frameworks/test_transformers.py",
    "tests/e2e/frameworks/test_accelerate.py",
    f"{ATTACH_TEST}[transformers-preloaded]",
    "tests/e2e/promises/test_ring_trainer.py",
)
DATA_TOOLS = ("datasets", "huggingface_hub", "peft", "tokenizers", "torchdata")


@dataclasses.dataclass(frozen=True)
class Environment:
    """A virtual environment, and the tests to run in it."""

    release: Literal["oldest", "newest"]
    # These are installed in that release, instead of the version in constraints.txt.
    packages: tuple[str, ...]
    tests: tuple[str, ...]
    extras: tuple[str, ...] = ("examples",)
    tools: tuple[str, ...] = ()  # Further packages that the tests need, in any version that fits.


ENVIRONMENTS = {
    "torch-oldest": Environment("oldest", ("torch",), TORCH_TESTS),
    "torch-newest": Environment("newest", ("torch",), TORCH_TESTS),
    "lightning-oldest": Environment(
        "oldest", ("lightning", "wrapt"), LIGHTNING_TESTS, ("lightning",), LIGHTNING_TOOLS
    ),
    "lightning-newest": Environment(
        "newest", ("lightning",), LIGHTNING_TESTS, ("lightning",), LIGHTNING_TOOLS
    ),
    "transformers-oldest": Environment(
        "oldest", (*TRANSFORMERS, "wrapt"), TRANSFORMERS_TESTS, ("transformers",), DATA_TOOLS
    ),
    "transformers-newest": Environment(
        "newest", TRANSFORMERS, TRANSFORMERS_TESTS, ("transformers",), DATA_TOOLS
    ),
}


def supported_range(package: str, extras: Iterable[str]) -> Requirement:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + [
        line for extra in extras for line in project["optional-dependencies"][extra]
    ]
    return next(
        requirement for requirement in map(Requirement, lines) if requirement.name == package
    )


def pin_oldest(python: Path, requirement: Requirement) -> str:
    """Return a requirement for the oldest release in a range that the index offers for an
    interpreter.
    """
    listing = subprocess.check_output(
        [python, "-m", "pip", "index", "versions", requirement.name], text=True
    )
    offered = re.findall(r"^Available versions: (.*)", listing, re.MULTILINE)[0].split(", ")
    return f"{requirement.name}=={min(requirement.specifier.filter(map(Version, offered))).public}"


def constraints_without(packages: Iterable[str]) -> str:
    names = set(map(canonicalize_name, packages))
    lines = (ROOT / "constraints.txt").read_text().splitlines(keepends=True)
    return "".join(
        line for line in lines if canonicalize_name(line.partition("==")[0]) not in names
    )


def install(environment: Environment, directory: Path) -> None:
    python = directory / "bin" / "python"
    if not (directory / "bin" / "pip").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", directory], check=True)
    constraints = directory / "constraints.txt"
    constraints.write_text(constraints_without(environment.packages + environment.tools))
    ranges = [supported_range(package, environment.extras) for package in environment.packages]
    # pip finds the newest release itself, so that constraints in its configuration apply.
    wanted = [
        pin_oldest(python, one) if environment.release == "oldest" else str(one) for one in ranges
    ]
    pip = [
        python,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--upgrade",
        "--no-compile",
        "--constraint",
        constraints,
    ]
    project = f"{ROOT}[{','.join(environment.extras)}]"
    subprocess.run(
        [*pip, *wanted, *TEST_TOOLS, *environment.tools, "--editable", project], check=True
    )


def installed_versions(environment: Environment, directory: Path) -> str:
    code = (
        "import importlib.metadata as m, sys; "
        "print(*(f'{name} {m.version(name)}' for name in sys.argv[1:]))"
    )
    return subprocess.check_output(
        [directory / "bin" / "python", "-c", code, *environment.packages], text=True
    ).strip()


def passes_tests(environment: Environment, directory: Path) -> bool:
    # Compiling the few modules that the tests import is much faster than letting pip compile all of
    # torch.
    variables = {
        name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"
    }
    variables["PATH"] = f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}"
    command = [directory / "bin" / "pytest", "-m", "", *environment.tests]
    return subprocess.run(command, cwd=ROOT, env=variables, check=False).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="where the environments are kept")
    parser.add_argument(
        "names", nargs="*", help=f"some of {', '.join(ENVIRONMENTS)}; by default all"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - ENVIRONMENTS.keys():
        parser.error(f"unknown environment {unknown.pop()}; choose from {', '.join(ENVIRONMENTS)}")
    results = {}
    for name in arguments.names or ENVIRONMENTS:
        environment, directory = ENVIRONMENTS[name], arguments.directory.resolve() / name
        print(
            f"Updating {directory}. The first installation downloads several gigabytes.", flush=True
        )
        install(environment, directory)
        results[f"{name} ({installed_versions(environment, directory)})"] = passes_tests(
            environment, directory
        )
    for title, passed in results.items():
        print(f"{title}: {'passed' if passed else 'FAILED'}")
    return 0 if all(results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
