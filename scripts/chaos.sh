#!/usr/bin/env bash
# `chaos.sh MINUTES [SEED]`: repeat the suite's fault tests with more trials and a new seed, then disturb one long run.
set -euo pipefail
cd "$(dirname "$0")/.."
minutes=$1
seed=${2:-$(date +%s)}
export RESUME_SEED=$seed CHAOS_SEED=$seed TRANSFER_PHASES="init start update finish" SAMPLER_KILLS=50
SIGTERM_TRIALS=$(awk -v minutes="$minutes" 'BEGIN {print int(minutes * 2 / 3) + 1}') # 40 minutes give 27 trials.
export SIGTERM_TRIALS
.venv/bin/python -m pytest -v -n 2 --dist loadgroup --no-loadscope-reorder \
  tests/integration/faults/test_chaos.py \
  tests/integration/faults/test_exits.py::test_sigterm_to_all_processes_always_leaves_a_checkpoint \
  tests/integration/faults/test_rank_actors.py::test_surviving_samplers_get_every_version_through_repeated_kills \
  tests/integration/resumes/test_repeated_kills.py
.venv/bin/python -m tests.integration.long_chaos "$minutes" "$seed"
