from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.sandbox import Sandbox


@pytest.fixture(scope="module")
def module_sandbox(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    """Like ``sandbox``, for a job or control plane that the tests of a module share."""
    sandbox = Sandbox(tmp_path_factory.mktemp("shared"))
    try:
        yield sandbox
    finally:
        sandbox.clean()
