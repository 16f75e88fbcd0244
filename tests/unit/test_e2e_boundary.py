"""End-to-end tests use only the CLI, the public API and tests/harness.

The checks read text, so that they also cover scripts in strings and templates.
"""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import pytest

import reknit

TESTS = Path(__file__).parents[1]
PUBLIC_MODULES = {"errors", "horovod", "lightning", "transformers"}
PACKAGES = "|".join(
    {module.name for module in pkgutil.iter_modules(reknit.__path__)} - PUBLIC_MODULES
)
INTERNAL_NAMES = (
    # `span.attributes["reknit.job"]` is an attribute of a trace.
    rf'(?<!attributes\[")(?<!resource\[")\breknit\.({PACKAGES})\b',
    rf"from reknit import (\([^)]*|.*)\b({PACKAGES})\b",
    r"\b(reknit|ring|state|step)\._[a-z]\w*",
    r"\bREKNIT_(AGENT|WORKER|PRELOAD_MODULES|MEMORY_LIMIT)\b",
    r"\b(manifest|run|up|endpoint|authority)\.json(?!\()|monitor\.(token|port)|nats\.log",
    r"run-records|step-record|working-directory|\bstep-0000|\bchunk-[0*]",
    r'"jobs/|/ "(jobs|up)["/]|reknit-(snapshot|members\b)',
)


def internal_names(text: str) -> list[str]:
    return [match[0] for pattern in INTERNAL_NAMES for match in re.finditer(pattern, text)]


def imported_files(tests: Path, file: Path, text: str) -> set[Path]:
    modules = re.findall(r"\bimport ([\w.]+)", text) + re.findall(r"\bsupport\.[\w.]+", text)
    for package, names in re.findall(r"\bfrom ([\w.]+) import (\([^)]*|.*)", text):
        modules += [package, *(f"{package}.{name}" for name in re.findall(r"\w+", names))]
    return {
        root / (module.strip(".").replace(".", "/") + suffix)
        for root in (tests, file.parent, tests / "support/torchrun_scripts")
        for module in set(modules)
        for suffix in (".py", "/__init__.py")
    }


def files_used_by_e2e(tests: Path) -> set[Path]:
    """Follow imports, and the names of scripts in strings, but do not enter the harness."""
    files = {*tests.rglob("*.py"), *tests.rglob("*.jinja")} - {*tests.glob("harness/**/*.py")}
    scripts = {file for file in tests.glob("support/**/*") if file in files}
    used = {*tests.glob("conftest.py"), *tests.glob("e2e/**/*.py")}
    pending = list(used)
    while pending:
        file = pending.pop()
        text = file.read_text()
        strings = set(re.findall(r"""["'/]([\w.]+)(?=["'])""", text))
        found = imported_files(tests, file, text) & files
        for script in scripts:
            is_named_by_stem = script.stem in strings and script.parent.name.endswith("scripts")
            if script.name in strings or is_named_by_stem:
                found.add(script)
        pending += found - used
        used |= found
    return used


def violations(tests: Path) -> dict[str, list[str]]:
    return {
        str(file.relative_to(tests)): names
        for file in sorted(files_used_by_e2e(tests))
        if (names := internal_names(file.read_text()))
    }


def test_end_to_end_tests_use_no_internal_names() -> None:
    assert violations(TESTS) == {}, "see 'End-to-end tests' in CONTRIBUTING.md"


@pytest.mark.parametrize(
    "line",
    [
        "from reknit.bus.bus import Bus",
        "from reknit import State, events",
        'SCRIPT = "import reknit._utils.errors"',
        'env = {"MODULES": "torch,reknit.worker.state"}',
        'directory.glob("*/manifest.json")',
        "ring._session",
    ],
)
def test_internal_name_is_found_in_the_script_of_a_helper(tmp_path: Path, line: str) -> None:
    sources = {
        "e2e/test_job.py": "from support import jobs\nimport harness.job\nimport reknit.errors",
        "support/jobs.py": 'run("train")',
        "support/scripts/train.py": line,
        "support/scripts/unused.py": line,
        "harness/job.py": line,
    }
    for name, source in sources.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    assert list(violations(tmp_path)) == ["support/scripts/train.py"]
