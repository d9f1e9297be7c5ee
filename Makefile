# Every target does its own setup, and `make help` lists the targets. The logic is in scripts/.
SHELL := /bin/bash
BIN := .venv/bin
ARGS ?=
# The tests start hundreds of Python processes, which are slow without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
PYTEST := $(BIN)/python -m pytest
PARALLEL := -n logical --maxprocesses 8 --dist worksteal
# Tests that start Ray need much memory, so two files run at once. Files in the same group run one after the other.
PAIRS := -n 2 --dist loadgroup --no-loadscope-reorder --durations=25

.DEFAULT_GOAL := help
.PHONY: help setup demo train test-fast test test-all chaos lint fmt lock lock-check bundle gpu-check rehearse-gpu clean distclean

help: ## Show this list
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## / {printf "  make %-12s %s\n", $$1, $$2}' Makefile

setup: ## Install the pinned CPU stack into .venv (Python 3.11 to 3.14, or PYTHON=...; no compiler)
	@scripts/setup.sh

demo: setup ## Train a tiny model to stop guessing, without labels (2 samplers, 2 learner ranks)
	@$(BIN)/python -m quorum train guessing run.dir=runs/demo-$$(date +%Y%m%d-%H%M%S)-$$$$ $(ARGS)

train: setup ## Train with CONFIG=file.yaml or a preset name, and ARGS="section.field=value ..."
	@$(BIN)/python -m quorum train $(CONFIG) $(ARGS)

test-fast: setup ## Run the quick tests that need no Ray, vLLM or DeepSpeed
	@$(PYTEST) -m "not stack and not slow and not gpu" $(PARALLEL) -q --durations=10 $(ARGS)

ifeq ($(strip $(ARGS)),)
test: test-fast ## Run all quick tests, including real Ray, vLLM and DeepSpeed on the CPU
	@$(PYTEST) -m "stack and not slow and not gpu" $(PAIRS)
else
test: setup
	@$(PYTEST) -m "not slow and not gpu" --durations=25 $(ARGS)
endif

test-all: setup ## Run every test that needs no GPU, in resumable parts (ARGS="--list" or part names)
	@$(BIN)/python scripts/test_all.py $(ARGS)

chaos: setup ## Repeat the fault tests with a new seed, then inject 60 faults into one run (MINUTES=10 injects 15)
	@scripts/chaos.sh $${MINUTES:-40} $(ARGS)

lint: setup ## Check lint rules, formatting, types and spelling
	@scripts/lint.sh

fmt: setup ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

lock: setup ## Resolve requirements/*.in into the lock files
	@$(BIN)/python scripts/lock.py

lock-check: setup ## Check that the lock files contain only pins and resolve on every supported Python and architecture
	@$(BIN)/python scripts/lock.py --check

bundle: setup ## Build an offline installer for a GPU machine (ARGS="--list" or ARGS="--verify")
	@$(BIN)/python scripts/bundle.py $(ARGS)

gpu-check: ## Check a first run, recovery and speed on a GPU (python3, or PYTHON=...; ARGS=--list or --all)
	@$${PYTHON:-python3} -m quorum.bench.gpu_check $(ARGS)

rehearse-gpu: ## Simulate the GPU code path without a GPU (installs 9 GB; ARGS="--only qwen2.5-7b")
	@bash scripts/rehearse_gpu.sh $(ARGS)

clean: ## Remove caches and build output
	@rm -rf build dist bundle *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis && find . -name __pycache__ -not -path './.venv*' -prune -exec rm -rf {} +

distclean: clean ## Remove the virtual environments too
	@rm -rf .venv .venv-*
