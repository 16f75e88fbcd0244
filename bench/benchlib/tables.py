"""Turns the JSON report of each benchmark into the rows of its published table.

A row maps the heading of each column to the text of its cell.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from benchlib.disturbances import results
from benchlib.disturbances.cases import CASES

Report = dict[str, Any]
Rows = Iterator[dict[str, str]]

_MIN_SAMPLES = 3
_NAMES = {
    "reknit": "reknit, ring mode",
    "reknit-restart": "reknit, restart mode",
    "reknit_restart": "reknit, restart mode",
    "torchft-tuned": "torchft with short timeouts",
    "dcp": "`dcp.async_save`",
    "mlp": "MLP",
    "idle": "Steps of 200 ms with an idle CPU",
    "conv": "CNN",
    "transformer": "Transformer",
    "ddp": "DDP",
    "lightning_automatic": "Lightning",
    "trainer_ddp": "`Trainer` with DDP",
    "servers": "Ring mode with servers",
    "servers_bf16": "The same with bf16, and DDP with its fp16 hook",
}


def spread(samples: Iterable[float | None], digits: int = 2) -> str:
    """Format the median and the range of some samples, of which None means a timeout."""
    samples = list(samples)
    values = [sample for sample in samples if sample is not None]
    number = f"{{:,.{digits}f}}".format
    if len(values) < _MIN_SAMPLES:
        parts = [number(value) for value in values]
    else:
        median = number(statistics.median(values))
        parts = [f"{median} ({number(min(values))} to {number(max(values))})"]
    if timeouts := samples.count(None):
        parts.append(f"{timeouts} timed out")
    return "; ".join(parts)


def _name(key: str, version: str | None = None) -> str:
    name = _NAMES.get(key, key)
    return name if version is None else f"{name} ({version})"


def _yes_or_no(value: bool) -> str:
    return "yes" if value else "**no**"


def restart(report: Report) -> Rows:
    runs = report["restart_mode"]["plain"]
    for launcher in ("reknit", "torchrun", "ft_launcher"):
        if launcher not in runs:
            yield {"Launcher": launcher}
            continue
        run = runs[launcher]
        yield {
            "Launcher": launcher,
            "Restart, with reknit's standbys ready (s)": spread(run["recoveries_s"]),
            "Restart right after the first step (s)": f"{run['early_recovery_s']:.2f}",
            "Time to the first step (s)": spread(run["first_steps_s"], 1),
            "CPU use without the ranks (% of a core)": f"{run['background_cpu_percent']:.1f}",
            "Wakeups per second without the ranks": f"{run['background_wakeups_per_s']:.0f}",
            "Memory of the job (PSS, MB)": f"{run['pss_mb']:,}",
        }


def restart_compiled(report: Report) -> Rows:
    runs = report["restart_mode"]["compiled"]
    for moment, prefix in (("With ready standbys", ""), ("Right after the first step", "early_")):
        first, second = (
            runs["reknit"][prefix + key] for key in ("recovery_s", "second_recovery_s")
        )
        yield {
            "First failure": moment,
            "Restart (s)": f"{first:.1f}",
            "Restart after an early second failure (s)": f"{second:.1f}",
            "A restart under torchrun (s)": f"{runs['torchrun']['recovery_s']:.1f}",
        }


def state(report: list[Report]) -> Rows:
    def ratios(result: Report, name: str) -> str:
        return spread((rates[name] / rates["torchrun"] for rates in result["steps_per_second"]), 3)

    for row in report:
        for job, result in (("new", row), ("stable for a day", row.get("stable"))):
            if result:
                yield {
                    "Workload": _name(row["script"]),
                    "Job": job,
                    "reknit / torchrun": ratios(result, "reknit"),
                    "torchrun / torchrun": ratios(result, "noise"),
                    "Snapshot interval (s)": f"{result['snapshot_interval_s']:.1f}",
                    "Time blocked in `State`": f"{result['overhead']:.1%}",
                }


def frameworks(report: list[Report]) -> Rows:
    for row in report:
        yield {
            "Framework": _name(row["script"]),
            "reknit / torchrun": spread(row["throughput_rounds"]),
        }


def elastic(report: list[Report]) -> Rows:
    for row in report:
        cells = {
            "Script": _name(row["script"]),
            "Lines added": str(row["lines_added"]),
            "World sizes": ", ".join(map(str, row["sizes"])),
            "Same samples in every step": _yes_or_no(row["same_samples"]),
        }
        if row["max_weight_difference"] is not None:
            cells["Largest difference of a final weight"] = f"{row['max_weight_difference']:.1e}"
        yield cells


def checkpoint(report: Report) -> Rows:
    for system, samples in report["samples"].items():
        yield {
            f"Saving {report['mb']} MB": _name(system),
            "Blocked (ms)": spread(samples["stall_ms"], 0),
            "Blocked by single saves (ms)": spread(samples["single_stall_ms"], 0),
            "Durable after (ms)": spread(samples["durable_ms"], 0),
            "Restore (s)": spread(samples["restore_s"]),
        }


def goodput(report: Report) -> Rows:
    heading = f"Goodput in {report['trace']['seconds']:g} s (at most {report['upper_bound']:.0%})"
    for system, result in report["systems"].items():
        cells = {"System": _name(system, result.get("version"))}
        if "error" not in result:
            cells[heading] = f"{result['goodput']:.1%}"
            cells["Useful samples per second"] = f"{result['useful_samples_per_s']:.0f}"
            for kind in ("kill", "notice", "return"):
                stalls = [event["stall_s"] for event in result["events"] if event["kind"] == kind]
                mean = f"{statistics.mean(stalls):.1f} (n = {len(stalls)})"
                cells[f"Mean stall after a {kind} (s)"] = mean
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
    """Merge the cases in which both jobs continue after the same pause into one row."""
    ties = []
    for row, cells in zip(
        msgspec.convert(report, list[results.Row]), disturbances(report), strict=True
    ):
        if row.reknit and row.reknit.is_unharmed and cells["reknit"] == cells["torchrun"]:
            ties.append(cells["Case"])
        else:
            yield cells
    if ties:
        yield {
            "Case": ", ".join(ties),
            "Disturbance": "The script's `--help` describes these cases.",
            "reknit": "continues, same pause",
            "torchrun": "continues, same pause",
        }


def recovery(report: Report) -> Rows:
    for system in ("reknit", "torchrun", "torchft", "torchft-tuned"):
        faults = report["details"].get(system)
        if faults is None:
            yield {"System": _name(system)}
            continue
        # Further replacements of the same worker are delayed by a backoff.
        replacements = [fault["whole_again_s"] for fault in faults if not fault["earlier"]]
        yield {
            "System": _name(system, report[system].get("version")),
            "Kills": str(len(faults)),
            "Interruption (s)": spread(fault["recover_s"] for fault in faults),
            "Repeated steps": spread((fault["steps_lost"] for fault in faults), 0),
            "Until a worker's first replacement trains (s)": spread(replacements, 1),
        }


def trainer(report: Report) -> Rows:
    runs, ratios, goals = report["runs"], report["ratios"], report["goals"]
    rounds = len(runs["torchrun"])
    heading = f"`{report['workload']}`, {rounds} {'kill' if rounds == 1 else 'kills'} per system"

    def values(title: str, key: str, digits: int) -> dict[str, str]:
        cells = {_name(name): spread((run[key] for run in runs[name]), digits) for name in runs}
        return {heading: title, **cells}

    def relative(title: str, key: str) -> dict[str, str]:
        cells = {_name(name): spread(ratios[name][key]) for name in ratios}
        if goal := goals.get(key):
            bound = f"≥ {goal['at_least']}" if "at_least" in goal else f"≤ {goal['at_most']}"
            cells[_name("reknit")] += f"; goal {bound}: {'met' if goal['met'] else '**missed**'}"
        return {heading: title, **cells, "torchrun": "1"}

    yield values("Until any step is done (s)", "recovery_s", 1)
    yield values("Repeated steps", "steps_repeated", 0)
    yield values("Until the failed step is done (s)", "failed_step_s", 1)
    yield relative("The same / torchrun", "failed_step_s")
    lost = values("Whole time lost (s)", "lost_s", 1)
    for name in runs:
        if slower := sum(not run["has_old_speed"] for run in runs[name]):
            lost[_name(name)] += f"; {slower} of {rounds} still slower at the end"
    yield lost
    yield relative("The same / torchrun", "lost_s")
    yield values("Mean step before the kill (s)", "step_s", 2)
    yield relative("Throughput / DDP", "throughput")
    if "memory_mb" in goals:
        yield values("Memory without the standbys (peak PSS, MB)", "memory_mb", 0)
        yield relative("The same / DDP", "memory_mb")
        yield values("Memory of the standbys (USS, MB)", "standbys_mb", 0)


def join(report: Report) -> Rows:
    columns = {
        "Pause (s)": "gap_s",
        "The same measure without a join (s)": "calm_gap_s",
        "Normal step (s)": "step_s",
        "Until the new worker trains (s)": "active_after_s",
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
            "Ring mode (peak PSS, GB)": f"{ring:.2f}",
            "DDP (peak PSS, GB)": f"{ddp:.2f}",
            "reknit / DDP": f"{ring / ddp:.2f}",
        }


def throughput(report: Report) -> Rows:
    for model, settings in report["models"].items():
        for workers, result in settings["slots_are_workers"].items():
            rates = [(entry["reknit"][0], entry["ddp"][0]) for entry in result["rounds"]]
            yield {
                "Model": _name(model),
                "Workers": workers,
                "reknit (samples per second)": spread((ring for ring, _ in rates), 1),
                "DDP (samples per second)": spread((ddp for _, ddp in rates), 1),
                "reknit / DDP": spread(ring / ddp for ring, ddp in rates),
            }


def reduction(report: Report) -> Rows:
    training = report["training"]
    for job, ratios in training["ratios_by_round"].items():
        baseline = training.get("baselines", {}).get(job, "ddp")
        yield {
            f"At {report['mbit']:g} Mbit/s": _name(job),
            "Median steps per second": f"{training['steps_per_s'][job]:.2f}",
            "The same for DDP": f"{training['steps_per_s'][baseline]:.2f}",
            "reknit / DDP": spread(ratios),
        }


def diloco(report: Report) -> Rows:
    names = {
        "reknit": "DiLoCo in ring mode",
        "ddp": "DDP",
        "ddp_accumulated": "DDP with accumulation",
        "torchft": f"torchft's DiLoCo ({report['torchft']})",
    }
    heading = f"{report['batches_per_worker']} batches per worker at {report['mbit']:g} Mbit/s"
    for system, runs in report["runs"].items():
        yield {
            heading: names[system],
            "Batches per sum": str(runs[0]["batches_per_sum"]),
            "Sent by both workers (MB)": spread((run["sent_mb"] for run in runs), 1),
            "Training time (s)": spread((run["seconds"] for run in runs), 0),
            "Held-out loss": spread((run["held_out_loss"] for run in runs), 3),
        }


def heartbeats(report: Report) -> Rows:
    cells = {"Workers": f"{report['workers']:,}"}
    for who, key in (("the first", "first_ms"), ("half", "p50_ms"), ("99%", "p99_ms")):
        times = [event[key] for event in report["events"]]
        cells[f"From an exit to the delivery to {who} (ms)"] = spread(times, 0)
    yield cells


def scale(report: list[Report]) -> Rows:
    for row in report:
        if not row["extrapolated"]:
            value = row["value"]
            yield {
                "Cost": row["cost"],
                "Value": f"{value:,.0f}" if value >= 100 else f"{value:.3g}",
            }


def failover(report: Report) -> Rows:
    faults = {"kill": "Kill", "notice": "Notice", "silent": "Silent loss"}
    victims = {"host": "the host", "other": "another node"}
    outcomes = {"failed": "fails", "stalled": f"no step in {report['cap']:g} s"}
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for case in report["cases"]:
        fault, victim = case["fault"], case["victim"]
        row = rows.setdefault((victim, fault), {"Fault": faults[fault], "Node": victims[victim]})
        row[_name(case["system"])] = outcomes.get(case["outcome"]) or f"{case['pause']:.1f} s"
    yield from rows.values()


def whole_job(report: Report) -> Rows:
    measures = {
        "start_s": ("Start (s)", 1),
        "training_s": ("In `train()` (s)", 1),
        "after_training_s": ("After `train()` (s)", 1),
        "exit_s": ("Exit (s)", 1),
        "command_s": ("Whole command (s)", 1),
        "loaded_samples": ("Loaded samples", 0),
    }
    for case in report["cases"]:
        title = case["title"]
        if "round_trip_ms" in case:
            title += f", with a round trip of {case['round_trip_ms']:.1f} ms"
        row = {"reknit / torchrun": title}
        for key, (heading, digits) in measures.items():
            own, peer = case["reknit"][key], case["torchrun"][key]
            row[heading] = f"{own:,.{digits}f} / {peer:,.{digits}f} = {own / peer:.2f}"
        yield row


def soak(report: Report) -> Rows:
    yield {
        "Mode": report["mode"],
        "Seed": str(report["seed"]),
        "Faults": str(report["faults"]),
        **({"Takeovers": str(report["takeovers"])} if report.get("takeovers") else {}),
        "Identical weights": _yes_or_no(report["identical"]),
        "Each sample once": _yes_or_no(report["samples_once"]),
        "Stalls": str(report["stalls"]),
        "Memory growth (MB)": spread([report["rss_growth_mb"]], 1),
        "All checks passed": _yes_or_no(not report["misses"]),
    }


def soak_unattended(report: Report) -> Rows:
    def growth(*keys: str, digits: int = 0) -> str:
        values = [report[key] for key in keys]
        return "not measured" if None in values else f"{max(values):,.{digits}f}"

    has_replaced_node = report["only_broken_node_left"] and report["spare_took_over"]
    results = {
        "Minutes": f"{report['seconds'] / 60:.0f}",
        "Steps": f"{report['steps']:,}",
        "Faults": str(report["faults"]),
        "Restarts": str(report["restarts"]),
        "The spare replaced the broken node, and no other node was blamed": _yes_or_no(
            has_replaced_node
        ),
        "Weights identical to torchrun's after every step": _yes_or_no(report["identical"]),
        "Longest life of a rank (minutes)": f"{report['longest_rank_seconds'] / 60:.0f}",
        "Largest growth of a process's memory (MB)": growth("rss_growth_mb", digits=1),
        "Largest growth of its descriptors": growth("fd_growth"),
        "Largest growth of its threads": growth("thread_growth"),
        "Largest growth of a directory (files)": growth("file_growth", "checkpoint_file_growth"),
        "Largest growth of a directory (kB)": growth("file_growth_kb", "checkpoint_growth_kb"),
        "History for each fault or checkpoint (kB)": growth("history_kb_per_incident"),
        "All checks passed": _yes_or_no(not report["misses"]),
    }
    for measure, value in results.items():
        yield {f"Unattended job with seed {report['seed']}": measure, "Result": value}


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
        yield {"Fault": result["title"], **cells}


def markdown(rows: Iterable[dict[str, str]]) -> str:
    """Format rows as a Markdown table."""
    rows = list(rows)
    headings = list(dict.fromkeys(heading for row in rows for heading in row))
    lines = [headings, ["---"] * len(headings)]
    lines += [[row.get(heading, "not measured") for heading in headings] for row in rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
