"""Adds the data that a release writes to tests/stored_data, where the tests open and resume it.

Usage: python tools/stored_data.py COMMIT [CASE...]

The code of COMMIT runs each case twice: once undisturbed, and once until it receives SIGTERM. The
archive of a case has the state directory of the stopped job, the script, and `expected.json`.
Existing archives are kept, so that the data of a release is never rewritten by accident.

This needs git, and permission to create a user namespace with `unshare`.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests"))

from harness.sandbox import SCRIPT_MODULES, Command, Sandbox, until_or_exit  # noqa: E402
from harness.stored_location import LOCATION, reserved  # noqa: E402

PYTHON = LOCATION / "venv/bin/python"
HOST_NAME = "localhost"
RING = ("--ring", "--nproc-per-node=2")
TRAINER_RING = (*RING, "--attach", "--slots=2")
CHECKPOINT_DIR = "--checkpoint-dir=home/runs"  # With this flag, a job stores its history.


class Case(NamedTuple):
    """A job of `stored_jobs.py`, and how it is launched."""

    function: str
    flags: tuple[str, ...]
    nats: str = ""  # The file with which the job connects to `reknit up`, if it does.
    since: tuple[int, ...] = (0, 4, 0)
    has_copy: bool = False  # Whether the job copies its output_dir.


CASES = {
    "trainer-ring-stream": Case("trainer_with_stream", TRAINER_RING, since=(0, 6, 0)),
    "trainer-ring": Case("trainer", TRAINER_RING, since=(0, 6, 0)),
    "trainer-copy": Case(
        "trainer_with_saves", ("--attach", CHECKPOINT_DIR), since=(0, 8, 0), has_copy=True
    ),
    "trainer": Case("trainer", ("--attach",)),
    "lightning": Case("lightning", ("--attach",)),
    "state": Case("state_loop", ("--nproc-per-node=2",)),
    "ring": Case("ring", RING),
    "ring-base": Case("ring_with_base", RING),
    "lease": Case("lease", ("--ring",)),
    "up": Case("ring", RING, nats="endpoint.json"),
    "up-secured": Case("ring", RING, nats="node.json"),
}


class Job(Sandbox):
    """A job that the code in `LOCATION` runs in a new directory."""

    def __init__(self, directory: Path, case: Case) -> None:
        directory.mkdir()
        super().__init__(directory)
        # Events can contain variables, so none is inherited.
        self.env = {
            "REKNIT_HOME": str(self.home),
            "HOME": str(LOCATION),
            "PATH": os.defpath,
            "PYTHONHOME": str(LOCATION / "python"),  # The report of a stall has a traceback.
            "PYTHONPATH": str(LOCATION / "src"),
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        self.arguments = [*case.flags, "train.py", case.function]
        shutil.copy(SCRIPT_MODULES / "stored_jobs.py", directory / "train.py")

    def start(self, *args: str, **options: Any) -> Command:
        """Start a command of the release."""
        return self.spawn([PYTHON, "-m", "reknit", *args], **options)


def install(commit: str) -> str:
    """Unpack the code of a commit into `LOCATION`, and return its version."""
    paths = ["src", "services", "worker", "pyproject.toml"]
    code = subprocess.check_output(["git", "-C", ROOT, "archive", commit, *paths])
    subprocess.run(["tar", "-x", "-C", LOCATION], input=code, check=True)
    (LOCATION / "venv").symlink_to(sys.prefix)
    (LOCATION / "python").symlink_to(sys.base_prefix)
    version: str = tomllib.loads((LOCATION / "pyproject.toml").read_text())["project"]["version"]
    # Otherwise, the code would report the version that is installed.
    metadata = LOCATION / f"src/reknit-{version}.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: reknit\nVersion: {version}\n")

    imported = run_python("-c", "import reknit; print(reknit.__file__)")
    if not Path(imported).is_relative_to(LOCATION / "src"):
        sys.exit(f"the installed reknit hides the code of {commit}: {imported}")
    return version


def run_python(*args: str | Path) -> str:
    """Run Python with the code in `LOCATION`, and return its output."""
    environment = {"PYTHONPATH": str(LOCATION / "src")}
    return subprocess.check_output([PYTHON, "-P", *args], env=environment, text=True)


def run_undisturbed(case: Case) -> list[Any]:
    """Return what the script records in a run without a stop."""
    directory = LOCATION / "-".join([case.function, *case.flags]).replace("/", "-")
    if not directory.exists():  # Cases can share this run.
        with Job(directory, case) as job:
            job.call("run", "--job=job", *job.arguments)
    lines = (directory / "records.jsonl").read_text().splitlines()
    return [json.loads(line) for line in dict.fromkeys(lines)]


def run_until_stopped(job: Job, case: Case) -> list[Any]:
    """Stop the job midway, and return its events."""
    if case.nats == "node.json":
        job.call("secure", "init")
        job.call("up")
        # This is the longest validity.
        (credentials,) = job.call("secure", "node", "node", "--days=3650").out
        shutil.copy(credentials, job.directory / case.nats)
    elif case.nats:
        job.call("up")
        shutil.copy(job.home / "up/endpoint.json", job.directory / case.nats)
    if case.nats:
        job.arguments.insert(0, f"--nats={case.nats}")

    run = job.start("run", "--job=job", *job.arguments, variables={"STOP_MIDWAY": "1"})
    until_or_exit([run], (job.directory / "midway").exists, "the step at which the job stops")
    run.signal(signal.SIGTERM)
    if run.wait() != 128 + signal.SIGTERM:
        sys.exit(f"the job has not stopped midway:\n{run.shown}")
    events = job.json("events", "--job=job")
    if case.has_copy:
        job.call("download", "--job=job", CHECKPOINT_DIR, "--unfinished", "--to=downloaded")
    if case.nats:
        job.call("down", "--force")
    return events


def write_archive(directory: Path, names: list[str], archive: Path) -> None:
    """Compress files of a job, without logs and without details of this machine."""

    def anonymize(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = directory / member.name
        if path.suffix == ".log" or path.parent.name in ("logs", "traces"):
            return None
        content = path.read_bytes() if member.isfile() else b""
        for private in (ROOT, sys.prefix, Path.home()):
            if f"{private}/".encode() in content:
                start = content.index(f"{private}/".encode())
                excerpt = content[max(0, start - 200) : start + 200]
                sys.exit(f"{member.name} of {archive.name} contains {private}: {excerpt!r}")
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    draft = LOCATION / archive.name
    with tarfile.open(draft, "w:xz") as tar:
        for name in names:
            tar.add(directory / name, name, filter=anonymize)
    shutil.move(draft, archive)


def add_release(commit: str, names: list[str]) -> None:
    """Write the missing files of the release that a commit belongs to."""
    version = install(commit)
    target = ROOT / "tests/stored_data" / version
    target.mkdir(parents=True, exist_ok=True)
    if not (target / "fields.json").exists():
        (target / "fields.json").write_text(run_python(ROOT / "tests/harness/stored_fields.py"))

    for name in names:
        case, archive = CASES[name], target / f"{name}.tar.xz"
        if archive.exists() or tuple(map(int, version.split(".")[:3])) < case.since:
            continue
        records = run_undisturbed(case)
        with Job(LOCATION / name, case) as job:
            events = run_until_stopped(job, case)
        expected = {
            "commit": commit,
            "arguments": job.arguments,
            "events": [row["event"] for row in events],
            "records": records,
        }
        (job.directory / "expected.json").write_text(json.dumps(expected))
        files = ["expected.json", "train.py", "home", *filter(None, [case.nats])]
        if case.has_copy:
            files.append("downloaded")
        write_archive(job.directory, files, archive)
        print(f"{archive.relative_to(ROOT)}: {archive.stat().st_size} bytes", flush=True)


def main() -> None:
    """Run the cases in a namespace that has a neutral host name."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commit", help="the commit or tag of the release")
    parser.add_argument("cases", nargs="*", help=f"default: {', '.join(CASES)}")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    if not arguments.in_namespace:
        unshare = ["unshare", "--map-root-user", "--uts"]
        sys.exit(subprocess.call([*unshare, sys.executable, *sys.argv, "--in-namespace"]))

    socket.sethostname(HOST_NAME)
    with reserved():
        LOCATION.mkdir(mode=0o700)
        add_release(arguments.commit, arguments.cases or list(CASES))


if __name__ == "__main__":
    main()
