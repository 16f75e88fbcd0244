"""With `--accelerate-config`, the ranks have the environment of `accelerate launch`."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from harness.clusters import free_ports
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import require

DEFAULT_FILE = "accelerate/default_config.yaml"  # Relative to HF_HOME.
SCRIPT = """
import json, os, pathlib, sys
if sys.argv[1] == "restarted" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(1)
prefixes = "ACCELERATE_", "FSDP_", "PARALLELISM_", "NCCL_", "OMP_"
prefixes += "KMP_AFFINITY", "CUDA_VISIBLE", "WORLD_SIZE"
variables = {"WORLD_SIZE": "1"}
variables |= {name: value for name, value in os.environ.items() if name.startswith(prefixes)}
pathlib.Path(f"{sys.argv[1]}-{os.environ.get('RANK', 0)}").write_text(json.dumps(variables))
"""
CONFIGS = {
    "single": "distributed_type: 'NO'\nuse_cpu: true\ndynamo_config: {dynamo_backend: EAGER}",
    "fsdp": (
        "distributed_type: FSDP\nnum_processes: 2\n"
        "fsdp_config: {fsdp_version: 2, fsdp_offload_params: true}"
    ),
    "deepspeed": "distributed_type: DEEPSPEED\nnum_processes: 2\ndeepspeed_config: {zero_stage: 3}",
}


def configure(sandbox: Sandbox, config: str) -> None:
    sandbox.script("train.py", SCRIPT)
    sandbox.env |= {
        "HF_HOME": str(sandbox.directory),
        "DS_ACCELERATOR": "cpu",
        "OMP_NUM_THREADS": "1",
    }
    path = sandbox.directory / DEFAULT_FILE
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"mixed_precision: bf16\n{config}\n")


def environments(sandbox: Sandbox, name: str) -> list[dict[str, str]]:
    return [json.loads(path.read_text()) for path in sorted(sandbox.directory.glob(f"{name}-*"))]


def under_accelerate(sandbox: Sandbox) -> list[dict[str, str]]:
    command = [
        sys.executable,
        "-m",
        "accelerate.commands.launch",
        "--main_process_port=0",
        "train.py",
        "expected",
    ]
    subprocess.run(command, cwd=sandbox.directory, env=sandbox.env, check=True, timeout=TIMEOUT)
    expected = environments(sandbox, "expected")
    assert expected[0]["ACCELERATE_MIXED_PRECISION"] == "bf16"
    return expected


@pytest.mark.parametrize("name", ["single", "deepspeed"])
def test_default_file_gives_the_environment_of_accelerate(sandbox: Sandbox, name: str) -> None:
    if name == "deepspeed":
        require(name)
    configure(sandbox, CONFIGS[name])
    sandbox.call("run", "--accelerate-config=default", "train.py", "actual")
    assert environments(sandbox, "actual") == under_accelerate(sandbox)


def test_restarted_ranks_of_two_nodes_have_the_fsdp_settings(sandbox: Sandbox) -> None:
    configure(sandbox, CONFIGS["fsdp"])
    expected = under_accelerate(sandbox)
    configure(sandbox, CONFIGS["fsdp"] + "\nnum_machines: 2")
    [port] = free_ports(1)
    flags = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}"]
    flags += ["--max-restarts=1", f"--accelerate-config={sandbox.directory / DEFAULT_FILE}"]
    for node in [sandbox.start("run", *flags, "train.py", "restarted") for _ in range(2)]:
        assert node.wait() == 0, node.shown
    assert environments(sandbox, "restarted") == expected


def test_json_file_may_start_with_a_byte_order_mark(sandbox: Sandbox) -> None:
    configure(sandbox, "")
    config = '{"distributed_type": "NO", "use_cpu": true, "mixed_precision": "bf16"}'
    (sandbox.directory / "config.json").write_text(config, encoding="utf-8-sig")
    sandbox.call("run", "--accelerate-config=config.json", "train.py", "actual")
    assert environments(sandbox, "actual")[0]["ACCELERATE_MIXED_PRECISION"] == "bf16"


def test_default_file_is_ignored_with_a_notice(sandbox: Sandbox) -> None:
    configure(sandbox, CONFIGS["fsdp"])
    assert "--accelerate-config default" in sandbox.call("run", "train.py", "actual").shown
    [actual] = environments(sandbox, "actual")
    assert "ACCELERATE_MIXED_PRECISION" not in actual
    assert (
        "Accelerate"
        not in sandbox.call("run", "--accelerate-config=none", "train.py", "actual").shown
    )


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("num_machines: 2", "--nnodes is not set"),
        ("", "does not set num_processes"),
        ("typo: 1", "unknown keys"),
        ("num_processes: 2.0", "num_processes must be an integer"),
        ("distributed_type:", "distributed_type must have a value"),
        ("fsdp_config:\n\tfsdp_version: 2", "found character '\\t'"),
        ("num_processes: 100000", "nproc_per_node must be an integer from 1 to 1024"),
    ],
)
def test_unusable_file_is_rejected(sandbox: Sandbox, line: str, cause: str) -> None:
    configure(sandbox, f"distributed_type: MULTI_GPU\n{line}")
    assert cause in sandbox.call("run", "--accelerate-config=default", "train.py", code=2).shown
