"""End-to-end tests start whole jobs. Only those in ``promises/`` are part of ``make test``."""

from __future__ import annotations

from pathlib import Path

import pytest

E2E = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)  # The marks must be set before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(E2E) and not item.path.is_relative_to(E2E / "promises"):
            item.add_marker(pytest.mark.slow)
