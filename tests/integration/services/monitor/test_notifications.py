"""Tests for alert notifications through webhooks and commands."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re
import socket
import subprocess
import time
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace
from typing import get_args, get_type_hints

import pytest
from msgspec import structs

from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, JobFinished
from reknit.job.status.alerts import SEVERITIES
from reknit.services.monitor import notifications
from reknit.services.monitor.alerting import Notification
from reknit.services.monitor.notifications import recipients
from support.buses import joined, until
from support.servers.webhook_receiver import WebhookReceiver
from support.services.monitored import RUNS, STUCK, submit_job
from support.services.service_process import ServiceProcess, ready

# ------------------------------------------------------------------------------------------ formats


def notices(*alerts: tuple[str, str, str, str]) -> list[Notification]:
    return [
        Notification(
            Alert(
                alert=a,
                subject=s,
                state=state,
                severity=severity,
                reason=f"{s} <died> & left",
                suggestion="look",
            ),
            id=f"{a}/{s}",
            job="digits",
            since=1000.0,
        )
        for a, s, state, severity in alerts
    ]


LOST = notices(
    ("worker-lost", "n-0", "raised", "info"),
    ("heartbeats-missed", "n", "raised", "warning"),
    ("worker-lost", "n-1", "raised", "info"),
    ("straggler", "m-0", "cleared", "warning"),
)


def test_slack_message_has_one_attachment_per_alert_type() -> None:
    body = notifications.slack(LOST)
    assert body["text"] == "job digits: heartbeats-missed (warning) and 2 more alerts"
    titles = [(a["title"], a["color"]) for a in body["attachments"]]
    assert titles == [
        ("worker-lost (info)", "#5b7fa6"),
        ("heartbeats-missed (warning)", "warning"),
        ("straggler resolved", "good"),
    ]
    assert body["attachments"][0]["text"] == "n-0 &lt;died&gt; &amp; left (and 1 more: n-1)\n_look_"
    assert notifications.headline(LOST[3:]) == "job digits: 1 alert cleared"


def test_url_selects_the_format_and_settings_list_all_choices() -> None:
    for url, name in (
        ("https://hooks.slack.com/services/T/B/x", "slack"),
        ("https://discord.com/api/webhooks/1/x/slack", "slack"),
        ("https://hooks.slack-gov.com/services/T/B/x", "slack"),
        ("https://discordapp.com/api/webhooks/1/x/slack", "slack"),
        ("https://example.org/hook", "json"),
    ):
        assert notifications.format_for(url) == name
    assert recipients(MonitorSettings()) == []
    types = get_type_hints(MonitorSettings)
    assert set(get_args(types["alert_format"])) == {"auto", "json", "slack"}
    assert get_args(types["alert_severity"]) == SEVERITIES


# ----------------------------------------------------------------------------------------- webhooks


def alerts(received: list[Received], name: str) -> list[Alert]:
    return [r.event for r in received if isinstance(r.event, Alert) and r.event.alert == name]


async def test_webhook_delivery_is_retried_and_not_duplicated(endpoint: Endpoint) -> None:
    async with WebhookReceiver(refuse=2) as receiver, joined(endpoint) as bus:
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=receiver.url) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", STUCK)
            await until(lambda: len(receiver.bodies) == 1, "the first webhook request")
            await bus.publish("j", RUNS)
            await until(lambda: len(receiver.bodies) == 2, "the second webhook request")
            assert [b["state"] for b in receiver.bodies] == ["raised", "cleared"]
            assert receiver.bodies[0]["reason"].endswith("is not running: T stopped")
            assert len(set(receiver.tries[:3])) == 1


async def test_unavailable_webhook_does_not_delay_alerts(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["monitor"])
        with socket.socket() as unused_socket:
            unused_socket.bind(("127.0.0.1", 0))
            url = f"http://127.0.0.1:{unused_socket.getsockname()[1]}/"
            with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=url):
                await submit_job(bus)
                for n in range(1, 4):
                    await bus.publish("j", STUCK if n % 2 else RUNS)
                    await until(lambda n=n: len(alerts(received, "worker-stuck")) == n, "the alert")


async def test_invalid_webhook_url_exits_with_usage_error(
    endpoint: Endpoint, capfd: pytest.CaptureFixture[str]
) -> None:
    with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK="ftp://x") as monitor:
        assert monitor._process is not None
        assert await asyncio.to_thread(monitor._process.wait, TIMEOUT) == 2
    stderr = capfd.readouterr().err
    assert "REKNIT_ALERT_WEBHOOK" in stderr
    assert "Traceback" not in stderr
    async with joined(endpoint) as bus:
        with pytest.raises(ControlPlaneUnreachable):
            await bus.request("monitor", "ping", timeout=0.2)


def grouping_for(seconds: float, directory: Path) -> dict[str, str]:
    """Return the environment of a monitor that collects alerts for `seconds`."""
    code = f"import {recipients.__module__} as delivery\ndelivery.GROUP_SECONDS = {seconds}\n"
    (directory / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": str(directory)}


async def test_severe_alerts_are_grouped_for_slack_and_command(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    """Alerts raised at the end of the run are delivered even though the monitor exits right
    afterward.
    """
    output_file = tmp_path / "output"
    script = 'printf "%s\\n" "$1" "$2"; cat; env | grep -c ^REKNIT_ENDPOINT='
    env = {
        "REKNIT_ALERT_FORMAT": "slack",
        "REKNIT_ALERT_SEVERITY": "warning",
        **grouping_for(3600, tmp_path),
        "REKNIT_ALERT_COMMAND": (
            f"({script}) > {output_file}.new; mv {output_file}.new {output_file}"
        ),
    }
    async with WebhookReceiver() as receiver, joined(endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append, job="j", areas=["monitor"])
        with ServiceProcess(
            "monitor", endpoint, REKNIT_ALERT_WEBHOOK=receiver.url, **env
        ) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", STUCK)
            await bus.publish("j", JobFinished(run="r1", outcome="failed", reason="boom"))
            raised = {"worker-stuck", "job-failed"}
            await until(
                lambda: raised <= {r.event.alert for r in received if isinstance(r.event, Alert)},
                "both",
            )
            assert receiver.bodies == []
            assert await asyncio.to_thread(monitor.terminate) == 0
        (message,) = receiver.bodies
        assert message["text"].startswith("job j: job-failed (critical)")
        assert "job-failed (critical)" in [a["title"] for a in message["attachments"]]
        headline, *text = output_file.read_text().splitlines()
        assert headline == message["text"]
        lines = [json.loads(line) for line in text if line.startswith("{")]
        assert raised <= {line["alert"] for line in lines if line["state"] == "raised"}
        assert text[-1] == "0", "the broker's password must not be passed to the command"


async def test_failed_command_is_retried(endpoint: Endpoint, tmp_path: Path) -> None:
    command = f"cd {tmp_path}; mkdir once && exit 3; touch done"
    async with joined(endpoint) as bus:
        with ServiceProcess(
            "monitor", endpoint, REKNIT_ALERT_COMMAND=command, **grouping_for(0, tmp_path)
        ) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", STUCK)
            await until((tmp_path / "done").exists, "the retry")


@pytest.mark.usefixtures("no_backoff")
async def test_undeliverable_notification_is_dropped_and_next_is_delivered(tmp_path: Path) -> None:
    (sender,) = recipients(MonitorSettings(alert_command=f"touch {tmp_path}/notified"))
    async with sender.sending():
        alert = structs.replace(LOST[0].alert, reason="ValueError: \0")
        sender.put(dataclasses.replace(LOST[0], alert=alert))
        await until(lambda: sender.dropped == 1, "the first notification to be dropped")
        sender.put(LOST[1])
        await until((tmp_path / "notified").exists, "the second notification")


# -------------------------------------------------------------------------------- failed deliveries


async def deliver(**settings: str) -> notifications.Sender:
    """Return the sender once it has sent or dropped one notification."""
    (sender,) = recipients(MonitorSettings(**settings))
    async with sender.sending():
        sender.put(LOST[0])
        await until(lambda: sender.sent or sender.dropped, "the end of the delivery")
    return sender


@pytest.fixture
def no_backoff(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(notifications, "GROUP_SECONDS", 0)
    monkeypatch.setattr(notifications, "_MIN_BACKOFF", 0)


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_redirect_is_not_a_delivery(status: int) -> None:
    async with WebhookReceiver() as login:
        async with WebhookReceiver(100, f"{status} Moved\r\nLocation: {login.url}") as receiver:
            sender = await deliver(alert_webhook=receiver.url)
        assert (sender.sent, sender.dropped, login.tries) == (0, 1, [])
        assert str(status) in sender.failures["digits"]
        assert len(receiver.tries) == 1


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize(
    ("refusal", "sent"),
    [("503 Busy", 1), ("429 Busy\r\nRetry-After: nan", 1), ("400 Bad Request", 0)],
)
async def test_only_an_outage_is_retried_for_long(refusal: str, sent: int) -> None:
    async with WebhookReceiver(10, refusal) as receiver:
        sender = await deliver(alert_webhook=receiver.url)
    assert sender.sent == sent
    assert bool(sender.failures) == (not sent)


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("as_date", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_retry_waits_for_retry_after(as_date: bool) -> None:
    date = int(time.time()) + 2
    value = formatdate(date, usegmt=True) if as_date else "0.3"
    async with WebhookReceiver(1, f"429 Busy\r\nRetry-After: {value}") as receiver:
        assert (await deliver(alert_webhook=receiver.url)).sent == 1
    first, second = receiver.times
    assert second >= (date if as_date else first + 0.3) - 0.01


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize(
    "settings",
    [
        {"alert_webhook": "http://127.0.0.1:1/hook?sig=hunter2&name=my job"},
        {"alert_webhook": "http://127.0.0.1:1/hunter2/\N{SNOWMAN}"},
        {"alert_command": "echo cannot post to http://127.0.0.1:1/hunter2 >&2; false"},
    ],
)
async def test_failure_does_not_reveal_the_url(
    settings: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = []
    monkeypatch.setattr(
        notifications, "_log", SimpleNamespace(warning=lambda *a, **k: lines.append((a, k)))
    )
    sender = await deliver(**settings)
    assert lines
    assert "hunter2" not in f"{lines} {sender.failures}"


@pytest.mark.parametrize("url", ["http://127.0.0.1/hunter2 x", "http://me:hunter2@127.0.0.1:1/"])
def test_unusable_webhook_url_is_refused_without_showing_it(url: str) -> None:
    with pytest.raises(UsageError, match="without spaces or a user name") as refusal:
        from_environment(MonitorSettings, {"REKNIT_ALERT_WEBHOOK": url})
    assert "hunter2" not in str(refusal.value)


async def test_only_a_remote_webhook_uses_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with WebhookReceiver() as proxy, WebhookReceiver() as receiver:
        monkeypatch.setenv("http_proxy", proxy.url.removesuffix("/hook"))
        monkeypatch.setenv("no_proxy", "")
        await deliver(alert_webhook=receiver.url)
        assert (len(proxy.bodies), len(receiver.bodies)) == (0, 1)
        await deliver(alert_webhook="http://127.0.0.2:1/hook")
        assert len(proxy.bodies) == 1


def test_documented_command_keeps_backslashes() -> None:
    guide = Path(__file__).parents[4] / "docs/how-to/monitor-a-job.md"
    (command,) = re.findall(r"REKNIT_ALERT_COMMAND='(.*) \| mail", guide.read_text())
    text = r"'data\new\cache.bin' is missing"
    argv = ["/bin/sh", "-c", command, "reknit-alert", "headline", text]
    assert subprocess.check_output(argv, text=True) == text + "\n"


@pytest.mark.slow
async def test_failed_delivery_raises_an_alert_until_one_succeeds(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with WebhookReceiver(5, "404 Not Found") as receiver, joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["monitor"])
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=receiver.url) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", STUCK)
            await until(lambda: alerts(received, "notification-failed"), "the alert")
            await bus.publish("j", RUNS)
            await until(lambda: len(alerts(received, "notification-failed")) == 2, "its end")
    raised, cleared = alerts(received, "notification-failed")
    assert raised.reason == "failed to send an alert to the webhook: HTTP Error 404: Not Found"
    assert cleared.state == "cleared"
    assert "notification-failed" not in [body["alert"] for body in receiver.bodies]


@pytest.mark.slow
async def test_notification_lost_at_exit_raises_an_alert(endpoint: Endpoint) -> None:
    received: list[Received] = []
    refusal = "429 Busy\r\nRetry-After: 60"
    async with WebhookReceiver(100, refusal) as receiver, joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["monitor"])
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=receiver.url) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", JobFinished(run="r1", outcome="failed", reason="boom"))
            await until(lambda: receiver.tries, "the first attempt")
            assert await asyncio.to_thread(monitor.terminate) == 0
        await until(lambda: alerts(received, "notification-failed"), "the alert")
    (alert,) = alerts(received, "notification-failed")
    assert alert.reason.endswith("429: Busy, and the monitor has stopped")
