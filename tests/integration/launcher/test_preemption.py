"""Reading preemption notices from the metadata services of three clouds, and from a file."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace

import pytest

from reknit.config.resolve import resolve
from reknit.launcher import preemption
from reknit.launcher.preemption import PreemptionWatcher
from support.servers.metadata_service import MetadataService

AWS = "/latest/meta-data/spot/instance-action"
PREEMPTED = "/computeMetadata/v1/instance/preempted"
MAINTENANCE = "/computeMetadata/v1/instance/maintenance-event"
AZURE = "/metadata/scheduledevents?api-version=2020-07-01"
TERMINATION = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'
NOON = 1797854400  # Of 2026-12-21.
WEEK = 7 * 86400


def event(kind: str, seconds: float | None, machine: str = "set_3") -> dict:
    """Return an event of Azure that is due `seconds` after noon, or that has started."""
    return {
        "EventId": kind,
        "EventType": kind,
        "Resources": [machine],
        "EventStatus": "Started" if seconds is None else "Scheduled",
        "NotBefore": "" if seconds is None else formatdate(NOON + seconds, usegmt=True),
    }


def watch(url: str, grace: float = 30) -> tuple[PreemptionWatcher, list[str]]:
    messages: list[str] = []
    return PreemptionWatcher("", url, lambda text, **_: messages.append(text), grace), messages


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(seconds=0, time=lambda: NOON + clock.seconds)
    monkeypatch.setattr(preemption, "time", clock, raising=False)
    return clock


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
            "", service.url + path, lambda text, **_: warnings.append(text), grace=30
        ).poll()

    assert [await poll_notice(path) for path in (AWS, PREEMPTED, AZURE, "/plain")] == [None] * 4
    assert not warnings
    service.instance_action, service.preempted, service.plain = TERMINATION, "TRUE", "soon"
    service.events = [{"EventType": "Preempt", "Resources": ["set_3"], "NotBefore": ""}]
    notices = [await poll_notice(path) for path in (AWS, PREEMPTED, AZURE, "/plain")]
    assert notices[:2] == [
        "AWS will reclaim this instance at 2026-12-21 12:03 UTC",
        "Google Cloud will preempt this instance",
    ]
    assert notices[2:] == [
        "Azure will preempt this machine",
        f"preemption notice from {service.url}/plain: soon",
    ]
    watcher = PreemptionWatcher(str(tmp_path / "notice"), f"{service.url}/plain", print, 30)
    (tmp_path / "notice").write_text("scheduled maintenance\n")
    assert await watcher.poll() == "scheduled maintenance"


async def test_failing_service_is_reported_once(service: MetadataService) -> None:
    warnings: list[str] = []
    notices = PreemptionWatcher(
        "", f"{service.url}/nothing", lambda text, **_: warnings.append(text), grace=30
    )
    assert [await notices.poll() for _ in range(3)] == [None] * 3
    assert len(warnings) == 1
    assert "400" in warnings[0]
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(PreemptionWatcher("", "", print, 30).wait(), 0.01)


@pytest.mark.parametrize(
    ("path", "attribute", "response", "expected"),
    [
        (
            AWS,
            "instance_action",
            TERMINATION.replace("terminate", "hibernate"),
            "AWS will hibernate this instance at 2026-12-21 12:03 UTC",
        ),
        (PREEMPTED, "preempted", "FALSE\n", None),
        (MAINTENANCE, "maintenance", "MIGRATE_ON_HOST_MAINTENANCE", None),
        (AZURE, "events", [event("Preempt", 30, "set_1"), event("Freeze", 30)], None),
        (
            AZURE,
            "events",
            [event("Reboot", None), event("Preempt", 600)],  # This machine's clock may be behind.
            "Azure will preempt this machine at 2026-12-21 12:10 UTC",
        ),
        ("/plain", "plain", " false\n", None),
        ("/plain", "plain", "at noon\nor later", "preemption notice from /plain: at noon"),
    ],
)
async def test_each_provider_format_is_parsed(service, path, attribute, response, expected) -> None:
    setattr(service, attribute, response)
    watcher, messages = watch(service.url + path)
    text = await watcher.poll()
    assert (text and text.replace(service.url, ""), messages) == (expected, [])


async def test_node_leaves_shortly_before_azure_maintenance(service, clock) -> None:
    service.events = [event("Redeploy", WEEK)]
    text = "Azure will redeploy this machine at 2026-12-28 12:00 UTC"
    watcher, messages = watch(service.url + AZURE)
    assert await watcher.poll() is None
    clock.seconds = WEEK - 600
    assert await watcher.poll() is None
    assert messages == [f"{text}; this node leaves 180 s earlier"]
    assert await watch(service.url + AZURE, grace=600)[0].poll() == text
    clock.seconds = WEEK - 180
    assert await watcher.poll() == text


async def test_started_azure_event_counts_only_if_it_follows_the_first_poll(service) -> None:
    service.events = [event("Reboot", None), event("Redeploy", WEEK)]
    watcher, _ = watch(service.url + AZURE)
    assert [await watcher.poll(), await watcher.poll()] == [None, None]
    service.events[1] = event("Redeploy", None)  # A user has approved it.
    assert await watcher.poll() == "Azure will redeploy this machine"


@pytest.mark.parametrize("has_gpu", [True, False])
async def test_google_maintenance_is_awaited_only_if_its_time_is_known(
    service, clock, monkeypatch, tmp_path, has_gpu
) -> None:
    driver = tmp_path if has_gpu else tmp_path / "missing"
    monkeypatch.setattr(preemption, "_GPU_DRIVER", driver, raising=False)
    watcher, _ = watch(service.url + MAINTENANCE)
    assert await watcher.poll() is None
    service.maintenance, clock.seconds = "TERMINATE_ON_HOST_MAINTENANCE", 3000
    assert (await watcher.poll() is None) == has_gpu
    assert await watch(service.url + MAINTENANCE)[0].poll()
    clock.seconds = 3420
    assert "stop this instance for maintenance" in await watcher.poll()


async def test_aws_notice_arrives_without_a_token(service) -> None:
    service.issues_tokens = service.requires_token = False
    watcher, messages = watch(service.url + AWS)
    assert await watcher.poll() is None
    service.instance_action = TERMINATION
    assert await watcher.poll()
    assert not messages


async def test_missing_aws_token_names_the_hop_limit(service) -> None:
    service.issues_tokens = False
    watcher, messages = watch(service.url + AWS)
    assert await watcher.poll() is None
    assert "hop limit" in messages[0]


@pytest.mark.parametrize(
    ("path", "reply"),
    [(path, (404, "")) for path in (AWS, PREEMPTED, AZURE, "/plain")]
    + [(path, (200, body)) for path in (PREEMPTED, AZURE) for body in ("", "{}")],
)
async def test_wrong_service_is_reported_by_the_first_poll(service, path, reply) -> None:
    service.respond = lambda *_: reply
    watcher, messages = watch(service.url + path)
    assert await watcher.poll() is None
    assert "notices may be missed" in messages[0]


@pytest.mark.parametrize(
    ("url", "given", "grace"),
    [("gcp", None, 25), ("azure", None, 25), ("azure", 30, 30), ("aws", None, 30), ("", None, 30)],
)
def test_default_grace_fits_the_notice(tmp_path, url, given, grace) -> None:
    settings = resolve({"preempt_url": url, "grace": given}, {}, tmp_path)
    assert preemption.fit_grace_to_notice(settings).options.grace == grace
