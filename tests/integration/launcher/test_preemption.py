"""Reading preemption notices from the metadata services of three clouds, and from a file."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.launcher.preemption import CLOUDS, PreemptionWatcher, notice
from support.servers.metadata_service import MetadataService

AWS, PREEMPTED, MAINTENANCE, AZURE = CLOUDS["aws"][0], *CLOUDS["gcp"], CLOUDS["azure"][0]
TERMINATION = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'


def event(kind: str, *machines: str) -> str:
    fields = {
        "EventType": kind,
        "Resources": machines,
        "NotBefore": "Mon, 21 Dec 2026 12:03:47 GMT",
    }
    return json.dumps({"DocumentIncarnation": 1, "Events": [fields]})


@pytest.mark.parametrize(
    ("url", "response", "expected"),
    [
        (AWS, TERMINATION, "AWS will reclaim this instance at 12:03 UTC"),
        (
            AWS,
            TERMINATION.replace("terminate", "hibernate"),
            "AWS will hibernate this instance at 12:03 UTC",
        ),
        (PREEMPTED, "FALSE\n", None),
        (PREEMPTED, "TRUE\n", "Google Cloud will preempt this instance"),
        (MAINTENANCE, "NONE", None),
        (MAINTENANCE, "MIGRATE_ON_HOST_MAINTENANCE", None),
        (
            MAINTENANCE,
            "TERMINATE_ON_HOST_MAINTENANCE",
            "Google Cloud will stop this instance for maintenance",
        ),
        (AZURE, '{"DocumentIncarnation": 1, "Events": []}', None),
        (AZURE, event("Preempt", "set_3"), "Azure will preempt this machine at 12:03 UTC"),
        (AZURE, event("Preempt", "set_1", "set_2"), None),
        (AZURE, event("Freeze", "set_3"), None),
        ("http://10.0.0.1/x", " false\n", None),
        (
            "http://10.0.0.1/x",
            "at noon\nor later",
            "preemption notice from http://10.0.0.1/x: at noon",
        ),
    ],
)
def test_notice_parses_each_provider_format(url: str, response: str, expected: str | None) -> None:
    assert notice(url, response, "set_3") == expected


@pytest.fixture
def service() -> Iterator[MetadataService]:
    with MetadataService().serving() as service:
        yield service


async def test_requests_follow_each_provider_protocol(
    service: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    warnings: list[str] = []

    async def poll_notice(path: str) -> str | None:
        return await PreemptionWatcher(
            "", service.url + path, lambda text, **_: warnings.append(text)
        ).poll()

    aws, google = "/latest/meta-data/spot/instance-action", "/computeMetadata/v1/instance/preempted"
    azure = "/metadata/scheduledevents?api-version=2020-07-01"
    assert [await poll_notice(path) for path in (aws, google, azure, "/plain")] == [None] * 4
    assert not warnings
    service.instance_action, service.preempted, service.plain = TERMINATION, "TRUE", "soon"
    service.events = [{"EventType": "Preempt", "Resources": ["set_3"], "NotBefore": ""}]
    notices = [await poll_notice(path) for path in (aws, google, azure, "/plain")]
    assert notices[:2] == [
        "AWS will reclaim this instance at 12:03 UTC",
        "Google Cloud will preempt this instance",
    ]
    assert notices[2:] == [
        "Azure will preempt this machine",
        f"preemption notice from {service.url}/plain: soon",
    ]
    watcher = PreemptionWatcher(str(tmp_path / "notice"), f"{service.url}/plain", print)
    (tmp_path / "notice").write_text("scheduled maintenance\n")
    assert await watcher.poll() == "scheduled maintenance"


async def test_failing_service_is_reported_once(service: MetadataService) -> None:
    warnings: list[str] = []
    notices = PreemptionWatcher(
        "", f"{service.url}/nothing", lambda text, **_: warnings.append(text)
    )
    assert [await notices.poll() for _ in range(3)] == [None] * 3
    assert len(warnings) == 1
    assert "400" in warnings[0]
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(PreemptionWatcher("", "", print).wait(), 0.01)
