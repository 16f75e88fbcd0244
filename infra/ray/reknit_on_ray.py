"""Trains on a Ray cluster.

Usage: python reknit_on_ray.py --job NAME --nnodes 1:4 -- [RUN FLAGS] train.py [ARGS]

This process runs the control plane and creates one actor per node, up to the job's maximum. Pending
actors make Ray's autoscaler add machines. An actor whose machine is drained, lost or out of memory
is replaced. See docs/how-to/multi-node.md.
"""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import ray

from reknit.config.home import Home
from reknit.config.value_types import NodeRange, convert
from reknit.security import authority, key_file


def reknit(*arguments: str) -> list[str]:
    """Return a `reknit` command line that receives SIGTERM when its parent process exits."""
    return ["setpriv", "--pdeathsig", "TERM", sys.executable, "-m", "reknit", *arguments]


def draining_nodes() -> set[str]:
    """Return the IDs of the nodes that Ray is draining.

    This is the only use of Ray's private API, which has no public equivalent. The `ray` extra in
    pyproject.toml limits Ray's version for that reason. Run tests/e2e/infra/test_ray.py before
    raising the limit.
    """
    return set(ray._private.state.state.get_draining_nodes())  # noqa: SLF001


@ray.remote(scheduling_strategy="SPREAD")
class Node:
    """A Ray actor that runs one node of the job with `reknit run`."""

    def __init__(self, arguments: list[str], endpoint: bytes, secret: str) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="reknit-")
        files = {
            "--nats": Path(self._directory.name, "endpoint.json"),
            "--secret-file": Path(self._directory.name, "secret"),
        }
        files["--nats"].write_bytes(endpoint)
        files["--nats"].chmod(0o600)
        files["--secret-file"].write_text(secret)
        # Ray sets this variable from the actor's CPUs, but results depend on the thread count. Use
        # --threads instead.
        os.environ.pop("OMP_NUM_THREADS", None)
        flags = [f"{flag}={file}" for flag, file in files.items()]
        self._process = subprocess.Popen(reknit("run", *flags, *arguments))
        self._leaving = False

    def poll(self, draining: set[str], *, stop: bool) -> tuple[int | None, bool]:
        """Ask the node to leave if `stop` is set or Ray is draining its machine.

        Returns:
            The exit code (None while the node is running), and whether the node was asked to leave.
        """
        if not self._leaving and (stop or ray.get_runtime_context().get_node_id() in draining):
            self._leaving = True
            self._process.terminate()
        if self._process.poll() is not None:
            self._directory.cleanup()
        return self._process.returncode, self._leaving


def train(args: argparse.Namespace, endpoint: bytes, secret: str, stop: threading.Event) -> int:
    """Maintain one actor per node until the run finishes, and return the run's exit code."""
    flags = [
        f"--job={args.job}",
        f"--nnodes={args.nnodes}",
        f"--nproc-per-node={args.gpus or args.cpus}",
    ]
    flags += [f"--run-id=ray-{secrets.token_hex(4)}"]
    flags += ["--rdzv-conf=join_timeout=0"]  # An actor may wait hours for its resources.
    max_nodes = convert(args.nnodes, NodeRange).maximum
    # `pending` maps poll results to actors, `placed` holds the scheduled actors, and `codes` the
    # nodes' exit codes.
    pending, placed, codes = {}, set(), []
    while placed or not (codes or stop.is_set()):
        draining = draining_nodes()
        while len(pending) < max_nodes and not (codes or stop.is_set()):
            arguments = [*flags, f"--node=ray-{secrets.token_hex(3)}", *args.run]
            actor = Node.options(num_cpus=args.cpus, num_gpus=args.gpus).remote(
                arguments, endpoint, secret
            )
            pending[actor.poll.remote(draining, stop=False)] = actor
        time.sleep(0.25)
        for result in ray.wait(list(pending), num_returns=len(pending), timeout=0)[0]:
            actor = pending.pop(result)
            try:
                code, preempted = ray.get(result)
            except ray.exceptions.RayActorError as error:
                if error.actor_init_failed:
                    raise
                code, preempted = 1, True
            except ray.exceptions.OutOfMemoryError as error:  # This is not a `RayActorError`.
                print(f"replacing a node that Ray has killed: {error}", file=sys.stderr)  # noqa: T201
                code, preempted = 1, True
            if code is None:
                placed.add(actor)
                pending[actor.poll.remote(draining, stop=stop.is_set())] = actor
                continue
            placed.discard(actor)
            ray.kill(actor)
            if not preempted and code >= 0:
                codes.append(code)
                # Cancel the unscheduled actors. They would start on the freed resources and resume
                # a stopped run.
                for waiting in [
                    reference for reference, other in pending.items() if other not in placed
                ]:
                    ray.kill(pending.pop(waiting))
    return 128 + signal.SIGTERM if stop.is_set() else max(codes)


def main() -> int:
    """Start the control plane, run the job, and stop the control plane."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--job",
        required=True,
        help="Job name. Repeat the command with the same name to resume a run.",
    )
    parser.add_argument("--nnodes", required=True, metavar="MIN:MAX")
    parser.add_argument(
        "--cpus", type=int, default=1, help="CPUs per node. Without GPUs, each CPU runs one worker."
    )
    parser.add_argument(
        "--gpus", type=int, default=0, help="GPUs per node. Each GPU runs one worker."
    )
    parser.add_argument(
        "run", nargs="+", help="Flags, script and script arguments for `reknit run`."
    )
    args = parser.parse_args()
    ray.init(address="auto")
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    # A separate state directory gives the job its own control plane, so stopping it affects no
    # other job.
    home = Home(Home.at(os.environ.get("REKNIT_HOME", "")).root / "ray" / args.job)
    if home.up.is_broker_locked:
        parser.error(
            f"job {args.job} is already running on this machine; stop it or choose a different name"
        )
    home.job(args.job).make()  # This rejects a name such as "..", so it precedes the deletion.
    home.up.endpoint_file.unlink(missing_ok=True)
    # Create separate keys for this job, because one credentials file is sent through Ray.
    if Home(home.root.parent.parent).secure.exists():
        authority.create(home.secure)
    up = reknit("up", "--foreground", f"--host={ray.util.get_node_ip_address()}")
    with subprocess.Popen(
        up, env=os.environ | {"REKNIT_HOME": str(home.root)}, start_new_session=True
    ) as control_plane:
        try:
            while (endpoint := home.up.endpoint()) is None:
                if control_plane.poll() is not None:
                    return control_plane.returncode
                time.sleep(0.1)
            home.job(args.job).save_endpoint(endpoint)
            command = f"REKNIT_HOME={home.root} reknit status"
            print(f"to see the job's status, run on this machine: {command}", flush=True)  # noqa: T201
            file = home.up.endpoint_file
            if endpoint.key:
                with authority.editing(home.secure) as keys:
                    keys.add("ray", url=endpoint.url)
                file = key_file.key_path(home.secure, "ray")
            return train(args, file.read_bytes(), home.job(args.job).secret(), stop)
        finally:
            control_plane.terminate()


if __name__ == "__main__":
    sys.exit(main())
