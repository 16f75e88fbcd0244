"""What starts with every run loads no more than it uses; whoever wants the rest finds it afterwards."""

import subprocess
import sys

PROGRAM = """
import sys
from reknit.runtime.unused_imports import left_out
with left_out():
    import reknit.services.checkpoint.app, reknit.services.membership.app, reknit.services.shards.app
    import reknit.services.monitor.app, reknit.worker.agent.agent_main
print(*sorted({"aiohttp", "numpy", "rich.traceback", "torch"} & set(sys.modules)))
import rich.traceback
"""


def test_services_and_agents_load_what_they_use() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout == "\n"
