from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.services.membership import decide
from reknit.services.membership.detection import failure_detector
from reknit.services.membership.detection.failure_detector import Verdict
from reknit.services.membership.state.view import LocalObservations, LogState
from support.buses import Broker


@pytest.fixture(autouse=True)
def whoever_is_well_is_judged_as_all_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each verdict of each test is compared with the one that looks at everybody closely."""
    short, is_well = decide.judge, failure_detector._is_well

    def judge(record: LogState, sight: LocalObservations, now: float) -> Verdict:
        found = short(record, sight, now)
        failure_detector._is_well = lambda *_: False
        try:
            assert short(record, sight, now) == found
        finally:
            failure_detector._is_well = is_well
        return found

    monkeypatch.setattr(decide, "judge", judge)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    broker = Broker(tmp_path / "broker")
    broker.start()
    yield broker
    broker.stop()


@pytest.fixture
def endpoint(broker: Broker) -> Endpoint:
    return broker.endpoint
