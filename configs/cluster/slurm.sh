#!/bin/bash
# Run Quorum on Slurm: start one Ray node per Slurm node, submit the run and exit with its exit code.
#
#   sbatch --nodes=4 configs/cluster/slurm.sh my.yaml run.dir=/shared/runs/a rollout.num_samplers=8 learner.num_ranks=8
#
# The run directory, the model and the current directory must be on storage that all nodes share. A job that is requeued
# or submitted again with the same arguments resumes from the last checkpoint. To stop it with a checkpoint, run
# `scancel --batch --signal=TERM JOB`. Secrets (WANDB_API_KEY, HF_TOKEN) come from the environment of sbatch.
#
# --mem=0 requests all memory of each node, which --exclusive alone does not. --no-kill keeps the job alive when a node
# fails, so that the run can replace the actors that were on it.
#SBATCH --job-name=quorum
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=32
#SBATCH --gpus-per-node=4
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:TERM@900
#SBATCH --output=quorum-%j.log
set -euo pipefail

if (($# < 2)); then
  echo "usage: sbatch slurm.sh CONFIG run.dir=/shared/path [section.field=value ...]" >&2
  exit 2
fi
run_dir=""
for word in "$@"; do
  [[ $word == run.dir=* ]] && run_dir=${word#run.dir=}
done
if [[ $run_dir != /* ]]; then
  echo "slurm.sh: run.dir must be an absolute path, got '${run_dir}'. Pass run.dir=/path/on/shared/storage." >&2
  exit 2
fi

cpus=${SLURM_CPUS_PER_TASK:-1}
# Since Slurm 22.05, srun does not inherit --cpus-per-task from the job, and each step would get one CPU.
export SRUN_CPUS_PER_TASK=$cpus
gpus=${SLURM_GPUS_ON_NODE:-0}
port=${RAY_PORT:-$((20000 + SLURM_JOB_ID % 10000))}
dashboard_port=$((port + 10000))
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
head=${nodes[0]}
head_ip=$(srun --nodes=1 --ntasks=1 -w "$head" hostname --ip-address | awk '{print $1}')

# Each job gets a new Ray token. It is passed in a private file and never appears on a command line.
token_dir=${QUORUM_TOKEN_DIR:-$HOME/.quorum}
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH="$token_dir/token-$SLURM_JOB_ID"
# The subshell confines the strict umask, so that the run's files get the user's usual permissions.
(
  umask 077
  mkdir -p "$token_dir"
  head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' > "$RAY_AUTH_TOKEN_PATH"
)

steps=()
# shellcheck disable=SC2317  # called by the trap
finish() {
  if ((${#steps[@]})); then kill "${steps[@]}" 2> /dev/null || true; fi
  rm -f "$RAY_AUTH_TOKEN_PATH"
}
trap finish EXIT

# Even with usage statistics off, Ray's head queries cloud metadata addresses and sends one report. The hook stops both.
export RAY_START_HOOK="${RAY_START_HOOK:-quorum.telemetry.disable_in_ray}"
srun --nodes=1 --ntasks=1 --no-kill -w "$head" ray start --head --block --disable-usage-stats \
  --node-ip-address="$head_ip" --port="$port" --dashboard-host="$head_ip" --dashboard-port="$dashboard_port" \
  --num-cpus="$cpus" --num-gpus="$gpus" &
steps+=($!)

address="http://$head_ip:$dashboard_port"
for ((try = 0; try < 60; try++)); do
  quorum status --address "$address" > /dev/null 2>&1 && break
  sleep 5
done
quorum status --address "$address" > /dev/null || exit 4

nodes_joined() {
  env -u RAY_ADDRESS -u RAY_API_SERVER_ADDRESS timeout 60 python -c 'import sys
from ray.util.state import list_nodes
print(len(list_nodes(sys.argv[1], [("state", "=", "ALIVE")], limit=10000)))' "$address" 2> /dev/null || echo 0
}
join_seconds=${QUORUM_JOIN_SECONDS:-300}
wait_end=$((SECONDS + join_seconds))
wait_for_nodes() {
  local joined
  joined=$(nodes_joined)
  while ((joined < $1)); do
    if ((SECONDS >= wait_end)); then
      echo "slurm.sh: $joined of ${#nodes[@]} nodes joined Ray in $join_seconds s; see the output of 'ray start'" >&2
      exit 4
    fi
    sleep 2
    joined=$(nodes_joined)
  done
}

# A worker exits without retrying if the head is not yet in Ray's node list.
wait_for_nodes 1
for node in "${nodes[@]:1}"; do
  srun --nodes=1 --ntasks=1 --no-kill -w "$node" ray start --block --disable-usage-stats \
    --address="$head_ip:$port" --num-cpus="$cpus" --num-gpus="$gpus" &
  steps+=($!)
done
# Wait for all workers. Otherwise the run would be planned for only those nodes that have joined so far.
wait_for_nodes "${#nodes[@]}"

name="slurm-$SLURM_JOB_ID"
# Slurm sends SIGTERM 15 minutes before the time limit. Use that time to stop with a checkpoint.
trap 'quorum stop "$name" --address "$address" --wait 840' TERM
quorum submit "$@" --resume --name "$name" --retries 3 --address "$address" &
client=$!
code=0
wait "$client" || code=$?
# A trapped signal interrupts the first wait. Wait again, because the client exits only after the run has stopped.
kill -0 "$client" 2> /dev/null && { code=0; wait "$client" || code=$?; }
exit "$code"
