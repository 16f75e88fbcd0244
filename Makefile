# Each target installs what it needs, so it works on a machine that has only Python (3.11 to 3.14) and make.

# The first usable interpreter is chosen. To change it later, run `make clean` and then `make setup PYTHON=…`.
PYTHON ?= python3.14 python3.13 python3.12 python3.11 python3
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
STAMP  := $(VENV)/.stamp
CPU_TORCH := https://download.pytorch.org/whl/cpu

.PHONY: help setup demo demo-stack test test-slow test-all test-gpu test-cuda test-nccl2 test-frameworks test-stores test-tensorflow test-schedulers test-docker test-wheel test-versions lint format reference docs screenshot trace-screenshot bench bench-peers soak coverage fuzz lock audit dist sbom clean
.DEFAULT_GOAL := help

help:  ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(STAMP)  ## Create .venv and install reknit in editable mode, with the test dependencies

# The stamp files are written last, so that an interrupted installation is repeated. The demo does not install the test
# dependencies, such as Lightning and datasets, which take much longer.
$(STAMP): $(READY)
	@rm -f $@
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[dev,examples]'
	@touch $@

$(READY): pyproject.toml constraints.txt
	@rm -f $@
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || { $(new-venv); }
	@echo "Installing into $(VENV). This takes a few minutes the first time, because torch is large."
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[examples,transformers]'
	@# pip does not compile an editable install, so with PYTHONDONTWRITEBYTECODE every process would compile it again.
	@$(BIN)/python -m compileall -q src services worker
	@$(BIN)/python -c "import torch; print('torch', torch.__version__, \
		'with a GPU' if torch.cuda.is_available() else 'for CPUs' if not torch.version.cuda else 'for CUDA, but no GPU was found. For a much smaller build, \
	run make clean and then PIP_EXTRA_INDEX_URL=$(CPU_TORCH) make setup')"
	@touch $@

# Each interpreter is run to check it. A version manager's `python3.13` may be a stub for a version that is not installed,
# and Debian's Python may lack ensurepip, which a new environment needs.
define new-venv
lacking=; \
for python in $(PYTHON); do \
	version=$$($$python -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null); \
	case "$$version" in 3.11|3.12|3.13|3.14) ;; *) continue ;; esac; \
	if $$python -c 'import ensurepip, venv' 2>/dev/null; then exec $$python -m venv --clear $(VENV); fi; \
	lacking="$${lacking:-$$version}"; \
done; \
if [ "$$lacking" ]; then echo "Python $$lacking has no venv. On Debian and Ubuntu: apt install python$$lacking-venv"; \
else echo "No Python from 3.11 to 3.14 among: $(PYTHON). To use a different one: make setup PYTHON=/path/to/python3"; fi >&2; \
exit 1
endef

demo: $(READY)  ## Survive a kill in ring mode, and a kill and a NaN in restart mode
	@$(BIN)/python examples/demo/ring_mode.py
	@$(BIN)/python examples/demo/restart_mode.py

demo-stack:  ## With only Docker, run the services, Jaeger and three nodes, and kill a node
	@infra/demo.sh

# `python -m pytest` would add this directory to sys.path, and make services/ and worker/ importable under a second name.
# Whole files are distributed among the CPUs, because the tests of a file can share a broker or a job.
BY_FILE := -n auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder
test: setup  ## Run the tests, without those marked slow
	$(BIN)/pytest $(BY_FILE)

test-slow: setup  ## Run only the tests marked slow, except those of test-schedulers
	$(BIN)/pytest -m 'slow and not scheduler'

# The slow tests spend much of their time waiting for timers, so more of them are needed to keep the CPUs busy.
test-all: setup  ## Run all tests, including the slow ones, except those of test-schedulers
	$(BIN)/pytest -m 'not scheduler' $(BY_FILE) --workers-per-cpu 2

# Only the files with GPU tests are collected, because importing all tests takes long.
GPU_TESTS ?= $(sort $(shell grep -rlF --include='test_*.py' pytest.mark.gpu tests))
GPU_REPORT := build/gpu-report.txt
# With GPU_PYTHON, nothing is installed, and the tests use the torch and the reknit of that interpreter.
GPU_PYTHON ?= $(BIN)/python
test-gpu: $(if $(filter file,$(origin GPU_PYTHON)),setup)  ## Run the tests marked gpu on this machine's GPUs, of which one is enough
	@$(GPU_PYTHON) -c 'import sys, torch; sys.exit(not torch.cuda.is_available())' || \
		{ echo "These tests need a GPU and a CUDA build of torch. Without a GPU, run make test-cuda." >&2; exit 1; }
	@mkdir -p $(dir $(GPU_REPORT))
	@{ $(GPU_PYTHON) -P -m reknit.cli --version; $(GPU_PYTHON) -m torch.utils.collect_env; } > $(GPU_REPORT)
	@echo "$(GPU_REPORT) receives each result at once. Attach it to an issue if a test fails."
	$(GPU_PYTHON) -P -m pytest -m 'gpu and not emulated' --report=$(abspath $(GPU_REPORT)) \
		-n auto --maxprocesses 10 --dist loadgroup $(GPU_TESTS)

# TensorFlow gets a separate environment, because it restricts the versions of packages that reknit also uses.
TENSORFLOW := build/tensorflow
$(TENSORFLOW)/.ready: | $(READY)
	$(BIN)/python -m venv $(TENSORFLOW)
	$(TENSORFLOW)/bin/python -m pip install -q tensorflow-cpu==2.22.0
	@touch $@

test-tensorflow: setup $(TENSORFLOW)/.ready  ## Install tensorflow-cpu under build/ and test --tf-config with it
	TENSORFLOW_PYTHON="$(CURDIR)/$(TENSORFLOW)/bin/python" $(BIN)/pytest -m slow tests/e2e/restart/test_tensorflow.py

# This environment sees the packages of .venv, so torch is not installed again. DeepSpeed's build imports torch.
# litdata needs torchvision only for images. Its CUDA build fails to import with a CPU build of torch.
FRAMEWORKS := build/frameworks
PURELIB := import sysconfig; print(sysconfig.get_path("purelib"))
share-packages = echo "import site; site.addsitedir('$$($(BIN)/python -c '$(PURELIB)')')" \
	> "$$($(1)/bin/python -c '$(PURELIB)')/base.pth"
$(FRAMEWORKS)/.ready: tests/e2e/frameworks/requirements.txt $(STAMP)
	$(BIN)/python -m venv --clear --without-pip $(FRAMEWORKS)
	$(call share-packages,$(FRAMEWORKS))
	$(FRAMEWORKS)/bin/python -m pip install -q --disable-pip-version-check --no-build-isolation -c constraints.txt -r $<
	$(FRAMEWORKS)/bin/python -m pip uninstall -q -y torchvision
	@touch $@

# LLaMA-Factory needs older releases of transformers and TRL. It imports torchaudio, whose optional libraries
# fail to load with a CPU build of torch.
LLAMAFACTORY := build/llamafactory
$(LLAMAFACTORY)/.ready: tests/e2e/frameworks/requirements-llamafactory.txt $(STAMP)
	$(BIN)/python -m venv --clear --without-pip $(LLAMAFACTORY)
	$(call share-packages,$(LLAMAFACTORY))
	$(LLAMAFACTORY)/bin/python -m pip install -q --disable-pip-version-check --no-deps -r $<
	rm $(LLAMAFACTORY)/lib/python*/site-packages/torchaudio/lib/*.so
	@# LLaMA-Factory starts the torchrun on the PATH, which must use the interpreter of this environment.
	printf '#!/bin/sh\nexec python -m torch.distributed.run "$$@"\n' > $(LLAMAFACTORY)/bin/torchrun
	chmod +x $(LLAMAFACTORY)/bin/torchrun
	@touch $@

# -P keeps this directory out of sys.path. DeepSpeed looks for ninja on the PATH.
test-frameworks: $(FRAMEWORKS)/.ready $(LLAMAFACTORY)/.ready  ## Install further frameworks and tools under build/, and test all of them
	PATH="$(CURDIR)/$(FRAMEWORKS)/bin:$$PATH" $(FRAMEWORKS)/bin/python -P -m pytest \
		-m '' --no-skips $(BY_FILE) tests/e2e/frameworks \
		tests/integration/worker/integrations/test_optional_frameworks.py \
		tests/integration/worker/state/items/test_quantized.py \
		tests/integration/worker/restart/loops/test_data_order.py

# gcsfs is not in .venv, where a test needs its absence.
STORES := build/stores
$(STORES)/.ready: $(STAMP)
	$(BIN)/python -m venv --clear --without-pip $(STORES)
	$(call share-packages,$(STORES))
	$(STORES)/bin/python -m pip install -q --disable-pip-version-check -c constraints.txt gcsfs
	@touch $@

test-stores: $(STORES)/.ready  ## Install gcsfs under build/, and test it and MinIO, which must be on the PATH
	$(STORES)/bin/python -P -m pytest -m '' --no-skips \
		$(addprefix tests/integration/checkpoint/test_,conditional_writes.py store_errors.py) \
		tests/e2e/frameworks/test_output_copy.py::test_model_outlives_nodes_that_share_only_minio

# This environment sees .venv only after torch is installed, so that it gets its own copies of NVIDIA's packages.
CUDA_VENV := build/cuda
CUDA_TORCH := tests/cuda_emulator/requirements.txt
CUDA_INSTALL := $(CUDA_VENV)/bin/python -m pip install -q --disable-pip-version-check -c $(CUDA_VENV)/constraints.txt
$(CUDA_VENV)/.torch: $(CUDA_TORCH) constraints.txt | $(STAMP)
	@$(BIN)/python tests/cuda_emulator/install.py --check
	@echo "Installing the CUDA build of torch into $(CUDA_VENV). It needs about 6 GB."
	$(BIN)/python -m venv --clear $(CUDA_VENV)
	grep -v '^torch==' constraints.txt > $(CUDA_VENV)/constraints.txt
	$(CUDA_INSTALL) -r $<
	$(call share-packages,$(CUDA_VENV))
	@touch $@

$(CUDA_VENV)/.ready: tests/e2e/gpu/requirements.txt $(CUDA_VENV)/.torch
	CUDA_EMULATOR=0 CUDA_VISIBLE_DEVICES= $(CUDA_INSTALL) --no-build-isolation -r $<
	@touch $@

test-cuda: setup $(CUDA_VENV)/.ready  ## Build a CUDA emulator under build/, and run the tests marked gpu on it
	$(CUDA_VENV)/bin/python tests/cuda_emulator/install.py
	env -u CUDA_VISIBLE_DEVICES PATH="$(CURDIR)/$(CUDA_VENV)/bin:$$PATH" $(CUDA_VENV)/bin/python -P -m pytest \
		-m gpu --no-skips -n auto --maxprocesses 8 --dist loadgroup $(GPU_TESTS)

# Since torch 2.15, "nccl" selects the backend nccl2, which has a different watchdog and flight recorder.
NCCL_TESTS := $(addprefix tests/e2e/gpu/test_,broken_devices.py failed_collectives.py hangs.py queued_steps.py) \
	tests/integration/worker/ring/transports/test_devices.py
test-nccl2:  ## Run the tests of test-cuda that depend on the NCCL backend, with a newer torch
	$(MAKE) test-cuda CUDA_VENV=build/nccl2 CUDA_TORCH=tests/cuda_emulator/requirements-nccl2.txt GPU_TESTS="$(NCCL_TESTS)"

# Ray's actors import reknit, so both must be in the same environment.
$(VENV)/.ray: $(READY)
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[ray]'
	@touch $@

test-schedulers: setup $(VENV)/.ray  ## Install Ray, and test under Slurm, Ray and Kubernetes; see CONTRIBUTING.md
	$(BIN)/pytest -m scheduler --no-skips tests/e2e/infra

# Without a running Docker, tests/compose/lab.sh provides an engine below LAB_DIR, which is build/lab by default.
test-docker: setup  ## Build the image, and test demo-stack and infra/compose.yaml on a Docker engine
	$(BIN)/pytest -v tests/compose/check_stack.py

# The default of PYTHON is a list of candidates, so the interpreter of .venv is tested unless PYTHON is given.
test-wheel: setup  ## Install from a wheel and from Git in new environments of PYTHON, and follow the quickstart there
	WHEEL_PYTHON="$(if $(filter file,$(origin PYTHON)),$(BIN)/python,$(PYTHON))" $(BIN)/pytest -s tests/release/check_wheel.py

# VERSIONS selects some of the environments in tests/release/check_versions.py. They use the interpreter of .venv.
VERSIONS_DIR ?= build/versions
test-versions: setup  ## Test with the oldest and the newest supported torch, in environments under VERSIONS_DIR
	$(BIN)/python tests/release/check_versions.py $(VERSIONS_DIR) $(VERSIONS)

lint: setup  ## Check style, formatting, types and layers
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

format: setup  ## Apply ruff's fixes and formatting
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

reference: setup  ## Regenerate the pages in docs/reference from the code
	$(BIN)/python tools/reference.py

$(VENV)/.docs: $(READY)
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[docs]'
	@touch $@

docs: $(VENV)/.docs  ## Build the documentation site into build/site
	$(BIN)/mkdocs build --strict

screenshot: setup  ## Regenerate the screenshot of the dashboard
	mkdir -p build/screenshots && rm -f build/screenshots/report.png
	REKNIT_SCREENSHOTS=build/screenshots $(BIN)/pytest -m '' tests/e2e/monitor/test_dashboard_report.py
	cp build/screenshots/report.png docs/images/report.png

trace-screenshot: setup  ## Regenerate the quickstart's screenshot of a trace, with a real job and a real Jaeger
	@command -v jaeger-all-in-one >/dev/null || { echo "This needs Jaeger 1's jaeger-all-in-one on the PATH." \
		"To install it, run: conda install -c conda-forge jaeger-all-in-one" >&2; exit 1; }
	mkdir -p build/screenshots && rm -f build/screenshots/trace.png
	REKNIT_SCREENSHOTS=build/screenshots $(BIN)/pytest -m '' --no-skips tests/e2e/trace/test_failures.py -k jaeger
	cp build/screenshots/trace.png docs/images/trace.png

bench: setup  ## Run the benchmarks
	$(BIN)/python bench/run.py

# The peers are not dependencies of the project, so they are not installed in .venv.
bench-peers: setup  ## Install torchft and ft_launcher for the benchmarks, in environments outside this directory
	$(BIN)/python bench/benchlib/peer_environments.py

SOAK_MINUTES ?= 10
SOAK_MODES ?= ring restart
SOAK_CONTROL_PLANES ?= separate rendezvous
soak: setup  ## Inject random faults into a job, for SOAK_MINUTES in each mode and with each control plane, and into a Trainer
	for plane in $(SOAK_CONTROL_PLANES); do for mode in $(SOAK_MODES); do \
		$(BIN)/python bench/soak.py --mode $$mode --control-plane $$plane --minutes $(SOAK_MINUTES) \
			$(if $(SOAK_SEED),--seed $(SOAK_SEED)) --json || exit; \
	done; done
	$(BIN)/python bench/soak_trainer.py --minutes $(SOAK_MINUTES) $(if $(SOAK_SEED),--seed $(SOAK_SEED)) --json

coverage: setup  ## Run the tests with coverage, in every process they start
	$(BIN)/coverage run $(BIN)/pytest
	$(BIN)/coverage combine
	$(BIN)/coverage report

FUZZ_SECONDS ?= 3600
fuzz: setup  ## Fuzz the parsers with atheris, for an hour
	$(BIN)/python -m pip install -q atheris
	$(BIN)/python tests/support/parsers.py build/corpus -max_total_time=$(FUZZ_SECONDS)
	@! ls build/corpus-found-* 2>/dev/null

# These tools get a separate environment, so that they do not appear in their own reports.
TOOLS := build/tools/bin
$(TOOLS)/uv: | $(READY)
	$(BIN)/python -m venv build/tools
	$(TOOLS)/python -m pip install -q cyclonedx-bom pip-audit uv

# The hashes are in a separate file. With hashes in constraints.txt, pip would reject editable installs and other torch builds.
lock: $(TOOLS)/uv  ## Write requirements.lock: the runtime dependencies from constraints.txt, with hashes
	$(TOOLS)/uv pip compile -q pyproject.toml -c constraints.txt --generate-hashes --no-annotate \
		--python-version 3.11 --python-platform x86_64-manylinux_2_28 --custom-compile-command "make lock" -o requirements.lock

audit: $(TOOLS)/uv  ## Look up all pinned versions in PyPI's advisories; also fails if a lookup fails
	$(TOOLS)/pip-audit --strict --disable-pip -r requirements.lock
	$(TOOLS)/pip-audit --strict --disable-pip --no-deps -r constraints.txt

dist: setup  ## Build the source distribution and the wheel into dist/
	$(BIN)/python -m build

sbom: $(TOOLS)/uv  ## Write dist/reknit.cdx.json, a CycloneDX list of the runtime dependencies
	@mkdir -p dist
	$(TOOLS)/cyclonedx-py requirements requirements.lock --pyproject pyproject.toml --output-reproducible -o dist/reknit.cdx.json

clean:  ## Remove the environment, builds and caches
	rm -rf $(VENV) dist build .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .coverage .coverage.*
