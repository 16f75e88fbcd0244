"""Workarounds that depend on the internals of OpenTelemetry.

pyproject.toml limits the OTLP exporters to the versions that this module was tested with. Before
raising that limit, run tests/integration/telemetry.
"""

from __future__ import annotations

import random
import sys


def isolate_exporter_randomness() -> None:
    """Prevent the imported exporters from using Python's global random number generator.

    The OTLP exporters call `random.uniform` for the jitter between retries, and have no option to
    change that. They run in a background thread, so an unavailable collector would change the
    random numbers of the training script.
    """
    for name, module in list(sys.modules.items()):
        if name.startswith("opentelemetry.exporter.") and getattr(module, "random", None) is random:
            module.random = random.SystemRandom()  # type: ignore[attr-defined]
