"""The files under infra/ are consistent with each other, and the programs that read them accept
them.
"""

from __future__ import annotations

import inspect
import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import typer
import yaml

from reknit.cli.app import application
from reknit.config.resolve import INTERNAL_ENV, resolve
from reknit.config.settings import SETTINGS, env_names
from reknit.deploy import broker_lookup
from reknit.deploy.service_health import SERVICES
from reknit.services.monitor.metrics import STATES
from reknit.services.monitor.providers import Kubernetes
from support.documentation import documented_metrics

INFRA = Path(__file__).parents[3] / "infra"
KNOWN_ENV = {name for setting in SETTINGS for name in env_names(setting)} | set(INTERNAL_ENV)
THIRD_PARTY_ENV = {"REKNIT_NATS_PASSWORD", "REKNIT_NATS_SYSTEM_PASSWORD", "REKNIT_NATS_STORE"}
THIRD_PARTY_ENV |= {"REKNIT_NATS_NAME", "REKNIT_NATS_ROUTE_PASSWORD", "REKNIT_GRAFANA_PASSWORD"}
"""Variables that the broker and Grafana read."""


def load(name: str) -> Any:
    return yaml.safe_load((INFRA / name).read_text())


def documents() -> Iterator[dict[str, Any]]:
    for file in load("kustomization.yaml")["resources"]:
        yield from yaml.safe_load_all((INFRA / file).read_text())


def of_kind(kind: str) -> dict[str, dict[str, Any]]:
    return {d["metadata"]["name"]: d for d in documents() if d["kind"] == kind}


def pod_of(document: dict[str, Any]) -> dict[str, Any]:
    return document["spec"]["template"]["spec"]


# Everything


def test_files_use_only_known_environment_variables() -> None:
    # systemd expands these into command lines.
    systemd_variables = {"REKNIT_SCRIPT", "REKNIT_UP_FLAGS"}
    for file in filter(Path.is_file, INFRA.rglob("*")):
        named = set(re.findall(r"\bREKNIT_[A-Z_]+[A-Z]\b", file.read_text(errors="replace")))
        assert named <= KNOWN_ENV | THIRD_PARTY_ENV | systemd_variables, file


# Compose


def test_compose_runs_every_service_once_with_a_valid_endpoint() -> None:
    services = load("compose.yaml")["services"]
    assert {s for s in services if "reknit.services" in str(services[s].get("command"))} == set(
        SERVICES
    )
    for name in SERVICES:
        assert services[name]["command"] == [f"reknit.services.{name}"]
        assert services[name]["entrypoint"] == ["python", "-P", "-m"]
        text = re.sub(
            r"\$\{(\w+):\?[^}]*\}", r"\1", services[name]["environment"]["REKNIT_ENDPOINT"]
        )
        endpoint = json.loads(text)
        assert endpoint["url"] == "nats://nats:4222"
        assert (endpoint["user"], endpoint["system_user"]) == ("reknit", "system")


def test_compose_mounts_files_that_exist_and_volumes_that_are_declared() -> None:
    compose = load("compose.yaml")
    for service in compose["services"].values():
        for volume in service.get("volumes", []):
            if isinstance(volume, str):  # The long syntax mounts the user's checkpoint directory.
                source = volume.split(":")[0]
                assert source in compose["volumes"] or (INFRA / source).is_file(), volume
        for needed in service.get("depends_on", {}):
            assert "healthcheck" in compose["services"][needed]


def test_compose_uses_the_variables_of_the_example_file() -> None:
    listed = set(re.findall(r"^(\w+)=", (INFRA / ".env.example").read_text(), re.MULTILINE))
    used = set(re.findall(r"\$\{(\w+)", (INFRA / "compose.yaml").read_text()))
    assert used == listed


def test_compose_publishes_only_the_broker_beyond_loopback_by_default() -> None:
    services = load("compose.yaml")["services"].values()
    ports = [port for service in services for port in service.get("ports", [])]
    assert [port for port in ports if ":-127.0.0.1}:" not in port] == ["4222:4222"]


@pytest.mark.parametrize(
    ("docker", "message"),
    [
        (None, "Docker is not installed"),
        ('[ "$1" != compose ]', "Docker Compose is not installed"),
        ("echo 2.9.0", "needs Docker Compose 2.24.4 or later, but found 2.9.0"),
        ('[ "$1" = compose ] && echo v5.0.1', "failed to connect to Docker"),
    ],
)
def test_demo_names_the_missing_prerequisite(
    tmp_path: Path, docker: str | None, message: str
) -> None:
    for program in ("bash", "dirname", "sort"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    if docker:
        (tmp_path / "docker").write_text(f"#!/bin/sh\n{docker}\n")
        (tmp_path / "docker").chmod(0o755)
    result = subprocess.run(
        [INFRA / "demo.sh"], env={"PATH": tmp_path}, check=False, capture_output=True, text=True
    )
    assert result.returncode == 1
    assert message in result.stderr


def test_prometheus_scrapes_the_port_of_the_monitor() -> None:
    monitor = load("compose.yaml")["services"]["monitor"]
    config = load("prometheus/prometheus.yml")
    (target,) = config["scrape_configs"][0]["static_configs"][0]["targets"]
    assert target == f"monitor:{monitor['environment']['REKNIT_MONITOR_PORT']}"
    assert monitor["ports"][0].endswith(f":{target.split(':')[1]}")
    assert all((INFRA / "prometheus" / file).is_file() for file in config["rule_files"])


def test_alert_rules_and_dashboard_use_existing_metrics_and_states() -> None:
    """A test of the monitor checks that the reference page lists the metrics of a real scrape."""
    families = documented_metrics()
    dashboard = (INFRA / "grafana" / "dashboard.json").read_text()
    assert {
        re.sub("_(bucket|sum|count)$", "", name) for name in re.findall(r"reknit_\w+", dashboard)
    } <= families
    rules = [rule for group in load("prometheus/alerts.yml")["groups"] for rule in group["rules"]]
    assert len({rule["alert"] for rule in rules}) == len(rules)
    for rule in rules:
        assert {
            re.sub("_bucket$", "", name) for name in re.findall(r"reknit_\w+", rule["expr"])
        } <= families
        for states in re.findall(r'state=~?"([^"]+)"', rule["expr"]):
            assert set(states.split("|")) <= set(STATES)


# Kubernetes


def test_kubernetes_selectors_find_their_pods() -> None:
    for document in documents():
        if document["kind"] in {"Deployment", "StatefulSet"}:
            labels = document["spec"]["template"]["metadata"]["labels"]
            assert document["spec"]["selector"]["matchLabels"].items() <= labels.items()
    pods = [
        d["spec"]["template"]["metadata"]["labels"]
        for d in documents()
        if "template" in d.get("spec", {})
    ]
    for service in of_kind("Service").values():
        assert any(service["spec"]["selector"].items() <= labels.items() for labels in pods)


def test_kubernetes_pods_receive_no_variables_of_services() -> None:
    for file in (INFRA / "kubernetes").glob("*.yaml"):
        text = file.read_text()
        assert text.count(" enableServiceLinks: false") == text.count(" containers:"), file


def test_kubernetes_mounts_are_volumes_and_claims_exist() -> None:
    for document in documents():
        if "template" not in document.get("spec", {}):
            continue
        pod = pod_of(document)
        volumes = {v["name"]: v for v in pod.get("volumes", [])}
        templates = {
            t["metadata"]["name"] for t in document["spec"].get("volumeClaimTemplates", [])
        }
        for container in pod["containers"]:
            assert {m["name"] for m in container.get("volumeMounts", [])} <= set(
                volumes
            ) | templates
        for volume in volumes.values():
            claim = volume.get("persistentVolumeClaim", {}).get("claimName")
            assert claim is None or claim in of_kind("PersistentVolumeClaim")


def test_kubernetes_runs_every_service_with_a_valid_endpoint() -> None:
    deployments = of_kind("Deployment")
    assert set(deployments) == set(SERVICES)
    for name, deployment in deployments.items():
        (container,) = pod_of(deployment)["containers"]
        assert container["command"][-1] == f"reknit.services.{name}"
        env = {e["name"]: e for e in container["env"]}
        order = [e["name"] for e in container["env"]]
        text = env["REKNIT_ENDPOINT"]["value"]
        for used in re.findall(r"\$\((\w+)\)", text):
            assert order.index(used) < order.index("REKNIT_ENDPOINT"), (
                "Kubernetes fills in earlier variables only"
            )
        endpoint = json.loads(text)
        assert (
            endpoint["url"]
            == f"nats://nats:{of_kind('Service')['nats']['spec']['ports'][0]['port']}"
        )


def test_kubernetes_workers_are_started_with_flags_that_exist() -> None:
    (container,) = pod_of(of_kind("Job")["digits"])["containers"]
    args = container["args"]
    assert args[0] == "run"
    script = next(i for i, arg in enumerate(args) if i and not arg.startswith("--"))
    assert (INFRA.parent / Path(args[script]).relative_to("/app")).is_file()
    flags = [arg.partition("=")[0].removeprefix("--").replace("-", "_") for arg in args[1:script]]
    assert set(flags) <= set(SETTINGS)
    # Set in every indexed Job.
    env = {e["name"] for e in container["env"]} | {"JOB_COMPLETION_INDEX"}
    assert set(re.findall(r"\$\((\w+)\)", " ".join(args))) <= env
    mounts = {m["name"]: m["mountPath"] for m in container["volumeMounts"]}
    checkpoints = next(a.split("=")[1] for a in args if a.startswith("--checkpoint-dir"))
    (service,) = pod_of(of_kind("Deployment")["checkpoint"])["containers"]
    assert mounts["checkpoints"] == checkpoints == service["volumeMounts"][0]["mountPath"]


def test_kubernetes_manifests_match_the_schema() -> None:
    for document in documents():
        kubernetes_validate.validate(document, "1.34", strict=True)


def test_scaling_role_grants_only_what_the_provider_uses() -> None:
    account, role, binding = yaml.safe_load_all((INFRA / "kubernetes" / "scaling.yaml").read_text())
    for document in (account, role, binding):
        kubernetes_validate.validate(document, "1.34", strict=True)
    assert binding["roleRef"]["name"] == role["metadata"]["name"]
    assert binding["subjects"][0]["name"] == account["metadata"]["name"]
    code = inspect.getsource(Kubernetes)
    for rule in role["rules"]:
        (group,), (resource,) = rule["apiGroups"], rule["resources"]
        assert (
            f"/apis/{group}/v1/namespaces/{{self._namespace}}/{resource.partition('/')[0]}/{{name}}"
            in code
        )
        assert rule["verbs"] == ["patch"]


POD_FIELDS = {
    "metadata.labels['app']": "digits",
    "metadata.labels['batch.kubernetes.io/controller-uid']": "c0cb589e-76e6-41d1-9b40-d16588d8c502",
    "metadata.labels['batch.kubernetes.io/job-completion-index']": "3",
    "metadata.labels['batch.kubernetes.io/job-name']": "digits",
    "spec.nodeName": "gpu-7",
    "metadata.name": "digits-3-9slzs",
    "status.podIP": "10.0.0.7",
}
"""Values that Kubernetes 1.34 assigned to a pod of this Job."""


def test_kubernetes_pod_receives_its_run_id_name_and_address() -> None:
    (container,) = pod_of(of_kind("Job")["digits"])["containers"]
    env = {"NATS_PASSWORD": "pw"}
    env |= {e["name"]: POD_FIELDS[at] for e in container["env"] if (at := _field(e))}
    env["JOB_COMPLETION_INDEX"] = POD_FIELDS[
        "metadata.labels['batch.kubernetes.io/job-completion-index']"
    ]
    args = [re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], arg) for arg in container["args"]]
    assert "--node=digits-3" in args, "a replacement pod must get the same name"
    assert "--host=10.0.0.7" in args
    assert (
        env["REKNIT_RUN_ID"] == POD_FIELDS["metadata.labels['batch.kubernetes.io/controller-uid']"]
    )


def _field(entry: dict[str, Any]) -> str:
    return str(entry.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", ""))


def test_kubernetes_volume_is_writable_by_the_user_of_the_image() -> None:
    (user,) = re.findall(r"useradd .*--uid (\d+)", (INFRA / "Dockerfile").read_text())
    pods = [pod_of(of_kind("Job")["digits"]), pod_of(of_kind("Deployment")["checkpoint"])]
    assert {pod["securityContext"]["fsGroup"] for pod in pods} == {int(user)}
    mounting = [pod_of(d) for d in documents() if "persistentVolumeClaim" in str(d)]
    assert mounting == pods[::-1], "no other pod mounts the volume"


def test_kubernetes_disruption_budget_matches_nnodes() -> None:
    (container,) = pod_of(of_kind("Job")["digits"])["containers"]
    (minimum, most) = next(
        a.partition("=")[2] for a in container["args"] if a.startswith("--nnodes")
    ).split(":")
    budget = of_kind("PodDisruptionBudget")["digits"]["spec"]
    assert budget["minAvailable"] == int(minimum)
    assert (
        budget["selector"]["matchLabels"]
        == of_kind("Job")["digits"]["spec"]["template"]["metadata"]["labels"]
    )
    job = of_kind("Job")["digits"]["spec"]
    assert job["completions"] == job["parallelism"] == int(most)


@pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl is not installed")
def test_kustomize_builds_all_manifests() -> None:
    made = subprocess.run(
        ["kubectl", "kustomize", INFRA], check=False, capture_output=True, text=True
    )
    assert made.returncode == 0, made.stderr
    kinds = [d["kind"] for d in yaml.safe_load_all(made.stdout)]
    assert sorted(kinds) == sorted([*(d["kind"] for d in documents()), "ConfigMap"])


# Reduction servers

DEFAULT_GRACE = SETTINGS["grace"].default


def service_flags() -> set[str]:
    cli: Any = typer.main.get_command(application())
    return {flag for parameter in cli.commands["service"].params for flag in parameter.opts}


def flags_of(container: dict[str, Any]) -> dict[str, str]:
    return dict(
        arg.split("=", 1) for arg in container["args"] if arg.startswith("--") and "=" in arg
    )


def reduction_deployment() -> dict[str, Any]:
    priority, deployment = yaml.safe_load_all((INFRA / "kubernetes" / "reduction.yaml").read_text())
    assert pod_of(deployment)["priorityClassName"] == priority["metadata"]["name"]
    return deployment


def test_kubernetes_reduction_servers_are_optional_and_match_the_schema() -> None:
    assert "  # - kubernetes/reduction.yaml\n" in (INFRA / "kustomization.yaml").read_text()
    deployment = reduction_deployment()
    kubernetes_validate.validate(deployment, "1.34", strict=True)
    assert (
        deployment["spec"]["selector"]["matchLabels"]
        == deployment["spec"]["template"]["metadata"]["labels"]
    )
    assert pod_of(deployment)["terminationGracePeriodSeconds"] > DEFAULT_GRACE


def test_kubernetes_reduction_servers_use_the_job_broker_and_secret_of_the_workers() -> None:
    servers, workers = pod_of(reduction_deployment()), pod_of(of_kind("Job")["digits"])
    (server,), (node,) = servers["containers"], workers["containers"]
    assert [*server["command"], *server["args"][:2]] == ["reknit", "service", "reduction"]
    assert set(flags_of(server)) <= service_flags()
    for flag in ("--job", "--host", "--secret-file"):
        assert flags_of(server)[flag] == flags_of(node)[flag]
    shared = {"NATS_PASSWORD", "REKNIT_NATS", "POD_IP"}
    assert [e for e in server["env"] if e["name"] in shared] == [
        e for e in node["env"] if e["name"] in shared
    ]
    assert set(re.findall(r"\$\((\w+)\)", " ".join(server["args"]))) <= {
        e["name"] for e in server["env"]
    }
    assert server["volumeMounts"] == [m for m in node["volumeMounts"] if m["name"] != "checkpoints"]
    assert servers["volumes"] == [v for v in workers["volumes"] if v["name"] != "checkpoints"]


def test_kubernetes_reduction_servers_avoid_the_machines_of_workers_and_other_servers() -> None:
    servers, workers = reduction_deployment(), of_kind("Job")["digits"]
    (rule,) = pod_of(servers)["affinity"]["podAntiAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    (expression,) = rule["labelSelector"]["matchExpressions"]
    labels = {
        d["spec"]["template"]["metadata"]["labels"][expression["key"]] for d in (servers, workers)
    }
    assert len(labels) == 2, "the disruption budget of the workers must not count the servers"
    assert set(expression["values"]) == labels


def test_compose_reduction_server_is_optional_and_reachable() -> None:
    server = load("compose.yaml")["services"]["reduction"]
    assert server["profiles"]
    assert server["network_mode"] == "host"
    assert server["command"] == ["service", "reduction"]
    assert float(server["stop_grace_period"].removesuffix("s")) > DEFAULT_GRACE
    required = set(re.findall(r"\$\{(\w+):\?", str(server)))
    assert required == {"REKNIT_NATS_PASSWORD"}, (
        "Compose would require other variables even without the profile"
    )


def test_compose_reduction_server_receives_its_job_broker_and_secret(tmp_path: Path) -> None:
    values = {
        "REKNIT_NATS_PASSWORD": "pw",
        "CONTROL_HOST": "control",
        "REKNIT_JOB": "digits",
        "REKNIT_SECRET": "s3",
    }
    env = {
        name: re.sub(r"\$\{(\w+)[^}]*\}", lambda found: values[found[1]], text)
        for name, text in load("compose.yaml")["services"]["reduction"]["environment"].items()
    }
    settings = resolve({}, env, tmp_path)
    endpoint = broker_lookup.parse_endpoint(settings.control.nats)
    assert (endpoint.url, endpoint.user, endpoint.password) == (
        "nats://control:4222",
        "reknit",
        "pw",
    )
    assert (settings.job.job, settings.control.secret) == ("digits", "s3")


def test_slurm_reduction_server_uses_the_broker_of_the_elastic_nodes() -> None:
    file = INFRA / "slurm" / "reduction.sbatch"
    subprocess.run(["bash", "-n", file], check=True)
    (export,) = re.findall(r"^export .*$", file.read_text(), re.MULTILINE)
    assert export.startswith("export REKNIT_NATS=")
    assert export in (INFRA / "slurm" / "elastic.sbatch").read_text().splitlines()
    (arguments,) = re.findall(
        r"^srun .* reknit service reduction (.*)$", file.read_text(), re.MULTILINE
    )
    assert set(re.findall(r"--[\w-]+", arguments)) <= service_flags()


# SkyPilot


def test_skypilot_job_has_a_lasting_secret_and_valid_flags() -> None:
    task = load("skypilot/spot.yaml")
    assert task["resources"]["use_spot"]
    assert task["secrets"] == {"REKNIT_SECRET": None}
    words = shlex.split(task["run"].replace("\\\n", "").partition("reknit run")[2])
    assert {word[1:] for word in words if word.startswith("$")} == task["envs"].keys()
    cli: Any = typer.main.get_command(application())
    flags = {flag for parameter in cli.commands["run"].params for flag in parameter.opts}
    (script,) = (word for word in words if word.endswith(".py"))
    assert {word for word in words[: words.index(script)] if word.startswith("--")} <= flags
    assert (INFRA.parent / script).is_file()


# Systemd


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    units = []
    for file in (INFRA / "systemd").iterdir():
        unit = tmp_path / file.name
        unit.write_text(
            file.read_text().replace("/opt/reknit/bin/reknit", str(shutil.which("true")))
        )
        units.append(str(unit))
    result = subprocess.run(
        ["systemd-analyze", "verify", *units], check=False, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert not result.stderr.strip()


def test_systemd_units_stop_the_launcher_gracefully() -> None:
    for file in (INFRA / "systemd").iterdir():
        unit = file.read_text()
        assert "KillMode=mixed" in unit
        assert int(re.findall(r"TimeoutStopSec=(\d+)", unit)[0]) >= 30


# Image


def test_dockerfile_copies_all_inputs_of_the_wheel() -> None:
    text = (INFRA / "Dockerfile").read_text()
    copied = {
        word
        for line in re.findall(r"^COPY (?!--from)(.+)$", text, re.MULTILINE)
        for word in line.split()[:-1]
    }
    needed = {
        "pyproject.toml",
        "constraints.txt",
        "README.md",
        "LICENSE",
        "src",
        "services",
        "worker",
    }
    assert copied == needed | {"examples"}
    assert all((INFRA.parent / name).exists() for name in copied)


# Monitoring


@pytest.mark.skipif(
    not shutil.which("promtool"), reason="promtool is not installed (apt install prometheus)"
)
def test_promtool_accepts_the_rules_and_the_configuration() -> None:
    for args in (["check", "config", "prometheus.yml"], ["test", "rules", "alerts.test.yml"]):
        subprocess.run(["promtool", *args], cwd=INFRA / "prometheus", check=True)


def test_grafana_panels_do_not_overlap() -> None:
    panels = json.loads((INFRA / "grafana" / "dashboard.json").read_text())["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        at = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert len({panel["id"] for panel in panels}) == len(panels)
