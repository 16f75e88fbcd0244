"""End-to-end tests start whole jobs. They are slow, unless they check a promise of the README."""

from __future__ import annotations

from pathlib import Path

import pytest

E2E = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)  # The marks must be set before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_promise = item.path.parent == E2E / "promises" or item.get_closest_marker("promise")
        if item.path.is_relative_to(E2E) and not is_promise:
            item.add_marker(pytest.mark.slow)
