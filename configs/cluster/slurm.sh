#!/bin/bash
# Run Quorum on Slurm: start one Ray node per Slurm node, submit the run and exit with its exit code.
#
#   sbatch --nodes=4 configs/cluster/slurm.sh my.yaml run.dir=/shared/runs/a
#
# The run gets all GPUs of its nodes, unless you add `--gpus N`.
#
# The run directory, the model and the current directory must be on storage that all nodes share. A job that is requeued
# or submitted again with the same arguments resumes from the last checkpoint. To stop it with a checkpoint, run
# `scancel --batch --signal=TERM JOB`. Secrets (WANDB_API_KEY, HF_TOKEN) come from the environment of sbatch.
#
# With --exclusive, --gpus-per-node is only the least number of GPUs that a node must have.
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
#SBATCH --open-mode=append
set -euo pipefail

if (($# < 2)); then
  echo "usage: sbatch slurm.sh CONFIG run.dir=/shared/path [section.field=value ...]" >&2
  exit 2
fi
run_dir="" use_all_gpus=1
for word in "$@"; do
  case $word in
    run.dir=*) run_dir=${word#run.dir=} ;;
    --gpus | --gpus=* | cluster.num_gpus=* | cluster.device=cpu) use_all_gpus=0 ;;
  esac
done
if [[ $run_dir != /* ]]; then
  echo "slurm.sh: run.dir must be an absolute path, got '${run_dir}'. Pass run.dir=/path/on/shared/storage." >&2
  exit 2
fi

cpus=${SLURM_CPUS_PER_TASK:-1}
# Since Slurm 22.05, srun does not inherit --cpus-per-task from the job, and each step would get one CPU.
export SRUN_CPUS_PER_TASK=$cpus
port=${RAY_PORT:-$((20000 + SLURM_JOB_ID % 10000))}
dashboard_port=$((port + 10000))
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
head=${nodes[0]}
# Prefer the address with which the head reaches the last node. Debian resolves the head's own name to 127.0.1.1.
# If there is one node, or the name does not resolve, take the address of an interface.
head_addresses() {
  srun --nodes=1 --ntasks=1 -w "$head" python -c 'import contextlib, socket, sys
from quorum.host.machine import own_address
with contextlib.suppress(OSError): print(own_address(socket.gethostbyname(sys.argv[1])))' "${nodes[-1]}" || true
  srun --nodes=1 --ntasks=1 -w "$head" hostname --all-ip-addresses || true
}
addresses=$(head_addresses | xargs)
head_ip=$(tr ' ' '\n' <<< "$addresses" | awk '/^[0-9.]+$/ && !/^(127|169\.254)\./ && !found++')
if [[ -z $head_ip ]]; then
  echo "slurm.sh: $head has no IPv4 address that other nodes can reach, only '$addresses'. Use --exclude=$head." >&2
  exit 4
fi

# Nodes may differ, so read their GPUs from lines such as "Nodes=n[1-2] CPU_IDs=0-31 Mem=0 GRES=gpu:a100:8(IDX:0-7)".
declare -A gpus_on
while read -r names resources; do
  count=$(tr ',=' '\n' <<< "$resources" | sed 's/(.*//' | awk -F: '$1 == "gpu" {sum += $NF} END {if (sum) print sum}')
  for node in $(scontrol show hostnames "${names#Nodes=}"); do gpus_on[$node]=$count; done
done < <(scontrol --details show job "$SLURM_JOB_ID" | grep '^ *Nodes=')

# Each job gets a new Ray token. It is passed in a private file and never appears on a command line.
token_parent=${HOME:-}
# All nodes must see the file. Without a writable home, it lies beside the run directory.
if [[ ! -w $token_parent && -z ${QUORUM_TOKEN_DIR:-} ]]; then
  token_parent=$(dirname "$run_dir")
  mkdir -p "$token_parent"
fi
token_dir=${QUORUM_TOKEN_DIR:-$token_parent/.quorum}
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH="$token_dir/token-$SLURM_JOB_ID"
# The subshell confines the strict umask, so that the run's files get the user's usual permissions.
(
  umask 077
  mkdir -p "$token_dir"
  head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' > "$RAY_AUTH_TOKEN_PATH"
)

children=()
# shellcheck disable=SC2317  # called by the trap
finish() {
  if ((${#children[@]})); then kill "${children[@]}" 2> /dev/null || true; fi
  rm -f "$RAY_AUTH_TOKEN_PATH"
}
trap finish EXIT

# Even with usage statistics off, Ray's head queries cloud metadata addresses and sends one report. The hook stops both.
export RAY_START_HOOK="${RAY_START_HOOK:-quorum.telemetry.disable_in_ray}"
# Ray's default of 15 starves workers on a busy node.
export RAY_worker_niceness="${RAY_worker_niceness:-0}"
# Nodes that share Ray's temporary folder delete each other's copy of the upload. Ray's sockets also need a short path.
temp_dir=${TMPDIR:-/tmp}
if ((${#temp_dir} > 39)) || ! df --local "$temp_dir" &> /dev/null; then export RAY_TMPDIR="${RAY_TMPDIR:-/tmp}"; fi
address="http://$head_ip:$dashboard_port"
no_proxy=${no_proxy:-${NO_PROXY:-localhost}}
[[ $no_proxy == "*" ]] || export no_proxy="$no_proxy,$head_ip"

total_gpus=0
start_ray() {
  local gpus=${gpus_on[$1]:-${SLURM_GPUS_ON_NODE:-0}} options=(--nodes=1 --ntasks=1 --no-kill -w "$1")
  # By default, a step gets only the GPUs that the job requested, without those that --exclusive added.
  if ((gpus)); then options+=(--gpus-per-node="$gpus"); fi
  srun "${options[@]}" ray start "${@:2}" --block --disable-usage-stats --num-cpus="$cpus" --num-gpus="$gpus" &
  children+=($!)
  total_gpus=$((total_gpus + gpus))
}

require_head() {
  kill -0 "${children[0]}" 2> /dev/null && return
  echo "slurm.sh: Ray's head on $head has exited. See the output of 'ray start', then submit the job again." >&2
  exit 4
}

nodes_joined() {
  env -u RAY_ADDRESS -u RAY_API_SERVER_ADDRESS timeout 60 python -c 'import sys
from ray.util.state import list_nodes
print(len(list_nodes(sys.argv[1], [("state", "=", "ALIVE")], limit=10000)))' "$address" 2> /dev/null || echo 0
}

# Arguments: the number of nodes, and the timeout in seconds.
wait_for_nodes() {
  local joined wait_end=$((SECONDS + $2))
  while joined=$(nodes_joined) && ((joined < $1)); do
    require_head
    if ((SECONDS >= wait_end)); then
      echo "slurm.sh: $joined of ${#nodes[@]} nodes joined Ray in $2 s; see the output of 'ray start'" >&2
      quorum status --address "$address" > /dev/null || true # Its error explains why a head cannot be reached.
      exit 4
    fi
    sleep 5
  done
}

join_seconds=${QUORUM_JOIN_SECONDS:-300}
start_ray "$head" --head --node-ip-address="$head_ip" --port="$port" --dashboard-host="$head_ip" \
  --dashboard-port="$dashboard_port" --metrics-export-port="${QUORUM_METRICS_PORT:-9480}"
# A worker exits without retrying if the head is not yet in Ray's node list.
wait_for_nodes 1 $((300 + join_seconds))
for node in "${nodes[@]:1}"; do start_ray "$node" --address="$head_ip:$port"; done
# Wait for all workers. Otherwise the run would be planned for only those nodes that have joined so far.
wait_for_nodes "${#nodes[@]}" "$join_seconds"

if ((total_gpus && use_all_gpus)); then set -- "$@" --gpus "$total_gpus"; fi
name="slurm-$SLURM_JOB_ID"
# Slurm sends SIGTERM 15 minutes before the time limit. Use that time to stop with a checkpoint.
trap 'quorum stop "$name" --address "$address" --wait 840' TERM
quorum submit "$@" --resume --name "$name" --retries 3 --address "$address" &
client=$!
children+=("$client")
while kill -0 "$client" 2> /dev/null; do
  require_head
  sleep 1
done
trap '' TERM
sleep 15 # Prometheus must scrape the run's final state before Ray stops, or it would report a stall.
wait "$client"
