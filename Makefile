# Each target works alone on a machine that has only Python (3.11 to 3.14) and make: all of them install what they need first.

# The first of these that will do; to change it later: make clean, then make setup PYTHON=…
PYTHON ?= python3.14 python3.13 python3.12 python3.11 python3
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
STAMP  := $(VENV)/.stamp
CPU_TORCH := https://download.pytorch.org/whl/cpu

.PHONY: help setup demo test test-slow test-all test-tensorflow lint format bench bench-peers coverage fuzz lock audit sbom clean
.DEFAULT_GOAL := help

help:  ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(STAMP)  ## Create .venv and install reknit editable, with all that the tests need

# Removed first and written last: an install that was interrupted is done again. What the tests need besides (transformers,
# Lightning, datasets) takes as long as all the rest: the demo does not wait for it.
$(STAMP): $(READY)
	@rm -f $@
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[dev,examples]'
	@touch $@

$(READY): pyproject.toml constraints.txt
	@rm -f $@
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || { $(new-venv); }
	@echo "Installing into $(VENV). The first time takes some minutes: torch is large."
	@$(BIN)/python -m pip install --disable-pip-version-check -c constraints.txt -e '.[examples]'
	@# pip compiles nothing of an editable install, and under PYTHONDONTWRITEBYTECODE each process would do it anew
	@$(BIN)/python -m compileall -q src services worker
	@$(BIN)/python -c "import torch; print('torch', torch.__version__, \
		'for the GPU here' if torch.cuda.is_available() else 'for CPUs' if not torch.version.cuda else 'for CUDA, but no GPU is here: \
	make clean, then PIP_EXTRA_INDEX_URL=$(CPU_TORCH) make setup gets a far smaller one')"
	@touch $@

# Each is tried, not looked up: a version manager's `python3.13` may only say that it is not installed, and Debian's
# has no ensurepip, without which a new environment has no pip.
define new-venv
lacking=; \
for python in $(PYTHON); do \
	version=$$($$python -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null); \
	case "$$version" in 3.11|3.12|3.13|3.14) ;; *) continue ;; esac; \
	if $$python -c 'import ensurepip, venv' 2>/dev/null; then exec $$python -m venv --clear $(VENV); fi; \
	lacking="$${lacking:-$$version}"; \
done; \
if [ "$$lacking" ]; then echo "Python $$lacking has no venv. On Debian and Ubuntu: apt install python$$lacking-venv"; \
else echo "No Python from 3.11 to 3.14 among: $(PYTHON). Another place: make setup PYTHON=/path/to/python3"; fi >&2; \
exit 1
endef

demo: $(READY)  ## Kill a process in restart mode and in ring mode
	$(BIN)/python examples/demo_restart.py
	$(BIN)/python examples/demo.py

# Not `python -m pytest`: it puts this folder on sys.path, where services/ and worker/ would import under a second name.
# One file after another for each processor: the tests of a file share a broker or a job; no two files share anything.
test: setup  ## Run the tests, without those marked slow
	$(BIN)/pytest -n auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder

test-slow: setup  ## Run only the tests marked slow
	$(BIN)/pytest -m slow

test-all: setup  ## Run all tests, including those marked slow; the slow ones take hours
	$(BIN)/pytest -m '' -n auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder

# TensorFlow gets a separate environment, because it restricts the versions of packages that reknit also uses.
TENSORFLOW := build/tensorflow
$(TENSORFLOW)/.ready: | $(READY)
	$(BIN)/python -m venv $(TENSORFLOW)
	$(TENSORFLOW)/bin/python -m pip install -q tensorflow-cpu==2.22.0
	@touch $@

test-tensorflow: setup $(TENSORFLOW)/.ready  ## Install tensorflow-cpu under build/ and test --tf-config with it
	TENSORFLOW_PYTHON="$(CURDIR)/$(TENSORFLOW)/bin/python" $(BIN)/pytest -m slow tests/e2e/restart/test_tensorflow.py

lint: setup  ## Check style, formatting, types and layers
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

format: setup  ## Repair what ruff can repair
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

bench: setup  ## Run the benchmarks
	$(BIN)/python bench/run.py

# Not into .venv: what we are compared with is no part of the project.
bench-peers: setup  ## Install torchft for the benchmarks, in an environment outside this folder
	$(BIN)/python bench/harness/torchft_venv.py

coverage: setup  ## Run the tests with coverage, in every process they start
	$(BIN)/coverage run $(BIN)/pytest
	$(BIN)/coverage combine
	$(BIN)/coverage report

FUZZ_SECONDS ?= 3600
fuzz: setup  ## Fuzz the parsers with atheris, for an hour
	$(BIN)/python -m pip install -q atheris
	$(BIN)/python tests/support/parsers.py build/corpus -max_total_time=$(FUZZ_SECONDS)
	@! ls build/corpus-found-* 2>/dev/null

# Not into .venv, which they are to describe.
TOOLS := build/tools/bin
$(TOOLS)/uv: | $(READY)
	$(BIN)/python -m venv build/tools
	$(TOOLS)/python -m pip install -q cyclonedx-bom pip-audit uv

# A file of its own: with one hash among the constraints pip would install no folder, and no torch but the index's.
lock: $(TOOLS)/uv  ## Write requirements.lock: what reknit needs to run, as in constraints.txt, with hashes
	$(TOOLS)/uv pip compile -q pyproject.toml -c constraints.txt --generate-hashes --no-annotate \
		--python-version 3.11 --python-platform x86_64-manylinux_2_28 --custom-compile-command "make lock" -o requirements.lock

audit: $(TOOLS)/uv  ## Look up all pinned versions in PyPI's advisories; fails too if one cannot be looked up
	$(TOOLS)/pip-audit --strict --disable-pip -r requirements.lock
	$(TOOLS)/pip-audit --strict --disable-pip --no-deps -r constraints.txt

sbom: $(TOOLS)/uv  ## Write dist/reknit.cdx.json, a CycloneDX list of all that reknit needs to run
	@mkdir -p dist
	$(TOOLS)/cyclonedx-py requirements requirements.lock --pyproject pyproject.toml --output-reproducible -o dist/reknit.cdx.json

clean:  ## Remove the environment, builds and caches
	rm -rf $(VENV) dist build .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .coverage .coverage.*
