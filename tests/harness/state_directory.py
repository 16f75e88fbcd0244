"""Reads and damages the files in a state directory. `home` is the value of REKNIT_HOME.

Where `job` is optional, None selects the control plane of `reknit up`.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

from reknit.launcher.storage_checks import describe_volatility


def job_directory(home: Path, job: str) -> Path:
    return home / "jobs" / job


def is_volatile(directory: Path) -> bool:
    """Return whether reknit considers a directory to be lost with its container."""
    return bool(describe_volatility(directory))


def job_names(home: Path) -> list[str]:
    return [directory.name for directory in (home / "jobs").iterdir()]


def default_checkpoint_dir(home: Path, job: str) -> Path:
    return job_directory(home, job) / "checkpoints"


def endpoint_file(home: Path, job: str | None = None) -> Path:
    """Return the file that `--nats` accepts."""
    return _control_directory(home, job) / "endpoint.json"


def secret_file(home: Path, job: str) -> Path:
    """Return the file that `--secret-file` accepts."""
    return job_directory(home, job) / "secret"


def broker_url(home: Path) -> str:
    return json.loads(endpoint_file(home).read_text())["url"]


def broker_login(home: Path, job: str | None = None) -> tuple[str, str]:
    """Return the broker's URL with its credentials, and the password."""
    endpoint = json.loads(endpoint_file(home, job).read_text())
    user, password = endpoint["user"], endpoint["password"]
    return endpoint["url"].replace("//", f"//{user}:{password}@"), password


def dashboard_token_file(home: Path, job: str) -> Path:
    return job_directory(home, job) / "monitor.token"


def dashboard_token(home: Path, job: str) -> str:
    return dashboard_token_file(home, job).read_text().strip()


def has_recorded_control_plane(home: Path) -> bool:
    return (home / "up/up.json").exists()


def share_control_plane(home: Path, other_home: Path) -> None:
    (other_home / "up").symlink_to(home / "up")


def has_recorded_launcher(home: Path, job: str) -> bool:
    return (job_directory(home, job) / "run.json").exists()


def recorded_pids(home: Path, job: str) -> set[int]:
    """Return the child processes that the launchers of a job have recorded."""
    nodes = json.loads((job_directory(home, job) / "run.json").read_text())["nodes"].values()
    return {child["pid"] for node in nodes for child in node["children"]}


def has_own_broker(home: Path, job: str) -> bool:
    return (job_directory(home, job) / "broker").exists()


def has_any_job_started(home: Path, service: str) -> bool:
    return any(home.glob(f"jobs/*/logs/{service}.log"))


def broker_working_directory(home: Path, job: str | None = None) -> Path:
    """Return the temporary directory in which the broker has last kept its event log."""
    return Path((_control_directory(home, job) / "broker/working-directory").read_text())


def delete_stored_events(home: Path) -> None:
    for path in (home / "up/broker").iterdir():
        if path.is_dir():  # The files hold the broker's port and credentials.
            shutil.rmtree(path)


def permission_violations(home: Path) -> list[str]:
    """Return the denied publishes and subscriptions that the brokers have logged."""
    logs = list(home.rglob("nats.log"))
    assert logs
    text = "\n".join(log.read_text() for log in logs)
    return re.findall(r"(?:Publish|Subscription) Violation.*", text)


def cached_data(home: Path) -> list[bytes]:
    """Return the contents of the files that `reknit.open` has cached."""
    return [file.read_bytes() for file in home.glob("data/reknit-data-*/data/*/*")]


def recorded_traces(home: Path, job: str) -> dict[str, list[dict[str, Any]]]:
    """Return the spans of each trace."""
    traces: dict[str, list[dict[str, Any]]] = {}
    for file in job_directory(home, job).glob("traces/*.jsonl"):
        for span in map(json.loads, file.read_text().splitlines()):
            traces.setdefault(span["trace"], []).append(span)
    return traces


def directories_shared_by_jobs(tmpdir: Path) -> list[Path]:
    """Return the directories in TMPDIR that outlive a job."""
    return list(tmpdir.glob("reknit-members-*"))


def _control_directory(home: Path, job: str | None) -> Path:
    return home / "up" if job is None else job_directory(home, job)
