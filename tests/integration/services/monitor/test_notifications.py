"""Tests for alert notifications through webhooks, commands and Alertmanager, and for silences."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import httpx
import pytest
import stamina
from msgspec import structs

from harness import waiting
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.bus.service_runner.reducer_types import ReducerInput, Tick
from reknit.config.child_process_env import Endpoint
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, JobFinished, ProcessStateChanged
from reknit.job.status import requests
from reknit.services.monitor.decide import decide
from reknit.services.monitor.notifications import delivery, formats, notification
from reknit.services.monitor.notifications.delivery import recipients
from reknit.services.monitor.notifications.notification import SEVERITIES, Notification
from support.buses import joined, until
from support.servers.webhook_receiver import WebhookReceiver
from support.services.monitored import RUNS, STUCK, submit_job
from support.services.service_process import ServiceProcess, ready
from support.services.watched import MonitoredJob


def stuck(worker: str, state: str = "T stopped") -> ProcessStateChanged:
    return ProcessStateChanged(worker=worker, incarnation=1, node=worker, state=state)


def notified(job: MonitoredJob) -> list[tuple[str, str]]:
    """Return the (subject, state) of each worker-stuck notification that was not silenced."""
    notices = [n for n in job.done if isinstance(n, Notification) and not n.silenced]
    return [(n.alert.subject, n.alert.state) for n in notices if n.alert.alert == "worker-stuck"]


# ------------------------------------------------------------------------------------------ silence


def test_silenced_alert_is_notified_when_silence_expires() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(requests.silence("worker-stuck", "w2-0", seconds=60, now=job.now))
    job.publish(stuck("w1-0"), stuck("w2-0"))
    assert notified(job) == [("w1-0", "raised")]
    assert [a for a, *_ in job.alert_log()].count("worker-stuck") == 2, (
        "a silenced alert must still be in the event log"
    )
    job.tick(59)
    assert notified(job) == [("w1-0", "raised")]
    job.tick(2)
    assert notified(job) == [("w1-0", "raised"), ("w2-0", "raised")]
    job.publish(stuck("w2-0", "R running"))
    assert notified(job)[2:] == [("w2-0", "cleared")]


def test_clear_is_notified_only_if_raise_was_notified() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(stuck("w1-0"))
    job.publish(requests.silence("all", seconds=3600, now=job.now))
    job.publish(stuck("w2-0"), stuck("w2-0", "R running"), stuck("w1-0", "R running"))
    assert notified(job) == [("w1-0", "raised"), ("w1-0", "cleared")]


def test_silenced_alert_is_notified_after_monitor_restart() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(requests.silence("worker-stuck", seconds=60, now=job.now))
    job.publish(stuck("w2-0"))
    job.restart_monitor()
    job.tick(5)
    assert notified(job) == []
    job.publish(requests.silence("worker-stuck", seconds=0, now=job.now))
    assert notified(job) == [("w2-0", "raised")]


def test_silence_expires_after_run_has_ended() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(requests.silence("all", seconds=3600, now=job.now))
    job.publish(JobFinished(run="r1", outcome="failed", reason="boom"))
    job.tick(30)  # The service runner keeps sending ticks for this long after the run ends.
    wake = decide(job.state, ReducerInput("j", Tick(), job.now, broker_time=job.now)).wake
    assert wake == pytest.approx(3570)
    assert not [n for n in job.done if isinstance(n, Notification) and not n.silenced]
    job.tick(wake, every=wake)
    assert [n.alert.alert for n in job.done if isinstance(n, Notification) and not n.silenced] == [
        "job-failed"
    ]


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
            at=1500.0,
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
    body = formats.slack(LOST)
    assert body["text"] == "job digits: heartbeats-missed (warning) and 2 more alerts"
    titles = [(a["title"], a["color"]) for a in body["attachments"]]
    assert titles == [
        ("worker-lost (info)", "#5b7fa6"),
        ("heartbeats-missed (warning)", "warning"),
        ("straggler resolved", "good"),
    ]
    assert body["attachments"][0]["text"] == "n-0 &lt;died&gt; &amp; left (and 1 more: n-1)\n_look_"
    assert formats.headline(LOST[3:]) == "job digits: 1 alert cleared"


def test_url_selects_the_format_and_settings_list_all_choices() -> None:
    for url, name in (
        ("https://hooks.slack.com/services/T/B/x", "slack"),
        ("https://discord.com/api/webhooks/1/x/slack", "slack"),
        ("http://alertmanager:9093/api/v2/alerts", "alertmanager"),
        ("https://example.org/hook", "json"),
    ):
        assert formats.format_for(url) == name
    assert recipients(MonitorSettings()) == []
    types = get_type_hints(MonitorSettings)
    assert set(get_args(types["alert_format"])) == {"auto", *formats.FORMATS}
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
        assert await asyncio.to_thread(monitor._process.wait, 20) == 2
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


# ------------------------------------------------------------------------------------- Alertmanager


@contextlib.contextmanager
def alertmanager(directory: Path, receiver: str) -> Iterator[str]:
    """Run Alertmanager with a webhook receiver and yield its URL."""
    program = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
    if program is None:
        pytest.skip("Alertmanager is not installed (apt install prometheus-alertmanager)")
    route = {
        "receiver": "test",
        "group_wait": "0s",
        "group_interval": "1s",
        "group_by": ["job_name"],
    }
    config = {
        "route": route,
        "receivers": [{"name": "test", "webhook_configs": [{"url": receiver}]}],
    }
    (directory / "alertmanager.yml").write_text(json.dumps(config))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    with (directory / "alertmanager.log").open("wb") as log:
        process = subprocess.Popen(
            [
                program,
                f"--config.file={directory / 'alertmanager.yml'}",
                f"--storage.path={directory / 'data'}",
                f"--web.listen-address=127.0.0.1:{port}",
                "--cluster.listen-address=",
            ],
            stdout=log,
            stderr=log,
        )
    try:
        waiting.until(lambda: is_ready(f"{url}/-/ready"), "Alertmanager")
        yield url
    finally:
        process.kill()
        process.wait(10)


def is_ready(url: str) -> bool:
    try:
        return httpx.get(url).status_code == 200
    except httpx.HTTPError:
        return False


@pytest.mark.slow
async def test_alertmanager_accepts_alerts_and_webhook_format_matches_its_own(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    async with WebhookReceiver() as receiver, WebhookReceiver() as ours, joined(endpoint) as bus:
        with contextlib.ExitStack() as stack:
            url = await asyncio.to_thread(stack.enter_context, alertmanager(tmp_path, receiver.url))
            first = ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=f"{url}/api/v2/alerts")
            format_ = {"REKNIT_ALERT_FORMAT": "alertmanager-webhook", **grouping_for(0, tmp_path)}
            second = ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=ours.url, **format_)
            for monitor in (first, second):
                stack.enter_context(monitor)
                await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            await bus.publish("j", STUCK)
            stuck = {
                "alertname": "worker-stuck",
                "severity": "warning",
                "job_name": "j",
                "subject": "b",
            }
            await until(
                lambda: posted(receiver, stuck, "firing") and posted(ours, stuck, "firing"),
                "the alert to fire",
            )
            await bus.publish("j", RUNS)
            await until(
                lambda: posted(receiver, stuck, "resolved") and posted(ours, stuck, "resolved"),
                "the alert to resolve",
            )
        for status in ("firing", "resolved"):
            theirs, own = posted(receiver, stuck, status), posted(ours, stuck, status)
            assert own.keys() == theirs.keys()
            assert own["annotations"] == theirs["annotations"]
        assert ours.bodies[0].keys() == receiver.bodies[0].keys()
        assert {key: type(value) for key, value in ours.bodies[0].items()} == {
            key: type(value) for key, value in receiver.bodies[0].items()
        }


def posted(receiver: WebhookReceiver, labels: dict[str, str], status: str) -> dict[str, Any]:
    """Return the posted alert with the given labels and status, or an empty dict if none was
    posted.
    """
    alerts = [alert for body in receiver.bodies for alert in body["alerts"]]
    return next((a for a in alerts if a["labels"] == labels and a["status"] == status), {})


async def test_active_alerts_are_resent_to_alertmanager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Alertmanager resolves alerts that are not resent within a few minutes.

    Silenced alerts are not sent.
    """
    monkeypatch.setattr(delivery, "RENEW_EVERY", 0.01)
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(
        requests.silence("all", "w1-0", seconds=60, now=job.now), stuck("w1-0"), stuck("w2-0")
    )
    async with WebhookReceiver() as receiver:
        senders = recipients(
            MonitorSettings(alert_webhook=receiver.url, alert_format="alertmanager")
        )
        async with delivery.Notifier(senders).sending(
            lambda: notification.active_notifications(job.state.status, job.now)
        ):
            await until(lambda: len(receiver.bodies) >= 2, "the alert to be resent")
        for body in receiver.bodies:
            assert {alert["labels"]["subject"] for alert in body} == {"w2-0"}
            assert all(alert["endsAt"] > alert["startsAt"] for alert in body)
