"""Finds a job's shared secret, and this node's credentials in a secured cluster."""

from __future__ import annotations

import os
from pathlib import Path

from reknit._utils import output
from reknit._utils.errors import Unauthorized
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, JobDirectory, read_secret
from reknit.config.settings import Settings
from reknit.deploy.rendezvous import derive
from reknit.security.key_file import Key, key_path, read_key


def take_secret(settings: Settings) -> str:
    """Return the user's shared secret, if any, and hide `REKNIT_SECRET` from child processes."""
    os.environ.pop("REKNIT_SECRET", None)
    control = settings.control
    if control.secret_file:
        return read_secret(Path(control.secret_file))
    return control.secret.strip()


def job_secret(settings: Settings, secret: str, directory: JobDirectory, key: Key | None) -> str:
    """Return the secret of a job.

    In order of precedence, its source is the user's secret file, `REKNIT_SECRET`, the job's stored
    secret, or the credentials `key`. Without any of them, a new secret is generated and stored.

    `secret` is the result of `take_secret`, which is empty if the user gave none.
    """
    if secret:
        if settings.control.secret_file:
            return secret
        # Workers receive the job's secret, so it must differ from REKNIT_SECRET, which other jobs
        # may use.
        return derive(secret, directory.name, "job")
    # A job created before `secure init` keeps its secret.
    if key is None or (directory.path / "secret").exists():
        return directory.secret()
    return key.for_job(key.secret, directory.name)


def key_for(home: Home, endpoint: Endpoint | None, job: str) -> Key | None:
    """Return the validated credentials for running `job`, or None in an unsecured cluster.

    `endpoint` is the external broker, or None if a launcher of the job starts the broker.
    """
    local_key = str(key_path(home.secure)) if home.secure.exists() else None
    path = local_key if endpoint is None else endpoint.key
    if not path:
        if local_key:
            output.warn("this run is not secured, because --nats is not a credentials file")
        return None

    key = read_key(path)
    if key.role == "reader":
        hint = "create credentials that can train with `reknit secure node NAME`"
        raise Unauthorized(f"the credentials {key.name!r} are read-only", hint=hint)
    if warning := key.check(job):
        output.warn(warning)
    return key
