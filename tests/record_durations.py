"""Runs end-to-end directories, and records their durations in `e2e/durations.json`.

    python tests/record_durations.py [DIRECTORY ...]

The selection is that of `make test-all`. Compare the CPU seconds, which depend less on other load.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from xml.etree import ElementTree as ET

from reknit._utils import processes

E2E = Path(__file__).parent / "e2e"
RECORD = E2E / "durations.json"
PYTEST = [sys.executable, "-P", "-m", "pytest", "-m", "not scheduler", "-nauto", "--dist=loadfile"]


def measure(directory: Path) -> dict[str, int]:
    """Run one directory, and return its duration and its numbers of tests."""
    with tempfile.NamedTemporaryFile() as report:
        started_at = time.monotonic()
        pytest = subprocess.Popen([*PYTEST, f"--junitxml={report.name}", directory])
        cpu_seconds = 0.0
        pid = None
        while pid != pytest.pid:
            pid, _, usage = os.wait3(0)
            cpu_seconds += usage.ru_utime + usage.ru_stime
        seconds = time.monotonic() - started_at
        counts = ET.parse(report.name).getroot()[0].attrib
    return {
        "cpus": len(os.sched_getaffinity(0)),
        "seconds": round(seconds),
        "cpu_seconds": round(cpu_seconds),
        "tests": int(counts["tests"]),
        "skipped": int(counts["skipped"]),
        "failed": int(counts["failures"]) + int(counts["errors"]),
    }


def main() -> None:
    # Adopt the children of killed processes, so that their CPU time counts too.
    processes.adopt_orphans()
    names = sys.argv[1:] or sorted({path.parent.name for path in E2E.glob("*/test_*.py")})
    has_failed = False
    for name in names:
        result = measure(E2E / name)
        has_failed |= result["failed"] > 0
        record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
        RECORD.write_text(json.dumps(record | {name: result}, indent=2, sort_keys=True) + "\n")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
