"""The services and the agent start with every run, so they must not import the large numerical
libraries.
"""

import subprocess
import sys

PROGRAM = """
import sys
import reknit.services.checkpoint.app, reknit.services.membership.app, reknit.services.shards.app
import reknit.services.monitor.app, reknit.worker.agent.app
print(*sorted({"numpy", "torch"} & set(sys.modules)))
"""


def test_services_and_agent_import_neither_numpy_nor_torch() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True
    )
    assert done.stdout == "\n"


def test_agent_starts_forkserver_before_importing_event_loop_and_broker_client() -> None:
    program = (
        "import sys, reknit.worker.agent.__main__; print(*{'asyncio', 'nats'} & set(sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout == "\n"
