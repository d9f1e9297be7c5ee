# Every target does its own setup, and `make help` lists the targets. The logic is in scripts/.
SHELL := /bin/bash
BIN := .venv/bin
ARGS ?=
# The tests start hundreds of Python processes, which are slow without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
PYTEST := $(BIN)/python -m pytest
IN_CI := not all and not release and not gpu
FAST := -m "not stack and not ci and $(IN_CI)"
PARALLEL := -n logical --maxprocesses 8 --dist worksteal
# Tests that start Ray need much memory, so two files run at once. Files in the same group run one after the other.
PAIRS := -n 2 --dist loadgroup --no-loadscope-reorder --durations=25

.DEFAULT_GOAL := help
.PHONY: help setup demo train test test-fast test-ci test-all test-release test-312 chaos check lint fmt lock lock-check bundle gpu-check rehearse-gpu clean distclean

help: ## Show this list
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## / {printf "  make %-12s %s\n", $$1, $$2}' Makefile

setup: ## Install the pinned CPU stack into .venv (Python 3.11 to 3.14, or PYTHON=...; no compiler)
	@scripts/setup.sh

demo: setup ## Train a tiny model to stop guessing, without labels (2 samplers, 2 learner ranks)
	@$(BIN)/python -m quorum train guessing run.dir=runs/demo-$$(date +%Y%m%d-%H%M%S)-$$$$ $(ARGS)

train: setup ## Train with CONFIG=file.yaml or a preset name, and ARGS="section.field=value ..."
	@$(BIN)/python -m quorum train $(CONFIG) $(ARGS)

test: setup ## Run the test suite, including real Ray, vLLM and DeepSpeed on the CPU
ifeq ($(strip $(ARGS)),)
	@$(PYTEST) $(FAST) $(PARALLEL) --durations=10
	@$(PYTEST) -m "stack and not ci and $(IN_CI)" $(PAIRS)
else
	@$(PYTEST) -m "$(IN_CI)" --durations=25 $(ARGS)
endif

test-fast: setup ## Run only the unit and contract tests
	@$(PYTEST) tests/unit tests/contracts $(FAST) $(PARALLEL) -q $(ARGS)

test-ci: setup ## Run the slower tests that CI adds to `make test`
	@$(PYTEST) -m "ci and not stack and $(IN_CI)" $(PARALLEL) --durations=10
	@$(PYTEST) -m "ci and stack and $(IN_CI)" $(PAIRS)
	@$(PYTEST) -m main_path $(PAIRS)

test-all: setup ## Run every test that needs no GPU, in resumable parts (ARGS="--list" or part names)
	@$(BIN)/python scripts/test_all.py $(ARGS)

test-release: setup ## Run the tutorial, the examples, runs of pretrained models and the planted faults
	@$(PYTEST) -m "release and not gpu" $(PAIRS) -v -rfEs $(ARGS)

test-312: setup ## Test the base package on Python 3.12, and check the lock files
	@scripts/test_312.sh

chaos: setup ## Repeat the fault tests with a new seed, then inject 60 faults into one run (MINUTES=10 injects 15)
	@scripts/chaos.sh $${MINUTES:-40} $(ARGS)

check: setup ## Run `make lint` and the fast tests
	@scripts/check.sh

lint: setup ## Check lint rules, formatting, types and spelling
	@scripts/check.sh --static

fmt: setup ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

lock: setup ## Resolve requirements/*.in into the lock files
	@$(BIN)/python scripts/lock.py

lock-check: setup ## Check that the lock files contain only pins and resolve on every supported Python and architecture
	@$(BIN)/python scripts/lock.py --check

bundle: setup ## Build an offline installer for a GPU machine (ARGS="--list" or ARGS="--verify")
	@$(BIN)/python scripts/bundle.py $(ARGS)

gpu-check: ## Run GPU tests and benchmarks in resumable stages (python3, or PYTHON=...; ARGS="--list")
	@$${PYTHON:-python3} -m quorum.bench.gpu_check $(ARGS)

rehearse-gpu: ## Simulate the GPU code path without a GPU (installs 9 GB; ARGS="--only qwen2.5-7b")
	@bash scripts/rehearse_gpu.sh $(ARGS)

clean: ## Remove caches and build output
	@rm -rf build dist bundle *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis && find . -name __pycache__ -not -path './.venv*' -prune -exec rm -rf {} +

distclean: clean ## Remove the virtual environments too
	@rm -rf .venv .venv-*
