"""End-to-end tests start whole jobs. They are slow, unless they check a promise of the README."""

from __future__ import annotations

from pathlib import Path

import pytest

E2E = Path(__file__).parent


def is_slow(path: Path) -> bool:
    return path.is_relative_to(E2E) and not path.is_relative_to(E2E / "promises")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the tests that `make test` would deselect."""
    is_default_selection = config.args_source == pytest.Config.ArgsSource.TESTPATHS
    if is_default_selection and config.getoption("markexpr") == "not slow":
        return is_slow(collection_path) or None
    return None


@pytest.hookimpl(tryfirst=True)  # The marks must be set before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if is_slow(item.path):
            item.add_marker(pytest.mark.slow)
