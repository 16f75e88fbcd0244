"""The published benchmarks, their stored results, and the page that is generated from them."""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchlib import tables

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "bench" / "results"
TEMPLATE = ROOT / "bench" / "benchmarks.md.in"
PAGE = ROOT / "docs" / "benchmarks.md"
_NOTICE = "<!-- Generated from bench/benchmarks.md.in by `python bench/run.py --page`. -->"


@dataclass(frozen=True)
class Benchmark:
    """A script with its published settings.

    Attributes:
        arguments: The script in `bench/` and its arguments.
        table: Converts the script's JSON report into rows.
        is_long: Whether the benchmark only runs if it is selected by name.
    """

    arguments: str
    table: Callable[[Any], tables.Rows]
    is_long: bool = False

    @property
    def command(self) -> str:
        return f"python bench/{self.arguments} --json"


BENCHMARKS = {
    "restart": Benchmark(
        "recovery.py --systems reknit-restart,torchrun,ft_launcher --parts plain", tables.restart
    ),
    "state": Benchmark("state.py --only throughput --scripts mlp", tables.state),
    "frameworks": Benchmark(
        "frameworks.py --only throughput --scripts lightning_automatic", tables.frameworks
    ),
    "elastic": Benchmark("elastic.py --only ddp", tables.elastic),
    "checkpoint": Benchmark(
        "checkpoint.py --saves 6 --only reknit reknit_restart dcp", tables.checkpoint
    ),
    "goodput": Benchmark("goodput.py --quick", tables.goodput),
    "disturbances": Benchmark("disturbances.py", tables.disturbances_in_brief, is_long=True),
    "recovery": Benchmark(
        "recovery.py --systems reknit,torchrun,torchft --count 9", tables.recovery
    ),
    "join": Benchmark("join.py --joins 3", tables.join),
    "throughput": Benchmark("throughput.py --workers 2 --once", tables.throughput),
    "throughput_tcp": Benchmark("throughput.py --workers 2 --once --tcp", tables.throughput),
    "memory": Benchmark("memory.py", tables.memory),
    "reduction_slow": Benchmark(
        "reduction.py --only training --jobs servers servers_bf16 --mbit 50 --steps 45",
        tables.reduction,
    ),
    "reduction": Benchmark("reduction.py --only training --jobs servers", tables.reduction),
    "heartbeats": Benchmark("heartbeats.py --events 10 --seconds 5", tables.heartbeats),
    "scale": Benchmark("scale.py --only checkpoints restarts", tables.scale),
    "soak_restart": Benchmark("soak.py --mode restart --minutes 15", tables.soak, is_long=True),
    "soak_ring": Benchmark("soak.py --mode ring --minutes 15", tables.soak, is_long=True),
}


def store(name: str, report: Any, machine: dict[str, Any], directory: Path = RESULTS) -> None:
    """Store a benchmark's report with the circumstances of its measurement."""
    result = {
        "command": BENCHMARKS[name].command,
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "machine": machine,
        "report": report,
    }
    (directory / f"{name}.json").write_text(json.dumps(result, indent=2) + "\n")


def page(directory: Path = RESULTS) -> str:
    """Return the page, in which each `{{ NAME }}` of the template is that benchmark's table."""
    machines: list[str] = []
    text = re.sub(
        r"{{ (\w+) }}", lambda match: _table(match[1], directory, machines), TEMPLATE.read_text()
    )
    if machines:
        text += "\n## Machines\n\n"
        text += "".join(f"{number}. {machine}\n" for number, machine in enumerate(machines, 1))
    return f"{text}\n{_NOTICE}\n"


def _table(name: str, directory: Path, machines: list[str]) -> str:
    """Return a table with its caption, and add its machine to `machines` if it is new."""
    benchmark = BENCHMARKS[name]
    file = directory / f"{name}.json"
    if not file.exists():
        return f"To measure this, run `{benchmark.command}`."
    result = json.loads(file.read_text())
    table = tables.markdown(benchmark.table(result["report"]))
    machine = _describe(result["machine"])
    if machine not in machines:
        machines.append(machine)
    link = f"[machine {machines.index(machine) + 1}](#machines)"
    caption = f"Measured on {result['date']} ({link}) with `{result['command']}`."
    if "note" in result:
        caption += f" {result['note']}"
    return f"{table}\n\n{caption}"


def _describe(machine: dict[str, Any]) -> str:
    formats = {
        "cpu": "{}",
        "cores": "{} cores",
        "memory_gib": "{:.0f} GiB",
        "python": "Python {}",
        "torch": "torch {}",
    }
    return ", ".join(text.format(machine[key]) for key, text in formats.items() if key in machine)
