"""The packages that restart mode uses do not depend on ring mode. import-linter cannot see dynamic
imports.
"""

from __future__ import annotations

from pathlib import Path

import pytest

WORKER = Path(__file__).parents[4] / "worker"


@pytest.mark.parametrize("package", ["process", "restart"])
def test_package_does_not_name_a_module_of_ring_mode(package: str) -> None:
    files = list((WORKER / package).rglob("*.py"))
    assert files
    assert [file.name for file in files if "reknit.worker.ring" in file.read_text()] == []
