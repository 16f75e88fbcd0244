from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.runs.hosts import Hosts, NoHosts
from support.runs.stages import Stage
from support.runs.trainings import Training


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    try:
        Hosts().__enter__().__exit__(None, None, None)
    except NoHosts as error:
        pytest.skip(str(error))
    made = Stage(lambda: tmp_path_factory.mktemp("job"))
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def run(stage: Stage) -> Training:
    """A job of four workers on four hosts, a-0 to d-0, its control plane on a fifth; all of them at work."""
    return stage.training()
