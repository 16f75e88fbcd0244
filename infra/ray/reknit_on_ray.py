"""Train on a Ray cluster (docs/ray.md): python reknit_on_ray.py --job NAME --nnodes 1:4 -- [RUN FLAGS] train.py [ARGS].

This process keeps the control plane, and an actor for each node that the job may have. An actor that has no room yet
is what Ray's autoscaler adds machines for; one whose machine is drained or lost is asked for anew.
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
from reknit.security import authority, key_file


def reknit(*arguments: str) -> list[str]:
    """Return a command that ends with whoever starts it."""
    return ["setpriv", "--pdeathsig", "TERM", sys.executable, "-m", "reknit", *arguments]


def draining_nodes() -> set[str]:
    """Return the IDs of the nodes that Ray is draining.

    This is the only use of Ray's private API, which has no public equivalent. The `ray` extra in pyproject.toml limits
    Ray's version for that reason. Run tests/e2e/infra/test_ray.py before raising the limit.
    """
    return set(ray._private.state.state.get_draining_nodes())  # noqa: SLF001


@ray.remote(scheduling_strategy="SPREAD")
class Node:
    """One `reknit run`."""

    def __init__(self, arguments: list[str], endpoint: bytes, secret: str) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="reknit-")
        files = {"--nats": Path(self._folder.name, "endpoint.json"), "--secret-file": Path(self._folder.name, "secret")}
        files["--nats"].write_bytes(endpoint)
        files["--nats"].chmod(0o600)
        files["--secret-file"].write_text(secret)
        os.environ.pop("OMP_NUM_THREADS", None)  # Ray sets it by the actor's CPUs; threads change bits: --threads
        flags = [f"{flag}={file}" for flag, file in files.items()]
        self._process = subprocess.Popen(reknit("run", *flags, *arguments))
        self._leaves = False

    def look(self, draining: set[str], *, stop: bool) -> tuple[int | None, bool]:
        """Leave if that is due; returns the exit code, None while it runs, and whether it was told to leave."""
        if not self._leaves and (stop or ray.get_runtime_context().get_node_id() in draining):
            self._leaves = True
            self._process.terminate()
        if self._process.poll() is not None:
            self._folder.cleanup()
        return self._process.returncode, self._leaves


def train(args: argparse.Namespace, endpoint: bytes, secret: str, stop: threading.Event) -> int:
    """Keep as many actors as the job takes nodes until the run is over; returns its exit code."""
    flags = [f"--job={args.job}", f"--nnodes={args.nnodes}", f"--nproc-per-node={args.gpus or args.cpus}"]
    flags += [f"--run-id=ray-{secrets.token_hex(4)}"]
    asked, placed, codes = {}, set(), []  # question on its way -> actor; actors that have a machine; how nodes ended
    while placed or not (codes or stop.is_set()):
        draining = draining_nodes()
        while len(asked) < int(args.nnodes.rpartition(":")[2]) and not (codes or stop.is_set()):
            arguments = [*flags, f"--node=ray-{secrets.token_hex(3)}", *args.run]
            actor = Node.options(num_cpus=args.cpus, num_gpus=args.gpus).remote(arguments, endpoint, secret)
            asked[actor.look.remote(draining, stop=False)] = actor
        time.sleep(0.25)
        for answer in ray.wait(list(asked), num_returns=len(asked), timeout=0)[0]:
            actor = asked.pop(answer)
            try:
                code, taken_away = ray.get(answer)
            except ray.exceptions.RayActorError as error:
                if error.actor_init_failed:
                    raise
                code, taken_away = 1, True
            if code is None:
                placed.add(actor)
                asked[actor.look.remote(draining, stop=stop.is_set())] = actor
                continue
            placed.discard(actor)
            ray.kill(actor)
            if not taken_away and code >= 0:
                codes.append(code)
                # no other one is begun on the room that it leaves: that would go on with a run that was stopped
                for waiting in [question for question, other in asked.items() if other not in placed]:
                    ray.kill(asked.pop(waiting))
    return 128 + signal.SIGTERM if stop.is_set() else max(codes)


def main() -> int:
    """Start the control plane, train, end it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", required=True, help="its name: the same command goes on with an interrupted run")
    parser.add_argument("--nnodes", required=True, metavar="MIN:MAX")
    parser.add_argument("--cpus", type=int, default=1, help="of a node; without GPUs a worker for each")
    parser.add_argument("--gpus", type=int, default=0, help="of a node; a worker for each")
    parser.add_argument("run", nargs="+", help="what follows `reknit run`")
    args = parser.parse_args()
    ray.init(address="auto")
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    home = Home(Home.at(os.environ.get("REKNIT_HOME", "")).root / "ray" / args.job)  # no other job ends with this one
    if home.up.controlled:
        parser.error(f"job {args.job} runs here already: give another name, or end it first")
    home.up.endpoint_file.unlink(missing_ok=True)
    home.job(args.job).make()
    if Home(home.root.parent.parent).secure.exists():  # keys of its own: one of them travels through Ray
        authority.create(home.secure)
    up = reknit("up", "--foreground", f"--host={ray.util.get_node_ip_address()}")
    with subprocess.Popen(up, env=os.environ | {"REKNIT_HOME": str(home.root)}, start_new_session=True) as plane:
        try:
            while (endpoint := home.up.endpoint()) is None:
                if plane.poll() is not None:
                    return plane.returncode
                time.sleep(0.1)
            home.job(args.job).keep_endpoint(endpoint)
            print(f"to look at it, on this machine: REKNIT_HOME={home.root} reknit status", flush=True)  # noqa: T201
            file = home.up.endpoint_file
            if endpoint.key:
                with authority.editing(home.secure) as keys:
                    keys.add("ray", url=endpoint.url)
                file = key_file.key_path(home.secure, "ray")
            return train(args, file.read_bytes(), home.job(args.job).secret(), stop)
        finally:
            plane.terminate()


if __name__ == "__main__":
    sys.exit(main())
