"""Runs the S3 server (moto) that stores the job's checkpoints, and corrupts checkpoints in it.

The cluster reaches the server through a relay (`workloads/soak_relay.py`), which is the target of
faults. This process connects to the server directly.
"""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path, PurePath
from typing import Any

from benchlib.job import NAME, SCRIPTS
from benchlib.soak.commands import wait_for
from benchlib.soak.files import File
from benchlib.soak.machine import Machine
from harness.hosts import LOCAL_ADDRESS
from harness.sandbox import Sandbox
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.storage import storage_path

TAG = "s3-server"
_BUCKET = "soak"
URL = f"s3://{_BUCKET}/runs"
_PORT = 9000
_CLIENT_ENV = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ENDPOINT_URL": f"http://{LOCAL_ADDRESS}:{_PORT}",
    "NO_PROXY": "*",
    "no_proxy": "*",
}


class ObjectStore:
    """An S3 server with one bucket. `client_env` makes a process of the cluster use it."""

    def __init__(self, relay: Machine) -> None:
        relay.command = (
            sys.executable,
            str(SCRIPTS / "soak_relay.py"),
            str(_PORT),
            LOCAL_ADDRESS,
            str(_PORT),
        )
        self.client_env = _CLIENT_ENV | {"AWS_ENDPOINT_URL": f"http://{relay.host.address}:{_PORT}"}
        self.corrupted: set[str] = set()
        self._client: Any = None

    async def start(self, sandbox: Sandbox, directory: Path) -> None:
        """Start the server and create the bucket."""
        import boto3

        os.environ.update(_CLIENT_ENV)
        sandbox.env.update(_CLIENT_ENV)
        command = (
            sys.executable,
            "-m",
            "moto.server",
            "--host",
            LOCAL_ADDRESS,
            "--port",
            str(_PORT),
        )
        sandbox.spawn(command, tag=TAG, log=directory / "logs" / f"{TAG}.log", cwd=directory)
        await wait_for("the S3 server", _is_listening)
        self._client = boto3.client("s3")
        self._client.create_bucket(Bucket=_BUCKET)
        # Loads the S3 client now, which would otherwise delay a fault.
        list_manifests(storage_path(URL), NAME)

    def files(self) -> list[File]:
        """Return all objects of the bucket."""
        pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=_BUCKET)
        objects = [each for page in pages for each in page.get("Contents", ())]
        return [(PurePath(each["Key"]), each["Size"]) for each in objects]

    def corrupt_latest_checkpoint(self, pick: int) -> str:
        """Flip a bit in the latest checkpoint, and return the file's path, or an empty string.

        The previous checkpoint must be intact, because a run rightly fails if all of its
        checkpoints are corrupted.
        """
        latest = [
            each for each in list_manifests(storage_path(URL), NAME) if each.manifest is not None
        ][:2]
        if len(latest) < 2 or self.corrupted.intersection(each.path.name for each in latest):
            return ""
        directory, manifest = latest[0].path, latest[0].manifest
        assert manifest is not None
        self.corrupted.add(directory.name)
        file = directory / manifest.files[pick % len(manifest.files)].file
        data = bytearray(file.read_bytes())
        data[pick % len(data)] ^= 1
        file.write_bytes(bytes(data))
        return str(file)


def _is_listening() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOCAL_ADDRESS, _PORT)) == 0
