"""Makes the benchmarks' `benchlib` package importable."""

import sys
from pathlib import Path

# The directory comes last, so that scripts such as bench/state.py cannot hide other modules.
sys.path.append(str(Path(__file__).parents[3] / "bench"))
