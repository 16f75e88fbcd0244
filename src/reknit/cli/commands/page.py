"""`reknit page`: print the URL of a job's dashboard."""

from __future__ import annotations

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.launcher.dashboard import open_dashboard


@app.command()
@verb
def page(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> int:
    """Say where a job's page is; of a run that is over it is served from its log, until Ctrl-C.

    On a terminal the link holds the token with which the page may act on the job; in a secured cluster the token
    is printed beside it.
    """
    return open_dashboard(options.settings(job=job, nats=nats))
