"""Who is told of alerts, and how: webhooks, a command, Alertmanager; and who is not, for a while."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import httpx
import pytest
import stamina
from msgspec import structs

from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, JobFinished, WorkerStuck
from reknit.runtime.errors import ControlPlaneUnreachable
from reknit.service_runner.reducer_types import ReducerInput, Tick
from reknit.services.monitor.decide import decide
from reknit.services.monitor.notifications import delivery, formats, notification
from reknit.services.monitor.notifications.delivery import recipients
from reknit.services.monitor.notifications.notification import SEVERITIES, Notification
from reknit.status import requests
from support.buses import joined, until, wait_until
from support.servers.webhook_receiver import Ear
from support.services.monitored import RUNS, STUCK, begin
from support.services.service_process import ServiceProcess, ready
from support.services.watched import Watched

DOCS = Path(__file__).parents[3] / "docs"


def stuck(worker: str, state: str = "T stopped") -> WorkerStuck:
    return WorkerStuck(worker=worker, incarnation=1, node=worker, state=state)


def told(job: Watched) -> list[tuple[str, str]]:
    """Of which stuck workers people are notified: (subject, state)."""
    notices = [n for n in job.done if isinstance(n, Notification) and not n.silenced]
    return [(n.alert.subject, n.alert.state) for n in notices if n.alert.alert == "worker-stuck"]


# ------------------------------------------------------------------------------------------------------------ silence


def test_nobody_is_notified_of_what_is_silenced_until_its_time_is_over() -> None:
    job = Watched("w1-0", "w2-0")
    job.publish(requests.silence("worker-stuck", "w2-0", seconds=60, now=job.now))
    job.publish(stuck("w1-0"), stuck("w2-0"))
    assert told(job) == [("w1-0", "raised")]
    assert [a for a, *_ in job.told()].count("worker-stuck") == 2, "it is on the log all the same"
    job.tick(59)
    assert told(job) == [("w1-0", "raised")]
    job.tick(2)
    assert told(job) == [("w1-0", "raised"), ("w2-0", "raised")]
    job.publish(stuck("w2-0", "R running"))
    assert told(job)[2:] == [("w2-0", "cleared")]


def test_what_began_and_ended_in_silence_is_never_told_and_what_was_told_is_told_to_its_end() -> None:
    job = Watched("w1-0", "w2-0")
    job.publish(stuck("w1-0"))
    job.publish(requests.silence("all", seconds=3600, now=job.now))
    job.publish(stuck("w2-0"), stuck("w2-0", "R running"), stuck("w1-0", "R running"))
    assert told(job) == [("w1-0", "raised"), ("w1-0", "cleared")]


def test_a_monitor_that_was_killed_remembers_what_it_has_not_told() -> None:
    job = Watched("w1-0", "w2-0")
    job.publish(requests.silence("worker-stuck", seconds=60, now=job.now))
    job.publish(stuck("w2-0"))
    job.restart_monitor()
    job.tick(5)
    assert told(job) == []
    job.publish(requests.silence("worker-stuck", seconds=0, now=job.now))
    assert told(job) == [("w2-0", "raised")]


def test_a_silence_that_outlasts_the_run_ends_too() -> None:
    job = Watched("w1-0", "w2-0")
    job.publish(requests.silence("all", seconds=3600, now=job.now))
    job.publish(JobFinished(run="r1", outcome="failed", reason="boom"))
    job.tick(30)  # so long the runner tells that time goes on
    wake = decide(job.state, ReducerInput("j", Tick(), job.now, at=job.now)).wake
    assert wake == pytest.approx(3570)
    assert not [n for n in job.done if isinstance(n, Notification) and not n.silenced]
    job.tick(wake, every=wake)
    assert [n.alert.alert for n in job.done if isinstance(n, Notification) and not n.silenced] == ["job-failed"]


# ------------------------------------------------------------------------------------------------------------ formats


def notices(*alerts: tuple[str, str, str, str]) -> list[Notification]:
    return [
        Notification(
            Alert(alert=a, subject=s, state=state, severity=severity, reason=f"{s} <died> & left", suggestion="look"),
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


def test_a_chat_gets_one_message_with_a_line_for_each_kind() -> None:
    body = formats.slack(LOST)
    assert body["text"] == "job digits: heartbeats-missed (warning) and 2 more alerts"
    titles = [(a["title"], a["color"]) for a in body["attachments"]]
    assert titles == [
        ("worker-lost (info)", "#5b7fa6"),
        ("heartbeats-missed (warning)", "warning"),
        ("straggler is over", "good"),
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


# ----------------------------------------------------------------------------------------------------------- webhooks


async def test_the_webhook_is_told_once_though_it_refuses_at_first(endpoint: Endpoint) -> None:
    async with Ear(refuse=2) as ear, joined(endpoint) as bus:
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=ear.url) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            await bus.publish("j", STUCK)
            await until(lambda: len(ear.bodies) == 1, "the post")
            await bus.publish("j", RUNS)
            await until(lambda: len(ear.bodies) == 2, "the second post")
            assert [b["state"] for b in ear.bodies] == ["raised", "cleared"]
            assert ear.bodies[0]["reason"].endswith("does not run: T stopped")
            assert len(set(ear.tries[:3])) == 1


async def test_a_webhook_that_is_away_holds_nothing_up(endpoint: Endpoint) -> None:
    heard: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(heard.append, job="j", areas=["monitor"])
        with socket.socket() as nobody:
            nobody.bind(("127.0.0.1", 0))
            url = f"http://127.0.0.1:{nobody.getsockname()[1]}/"
            with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=url):
                await begin(bus)
                for n in range(1, 4):
                    await bus.publish("j", STUCK if n % 2 else RUNS)
                    await until(lambda n=n: len(heard) == n, "the alert")


async def test_a_bad_webhook_address_ends_it_with_a_sentence(
    endpoint: Endpoint, capfd: pytest.CaptureFixture[str]
) -> None:
    with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK="ftp://x") as monitor:
        assert monitor._process is not None
        assert await asyncio.to_thread(monitor._process.wait, 20) == 2
    said = capfd.readouterr().err
    assert "REKNIT_ALERT_WEBHOOK" in said
    assert "Traceback" not in said
    async with joined(endpoint) as bus:
        with pytest.raises(ControlPlaneUnreachable):
            await bus.request("monitor", "status", b"j", timeout=0.2)


async def test_a_chat_hears_of_grave_alerts_together_and_a_command_too(endpoint: Endpoint, tmp_path: Path) -> None:
    """What comes with the end of the run is told though the monitor ends a moment later."""
    said = tmp_path / "said"
    tells = 'printf "%s\\n" "$1" "$2"; cat; env | grep -c ^REKNIT_ENDPOINT='
    env = {
        "REKNIT_ALERT_FORMAT": "slack",
        "REKNIT_ALERT_SEVERITY": "warning",
        "REKNIT_ALERT_GROUP": "3600",
        "REKNIT_ALERT_COMMAND": f"({tells}) > {said}.new; mv {said}.new {said}",
    }
    async with Ear() as ear, joined(endpoint) as bus:
        heard: list[Received] = []
        await bus.follow(heard.append, job="j", areas=["monitor"])
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=ear.url, **env) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            await bus.publish("j", STUCK)
            await bus.publish("j", JobFinished(run="r1", outcome="failed", reason="boom"))
            raised = {"worker-stuck", "job-failed"}
            await until(lambda: raised <= {r.event.alert for r in heard if isinstance(r.event, Alert)}, "both")
            assert ear.bodies == []
            assert await asyncio.to_thread(monitor.terminate) == 0
        (message,) = ear.bodies
        assert message["text"].startswith("job j: job-failed (critical)")
        assert "job-failed (critical)" in [a["title"] for a in message["attachments"]]
        headline, *text = said.read_text().splitlines()
        assert headline == message["text"]
        lines = [json.loads(line) for line in text if line.startswith("{")]
        assert raised <= {line["alert"] for line in lines if line["state"] == "raised"}
        assert text[-1] == "0", "the broker's password is not for others"


async def test_a_command_that_fails_is_run_again(endpoint: Endpoint, tmp_path: Path) -> None:
    command = f"cd {tmp_path}; mkdir once && exit 3; touch done"
    async with joined(endpoint) as bus:
        with ServiceProcess("monitor", endpoint, REKNIT_ALERT_COMMAND=command, REKNIT_ALERT_GROUP="0") as monitor:
            await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            await bus.publish("j", STUCK)
            await until((tmp_path / "done").exists, "the second try")


async def test_what_cannot_be_told_to_a_command_is_dropped_and_the_next_one_is_told(tmp_path: Path) -> None:
    (sender,) = recipients(MonitorSettings(alert_command=f"touch {tmp_path}/told", alert_group=0))
    with stamina.set_testing(True):  # one try
        async with sender.sending():
            sender.put(dataclasses.replace(LOST[0], alert=structs.replace(LOST[0].alert, reason="ValueError: \0")))
            await until(lambda: sender.dropped == 1, "the first is given up")
            sender.put(LOST[1])
            await until((tmp_path / "told").exists, "the second")


# ------------------------------------------------------------------------------------------------------- Alertmanager


@contextlib.contextmanager
def alertmanager(folder: Path, receiver: str) -> Iterator[str]:
    """Debian's Alertmanager, which posts to a receiver; yields its address."""
    program = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
    if program is None:
        pytest.skip("Alertmanager is not installed (apt install prometheus-alertmanager)")
    route = {"receiver": "ear", "group_wait": "0s", "group_interval": "1s", "group_by": ["job_name"]}
    config = {"route": route, "receivers": [{"name": "ear", "webhook_configs": [{"url": receiver}]}]}
    (folder / "alertmanager.yml").write_text(json.dumps(config))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    with (folder / "alertmanager.log").open("wb") as log:
        process = subprocess.Popen(
            [
                program,
                f"--config.file={folder / 'alertmanager.yml'}",
                f"--storage.path={folder / 'data'}",
                f"--web.listen-address=127.0.0.1:{port}",
                "--cluster.listen-address=",
            ],
            stdout=log,
            stderr=log,
        )
    try:
        wait_until(lambda: answers(f"{url}/-/ready"), "Alertmanager")
        yield url
    finally:
        process.kill()
        process.wait(10)


def answers(url: str) -> bool:
    try:
        return httpx.get(url).status_code == 200
    except httpx.HTTPError:
        return False


async def test_alertmanager_takes_our_alerts_and_we_post_to_receivers_as_it_does(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    async with Ear() as ear, Ear() as ours, joined(endpoint) as bus:
        with contextlib.ExitStack() as held:
            url = await asyncio.to_thread(held.enter_context, alertmanager(tmp_path, ear.url))
            first = ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=f"{url}/api/v2/alerts")
            format_ = {"REKNIT_ALERT_FORMAT": "alertmanager-webhook", "REKNIT_ALERT_GROUP": "0"}
            second = ServiceProcess("monitor", endpoint, REKNIT_ALERT_WEBHOOK=ours.url, **format_)
            for monitor in (first, second):
                held.enter_context(monitor)
                await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            await bus.publish("j", STUCK)
            stuck = {"alertname": "worker-stuck", "severity": "warning", "job_name": "j", "subject": "b"}
            await until(lambda: posted(ear, stuck, "firing") and posted(ours, stuck, "firing"), "it fires")
            await bus.publish("j", RUNS)
            await until(lambda: posted(ear, stuck, "resolved") and posted(ours, stuck, "resolved"), "it is over")
        for status in ("firing", "resolved"):
            theirs, own = posted(ear, stuck, status), posted(ours, stuck, status)
            assert own.keys() == theirs.keys()
            assert own["annotations"] == theirs["annotations"]
        assert ours.bodies[0].keys() == ear.bodies[0].keys()
        assert {key: type(value) for key, value in ours.bodies[0].items()} == {
            key: type(value) for key, value in ear.bodies[0].items()
        }


def posted(ear: Ear, labels: dict[str, str], status: str) -> dict[str, Any]:
    """The alert with these labels and this status, of what was posted; empty if there is none yet."""
    alerts = [alert for body in ear.bodies for alert in body["alerts"]]
    return next((a for a in alerts if a["labels"] == labels and a["status"] == status), {})


async def test_alertmanager_is_told_again_and_again_of_what_is_still_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else it would take it for over after some minutes; what is silenced is not told."""
    monkeypatch.setattr(delivery, "RENEW_EVERY", 0.01)
    job = Watched("w1-0", "w2-0")
    job.publish(requests.silence("all", "w1-0", seconds=60, now=job.now), stuck("w1-0"), stuck("w2-0"))
    async with Ear() as ear:
        senders = recipients(MonitorSettings(alert_webhook=ear.url, alert_format="alertmanager"))
        async with delivery.Notifier(senders).sending(
            lambda: notification.active_notifications(job.state.status, job.now)
        ):
            await until(lambda: len(ear.bodies) >= 2, "the second time")
        for body in ear.bodies:
            assert {alert["labels"]["subject"] for alert in body} == {"w2-0"}
            assert all(alert["endsAt"] > alert["startsAt"] for alert in body)


# --------------------------------------------------------------------------------------------------- a user's program


@pytest.fixture
async def subscriber(endpoint: Endpoint, tmp_path: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """The program in docs/monitor.md, running."""
    (text,) = re.findall(r"```python\n(.*?)```", (DOCS / "monitor.md").read_text(), re.DOTALL)
    (tmp_path / "hear.py").write_text(text)
    url = endpoint.url.replace("://", f"://{endpoint.user}:{endpoint.password}@")
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(tmp_path / "hear.py"), url, stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def test_the_program_in_the_docs_hears_alerts(endpoint: Endpoint, subscriber: asyncio.subprocess.Process) -> None:
    async with joined(endpoint) as bus:
        with ServiceProcess("monitor", endpoint) as monitor:
            await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            assert subscriber.stdout is not None
            line = asyncio.create_task(subscriber.stdout.readline())
            number = 0
            while not line.done():  # it connects when it likes
                await bus.publish("j", RUNS if number % 2 else STUCK)
                number += 1
                await asyncio.wait({line}, timeout=0.5)
            assert line.result().decode().startswith(("j raised worker-stuck b ", "j cleared worker-stuck over: b "))
