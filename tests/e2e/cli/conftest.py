from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.launchers import Place


@pytest.fixture(scope="module")
def module_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    """Like ``place``, for a job or control plane that the tests of a module share."""
    place = Place(tmp_path_factory.mktemp("shared"))
    try:
        yield place
    finally:
        place.clean()
