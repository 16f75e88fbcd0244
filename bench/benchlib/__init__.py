"""The benchmarks' library: the systems under comparison, fault injection and statistics.

Importing this package makes `tests/harness`, which runs the jobs, importable as `harness`.
"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
