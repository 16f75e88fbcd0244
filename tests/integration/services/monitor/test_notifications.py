"""Tests for alert notifications through webhooks and commands."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import socket
from pathlib import Path
from typing import get_args, get_type_hints

import pytest
import stamina
from msgspec import structs

from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, JobFinished
from reknit.services.monitor import notifications
from reknit.services.monitor.alerting import Notification
from reknit.services.monitor.notifications import SEVERITIES, recipients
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
        ("https://example.org/hook", "json"),
    ):
        assert notifications.format_for(url) == name
    assert recipients(MonitorSettings()) == []
    types = get_type_hints(MonitorSettings)
    assert set(get_args(types["alert_format"])) == {"auto", "json", "slack"}
    assert get_args(types["alert_severity"]) == SEVERITIES


# ----------------------------------------------------------------------------------------- webhooks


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
                    await until(lambda n=n: len(received) == n, "the alert")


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
            await bus.request("monitor", "status", b"j", timeout=0.2)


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


async def test_undeliverable_notification_is_dropped_and_next_is_delivered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{recipients.__module__}.GROUP_SECONDS", 0)
    (sender,) = recipients(MonitorSettings(alert_command=f"touch {tmp_path}/notified"))
    with stamina.set_testing(True):  # Disable retries.
        async with sender.sending():
            sender.put(
                dataclasses.replace(
                    LOST[0], alert=structs.replace(LOST[0].alert, reason="ValueError: \0")
                )
            )
            await until(lambda: sender.dropped == 1, "the first notification to be dropped")
            sender.put(LOST[1])
            await until((tmp_path / "notified").exists, "the second notification")
