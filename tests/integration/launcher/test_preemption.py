"""Reading preemption notices from the metadata services of three clouds, and from a file."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.launcher.preemption import CLOUDS, Notices, notice
from support.servers.metadata_service import MetadataService

AWS, PREEMPTED, MAINTENANCE, AZURE = CLOUDS["aws"][0], *CLOUDS["gcp"], CLOUDS["azure"][0]
TERMINATION = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'


def event(kind: str, *machines: str) -> str:
    fields = f'"EventType": "{kind}", "Resources": {list(machines)}, "NotBefore": "Mon, 21 Dec 2026 12:03:47 GMT"'
    return f'{{"DocumentIncarnation": 1, "Events": [{{{fields}}}]}}'.replace("'", '"')


@pytest.mark.parametrize(
    ("url", "answer", "expected"),
    [
        (AWS, TERMINATION, "AWS takes this instance back at 12:03 UTC"),
        (AWS, TERMINATION.replace("terminate", "hibernate"), "AWS hibernates this instance at 12:03 UTC"),
        (PREEMPTED, "FALSE\n", ""),
        (PREEMPTED, "TRUE\n", "Google Cloud takes this instance back"),
        (MAINTENANCE, "NONE", ""),
        (MAINTENANCE, "MIGRATE_ON_HOST_MAINTENANCE", ""),
        (MAINTENANCE, "TERMINATE_ON_HOST_MAINTENANCE", "Google Cloud stops this instance: maintenance"),
        (AZURE, '{"DocumentIncarnation": 1, "Events": []}', ""),
        (AZURE, event("Preempt", "set_3"), "Azure takes this machine back at 12:03 UTC"),
        (AZURE, event("Preempt", "set_1", "set_2"), ""),
        (AZURE, event("Freeze", "set_3"), ""),
        ("http://10.0.0.1/x", " false\n", ""),
        ("http://10.0.0.1/x", "at noon\nor later", "http://10.0.0.1/x says: at noon"),
    ],
)
def test_notice_parses_each_provider_format(url: str, answer: str, expected: str) -> None:
    assert notice(url, answer, "set_3") == expected


@pytest.fixture
def service() -> Iterator[MetadataService]:
    with MetadataService().serving() as service:
        yield service


async def test_requests_follow_each_provider_protocol(
    service: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    warnings: list[str] = []

    async def look(path: str, file: str = "") -> str:
        return await Notices(file, service.url + path, lambda text, _: warnings.append(text)).look()

    aws, google = "/latest/meta-data/spot/instance-action", "/computeMetadata/v1/instance/preempted"
    azure = "/metadata/scheduledevents?api-version=2020-07-01"
    assert [await look(path) for path in (aws, google, azure, "/plain")] == [""] * 4
    assert not warnings
    service.instance_action, service.preempted, service.plain = TERMINATION, "TRUE", "soon"
    service.events = [{"EventType": "Preempt", "Resources": ["set_3"], "NotBefore": ""}]
    notices = [await look(path) for path in (aws, google, azure, "/plain")]
    assert notices[:2] == ["AWS takes this instance back at 12:03 UTC", "Google Cloud takes this instance back"]
    assert notices[2:] == ["Azure takes this machine back", f"{service.url}/plain says: soon"]
    (tmp_path / "notice").write_text("scheduled maintenance\n")
    assert await look("/plain", str(tmp_path / "notice")) == "scheduled maintenance"


async def test_failing_service_is_reported_once(service: MetadataService) -> None:
    warnings: list[str] = []
    notices = Notices("", f"{service.url}/nothing", lambda text, _: warnings.append(text))
    assert [await notices.look() for _ in range(3)] == [""] * 3
    assert len(warnings) == 1
    assert "400" in warnings[0]
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(Notices("", "", print).wait(), 0.01)
