"""Turns the JSON report of each benchmark into the rows of its published table.

A row maps the heading of each column to the text of its cell.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from benchlib import gpu_cases
from benchlib.disturbances import results
from benchlib.disturbances.cases import CASES

Report = dict[str, Any]
Rows = Iterator[dict[str, str]]

_MIN_SAMPLES = 3
_NAMES = {
    "reknit": "Ring mode",
    "reknit-restart": "Restart mode",
    "reknit_restart": "Restart mode",
    "torchft-tuned": "torchft with short timeouts",
    "dcp": "`dcp.async_save`",
    "mlp": "MLP",
    "idle": "Sleeping",
    "conv": "CNN",
    "transformer": "Transformer",
    "ddp": "DDP",
    "lightning_automatic": "Lightning",
    "trainer_ddp": "`Trainer` with DDP",
    "servers": "fp32",
    "servers_bf16": "bf16 (DDP: fp16)",
}
# The page shows these disturbances, and each one after which reknit pauses much longer.
_TYPICAL_DISTURBANCES = {
    "packet-loss",
    "checkpoint-hang",
    "long-outage",
    "vanished-node",
    "killed-node",
}
_MUCH_LONGER_SECONDS = 10
# The page shows these costs at scale, and each one that misses its target.
_MAIN_COSTS = (
    "Bytes per rank in the manifest",
    "Files per rank",
    "Traffic from the broker in a restart of 128 ranks that",
    "CPU time of the membership service for",
    "Load of the membership service",
)


def spread(samples: Iterable[float | None], digits: int = 2) -> str:
    """Format the median and the range of some samples, of which None means a timeout."""
    samples = list(samples)
    values = [sample for sample in samples if sample is not None]
    number = f"{{:,.{digits}f}}".format
    if len(values) < _MIN_SAMPLES:
        parts = [number(value) for value in values]
    else:
        median = number(statistics.median(values))
        low, high = number(min(values)), number(max(values))
        parts = [median if low == high else f"{median} ({low} to {high})"]
    if timeouts := samples.count(None):
        parts.append(f"{timeouts} timed out")
    return "; ".join(parts)


def median_of(runs: Iterable[Report], key: str) -> float:
    return statistics.median(run[key] for run in runs)


def _name(key: str, version: str | None = None) -> str:
    name = _NAMES.get(key, key)
    return name if version is None else f"{name} ({version.removeprefix(f'{key}-')})"


def _yes_or_no(value: bool) -> str:
    return "yes" if value else "**no**"


def gpu(report: Report) -> Rows:
    if report["is_rehearsal"]:
        raise ValueError("the times of a tiny model or of the emulator must not be published")
    cases = report["cases"]
    for name, result in cases.items():
        title = gpu_cases.CASES[name].title
        row = {"Job": f"{title} ({result['problem']})" if "problem" in result else title}
        if "step_s" in result:
            ratio = gpu_cases.step_ratio(name, cases)
            row["Step (s)"] = f"{result['step_s']:.2f}" + (f" ({ratio:.2f} times)" if ratio else "")
            row["Device (GB)"] = f"{result['device_mb'] / 1000:.1f}"
            row["Host (GB)"] = f"{result['memory_mb'] / 1000:.1f}"
        if "save_delay_s" in result:
            row["Delay of a save (s)"] = f"{result['save_delay_s']:.2f}"
        if "kill" in result:
            cost = "{lost_s:.1f} = {setup_s:.1f} + {repeated_s:.1f} + {rest_s:.1f}"
            row["Kill (s) = setup + repeated steps + rest"] = cost.format(**result["kill"])
        yield row


def restart(report: Report) -> Rows:
    runs = report["restart_mode"]["plain"]
    for launcher in ("reknit", "torchrun", "ft_launcher"):
        if launcher not in runs:
            yield {"Launcher": launcher}
            continue
        run = runs[launcher]
        yield {
            "Launcher": launcher,
            "Restart (s)": spread(run["recoveries_s"]),
            "Early restart (s)": f"{run['early_recovery_s']:.2f}",
            "Start (s)": f"{statistics.median(run['first_steps_s']):.1f}",
            "Background CPU": f"{run['background_cpu_percent']:.1f}%",
            "Memory (MB)": f"{run['pss_mb']:,}",
        }


def restart_compiled(report: Report) -> Rows:
    runs = report["restart_mode"]["compiled"]
    for moment, prefix in (("Late", ""), ("Early", "early_")):
        first, second = (
            runs["reknit"][prefix + key] for key in ("recovery_s", "second_recovery_s")
        )
        yield {
            "First failure": moment,
            "Restart (s)": f"{first:.1f}",
            "Early second restart (s)": f"{second:.1f}",
            "torchrun (s)": f"{runs['torchrun']['recovery_s']:.1f}",
        }


def state(report: list[Report]) -> Rows:
    def ratios(result: Report) -> str:
        rounds = result["steps_per_second"]
        return spread((rates["reknit"] / rates["torchrun"] for rates in rounds), 3)

    for row in report:
        for job, result in (("new", row), ("stable", row.get("stable"))):
            if result:
                yield {
                    "Workload": _name(row["script"]),
                    "Job": job,
                    "reknit / torchrun": ratios(result),
                    "Snapshot interval (s)": f"{result['snapshot_interval_s']:.1f}",
                }


def frameworks(report: list[Report]) -> Rows:
    for row in report:
        yield {
            "Workload": _name(row["script"]),
            "Job": "new",
            "reknit / torchrun": spread(row["throughput_rounds"]),
        }


def elastic(report: list[Report]) -> Rows:
    for row in report:
        cells = {
            "Script": _name(row["script"]),
            "World sizes": ", ".join(map(str, row["sizes"])),
            "Same samples": _yes_or_no(row["same_samples"]),
        }
        if row["max_weight_difference"] is not None:
            cells["Largest weight difference"] = f"{row['max_weight_difference']:.1e}"
        yield cells


def checkpoint(report: Report) -> Rows:
    for system, samples in report["samples"].items():
        yield {
            f"Saving {report['mb']} MB": _name(system),
            "Blocked (ms)": spread(samples["stall_ms"], 0),
            "Single saves (ms)": spread(samples["single_stall_ms"], 0),
            "Durable after (ms)": f"{statistics.median(samples['durable_ms']):,.0f}",
            "Restore (s)": spread(samples["restore_s"]),
        }


def large_state(report: Report) -> Rows:
    ours, plain = report["reknit"], report["torchrun"]
    systems = {
        "Restart mode": (ours, ours["interval_s"], ours["repeated_s"], ""),
        "torchrun with `torch.save`": (
            plain,
            plain["derived_interval_s"],
            plain["derived_repeated_s"],
            " (derived)",
        ),
    }
    for name, (result, interval, repeated, label) in systems.items():
        restart = result["restart_s"]
        yield {
            f"{report['gigabytes']:g} GB at an overhead of {ours['overhead']:.1%}": name,
            "Longest pause (s)": f"{result['longest_pause_s']:.1f}",
            "Interval (s)": f"{interval:.0f}{label}",
            "Kill (s) = restart + repeated steps": (
                f"{restart + repeated:.1f} = {restart:.1f} + {repeated:.1f}{label}"
            ),
        }


def goodput(report: Report) -> Rows:
    heading = f"Goodput in {report['trace']['seconds']:g} s (at most {report['upper_bound']:.0%})"
    for system, result in report["systems"].items():
        cells = {"System": _name(system, result.get("version"))}
        if "error" not in result:
            cells[heading] = f"{result['goodput']:.1%}"
            for kind in ("kill", "notice", "return"):
                stalls = [event["stall_s"] for event in result["events"] if event["kind"] == kind]
                cells[f"{kind.capitalize()} (s)"] = f"{statistics.mean(stalls):.1f}"
        yield cells


def disturbances(report: list[Report]) -> Rows:
    for row in msgspec.convert(report, list[results.Row]):
        yield {
            "Case": f"`{row.case}`",
            "Disturbance": CASES[row.case].description,
            "reknit": results.describe(row.reknit),
            "torchrun": results.describe(row.torchrun),
        }


def disturbances_in_brief(report: list[Report]) -> Rows:
    """Show typical cases, and each one in which reknit does clearly worse than torchrun."""

    def is_worse(own: results.Outcome | None, peer: results.Outcome | None) -> bool:
        if not own or not peer or peer.pause_seconds is None:
            return False
        if own.pause_seconds is None:
            return True
        return own.pause_seconds > peer.pause_seconds + _MUCH_LONGER_SECONDS

    for row, cells in zip(
        msgspec.convert(report, list[results.Row]), disturbances(report), strict=True
    ):
        if row.case in _TYPICAL_DISTURBANCES or is_worse(row.reknit, row.torchrun):
            del cells["Case"]
            yield cells


def recovery(report: Report) -> Rows:
    for system in ("reknit", "torchrun", "torchft", "torchft-tuned"):
        faults = report["details"].get(system)
        if faults is None:
            yield {"System": _name(system)}
            continue
        # Further replacements of the same worker are delayed by a backoff.
        replacements = [fault["whole_again_s"] for fault in faults if not fault["earlier"]]
        yield {
            "System": _name(system),
            "Interruption (s)": spread(fault["recover_s"] for fault in faults),
            "Replacement trains after (s)": spread(replacements, 1),
        }


def trainer(report: Report) -> Rows:
    for system, runs in report["runs"].items():
        ratios = report["ratios"].get(system)
        cells = {
            "recovery_s": f"{median_of(runs, 'recovery_s'):.1f}",
            "steps_repeated": f"{median_of(runs, 'steps_repeated'):.0f}",
            "lost_s": spread((run["lost_s"] for run in runs), 1),
            "throughput": f"{statistics.median(ratios['throughput']):.2f}" if ratios else "1",
            "memory_mb": f"{median_of(runs, 'memory_mb'):,.0f}",
        }
        if slower := sum(not run["has_old_speed"] for run in runs):
            cells["lost_s"] += f"; {slower} of {len(runs)} still slower at the end"
        for key, goal in report["goals"].items():
            if system == "reknit" and not goal["met"]:
                bound = goal.get("at_least") or goal["at_most"]
                cells[key] += f"; ratio {goal['ratio']}, goal {bound} **missed**"
        yield {
            "Workload": f"`{report['workload']}`",
            "System": _name(system),
            "Next step (s)": cells["recovery_s"],
            "Repeated steps": cells["steps_repeated"],
            "Time lost (s)": cells["lost_s"],
            "Relative throughput": cells["throughput"],
            "Memory (MB)": cells["memory_mb"],
        }


def join(report: Report) -> Rows:
    columns = {
        "Pause (s)": "gap_s",
        "Without a join (s)": "calm_gap_s",
        "Worker trains after (s)": "active_after_s",
    }
    joins = report["details"]["joins"]
    yield {heading: spread(entry[key] for entry in joins) for heading, key in columns.items()}


def memory(report: Report) -> Rows:
    runs = report["runs"]
    ddp = runs["ddp"]["total_gb"]
    for block_size, name in (("4", "ring"), ("1 (default)", "ring_default_block_size")):
        ring = runs[name]["total_gb"]
        yield {
            "Block size": block_size,
            "Ring mode (GB)": f"{ring:.2f}",
            "DDP (GB)": f"{ddp:.2f}",
            "Ratio": f"{ring / ddp:.2f}",
        }


def throughput(report: Report, transport: str = "Shared memory") -> Rows:
    cells = {"reknit / DDP": transport}
    for model, settings in report["models"].items():
        for result in settings["slots_are_workers"].values():
            ratios = (entry["reknit"][0] / entry["ddp"][0] for entry in result["rounds"])
            cells[_name(model)] = spread(ratios)
    yield cells


def throughput_tcp(report: Report) -> Rows:
    return throughput(report, "TCP")


def reduction(report: Report) -> Rows:
    for job, ratios in report["training"]["ratios_by_round"].items():
        yield {
            "Mbit/s": f"{report['mbit']:g}",
            "Gradients": _name(job),
            "Throughput / DDP": spread(ratios),
        }


def diloco(report: Report) -> Rows:
    names = {
        "reknit": "DiLoCo in ring mode",
        "ddp": "DDP",
        "ddp_accumulated": "DDP with accumulation",
        "torchft": "torchft's DiLoCo",
    }
    heading = f"{report['batches_per_worker']} batches per worker at {report['mbit']:g} Mbit/s"
    for system, runs in report["runs"].items():
        yield {
            heading: names[system],
            "Batches per sum": str(runs[0]["batches_per_sum"]),
            "Sent (MB)": spread((run["sent_mb"] for run in runs), 1),
            "Time (s)": spread((run["seconds"] for run in runs), 0),
            "Held-out loss": spread((run["held_out_loss"] for run in runs), 3),
        }


def heartbeats(report: Report) -> Rows:
    cells = {"Workers": f"{report['workers']:,}"}
    for who, key in (("Half", "p50_ms"), ("99%", "p99_ms")):
        times = [event[key] for event in report["events"]]
        cells[f"{who} informed (ms)"] = spread(times, 0)
    yield cells


def scale(report: list[Report]) -> Rows:
    for row in report:
        if not row["extrapolated"] and (row["cost"].startswith(_MAIN_COSTS) or not row["met"]):
            value = row["value"]
            yield {
                "Cost": row["cost"],
                "Value": f"{value:,.0f}" if value >= 100 else f"{value:.3g}",
            }


def failover(report: Report) -> Rows:
    faults = {"kill": "Kill", "notice": "Notice", "silent": "Silent loss"}
    victims = {"host": "host", "other": "other"}
    outcomes = {"failed": "fails", "stalled": f">{report['cap']:g}"}
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for case in report["cases"]:
        fault, victim = case["fault"], case["victim"]
        row = rows.setdefault((victim, fault), {"Fault": faults[fault], "Node": victims[victim]})
        row[_name(case["system"])] = outcomes.get(case["outcome"]) or f"{case['pause']:.1f}"
    yield from rows.values()


def whole_job(report: Report) -> Rows:
    measures = {
        "start_s": "Start",
        "training_s": "In `train()`",
        "after_training_s": "After `train()`",
        "command_s": "Whole command",
        "loaded_samples": "Loaded samples",
    }
    for case in report["cases"]:
        title = case["title"]
        if "round_trip_ms" in case:
            title += f", with a round trip of {case['round_trip_ms']:.1f} ms"
        own, peer = case["reknit"], case["torchrun"]
        ratios = {heading: f"{own[key] / peer[key]:.2f}" for key, heading in measures.items()}
        yield {"reknit / torchrun": title, **ratios, "torchrun (s)": f"{peer['command_s']:.1f}"}


def encryption(report: Report) -> Rows:
    yield {
        "Link": f"{report['mbit']:,.0f} Mbit/s" if report["mbit"] else "Limited by the CPU",
        "With TLS (ms)": f"{report['encrypted_ms']:.0f}",
        "Without TLS (ms)": f"{report['unencrypted_ms']:.0f}",
    }


def soak(report: Report) -> Rows:
    yield {
        "Mode": report["mode"],
        "Faults": str(report["faults"]),
        **({"Takeovers": str(report["takeovers"])} if report.get("takeovers") else {}),
        "Memory growth (MB)": spread([report["rss_growth_mb"]], 1),
        "All checks passed": _yes_or_no(not report["misses"]),
    }


def soak_unattended(report: Report) -> Rows:
    growth = report["rss_growth_mb"]
    yield {
        "Mode": "unattended",
        "Faults": str(report["faults"]),
        "Memory growth (MB)": "not measured" if growth is None else f"{growth:,.1f}",
        "All checks passed": _yes_or_no(not report["misses"]),
    }


def slurm(report: list[Report]) -> Rows:
    def cell(job: Report | None) -> str:
        if not job:
            return ""
        if job["problems"]:
            return "**failed**"
        if "canceled_after_s" in job:
            return f"no recovery in {job['canceled_after_s']} s"
        if "steps" not in job:
            return f"no restart, {job['state']}"
        return f"{job['steps']} / {job['seconds']} s" + (", requeued" if job["requeues"] else "")

    columns = {"torchrun": "torchrun", "reknit": "reknit", "spare": "reknit with a spare"}
    for result in report:
        cells = {heading: cell(result["jobs"].get(name)) for name, heading in columns.items()}
        yield {"Fault": result["title"], **cells, "Load average": f"{result['load_5m']:.1f}"}


def headlines(reports: dict[str, Any]) -> Rows:
    """Return the rows of the README, each of which comes from one benchmark."""
    systems = ("reknit", "reknit-restart", "torchrun")

    def row(title: str, *cells: str) -> dict[str, str]:
        return {"Measure": title, **dict(zip(map(_name, systems), cells, strict=True))}

    def on_gpu(title: str, template: str, *names: str | None) -> dict[str, str]:
        cases = reports["gpu"]["cases"]
        return row(title, *(template.format(**cases[name]) if name else "n/a" for name in names))

    modes = "ring", "restart", "python"
    for title, model in (("a 0.5B model", "full"), ("an 8B model with LoRA", "lora")):
        names = (f"{model}-{mode}" for mode in modes)
        yield on_gpu(f"H200: a step of {title}", "{step_s:.2f} s", *names)
    sizes = (reports["gpu"]["cases"][f"lora-{mode}"]["memory_mb"] for mode in modes)
    yield row("H200: the host memory of that job", *(f"{size / 1000:.1f} GB" for size in sizes))
    large = None, "state-restart", "state-torchrun"
    yield on_gpu("H200: the delay of saving 18 GB", "{save_delay_s:.1f} s", *large)
    yield on_gpu("H200: the cost of a kill with that state", "{kill[lost_s]:.1f} s", *large)

    runs = reports["trainer_lora"]["runs"]
    costs = (f"{median_of(runs[system], 'lost_s'):.1f} s" for system in systems)
    yield row("CPU: the cost of a kill for a LoRA Trainer", *costs)

    pauses = {
        case["system"]: f"{case['pause']:.1f} s"
        if case["outcome"] == "continued"
        else case["outcome"]
        for case in reports["failover"]["cases"]
        if (case["victim"], case["fault"]) == ("host", "kill")
    }
    yield row(
        "CPU: the pause after the first node is killed", *(pauses[system] for system in systems)
    )

    cases = {case["case"]: case for case in reports["whole_job"]["cases"]}
    jobs = cases["ring"]["reknit"], cases["restart"]["reknit"], cases["ring"]["torchrun"]
    yield row("CPU: a whole job without failures", *(f"{job['command_s']:.1f} s" for job in jobs))


def markdown(rows: Iterable[dict[str, str]]) -> str:
    """Format rows as a Markdown table."""
    rows = list(rows)
    headings = list(dict.fromkeys(heading for row in rows for heading in row))
    lines = [headings, *([row.get(heading, "n/a") for heading in headings] for row in rows)]
    header, *body = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join([header, "|---" * len(headings) + "|", *body])
