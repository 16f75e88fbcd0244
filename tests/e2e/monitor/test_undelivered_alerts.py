"""What the user sees if the last alerts of a job cannot be delivered."""

from __future__ import annotations

from harness.sandbox import WITHOUT_TORCH, Sandbox
from harness.slow_monitor import SLOW_MONITOR


def test_terminal_names_the_failed_delivery_of_the_last_alert(sandbox: Sandbox) -> None:
    sandbox.script("fail.py", "raise SystemExit(3)")
    sandbox.script("sitecustomize.py", SLOW_MONITOR)
    env = sandbox.env | WITHOUT_TORCH | {"REKNIT_ALERT_WEBHOOK": "http://127.0.0.1:1/hunter2"}
    env["PYTHONPATH"] += f":{sandbox.directory}"
    done = sandbox.call("run", "--max-restarts", "0", "fail.py", env=env, code=1)
    assert "failed to send an alert to the webhook" in done.shown
    assert "hunter2" not in done.shown
