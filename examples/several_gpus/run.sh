#!/usr/bin/env bash
# Run one worker on several GPUs with torchrun, and give it a job on a network on this machine.
#
# THIS HAS NEVER RUN ON A GPU. It is tested with two ranks on a CPU, which is also the default.
# For four GPUs:  DEVICE=cuda RANKS=4 examples/several_gpus/run.sh
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-10}
OUT=${OUT:-runs/several_gpus}
DEVICE=${DEVICE:-cpu}
RANKS=${RANKS:-2}
here=$(dirname "$0")

# The example has its own home, so your keys and your network stay as they are. Its keys hold only test money.
export SENTINEL_HOME=$OUT/home SENTINEL_PASSWORD=example

# This starts a chain, a coordinator and two verifiers. With --private-for, MODEL may be a folder.
sentinel network up --detach --port "${PORT:-8700}" --private-for '*'
trap 'kill $(jobs -p) 2>/dev/null || true; wait; sentinel network down' EXIT

for name in submitter alice; do
    sentinel key new $name --light
    sentinel network faucet $name
done
sentinel stake deposit alice 50

# This is the only line that you need on a real network. The ranks shard the base model with FSDP2.
# Add --tensor-parallel to split each matrix product instead.
torchrun --standalone --nproc-per-node "$RANKS" -m worker alice --device "$DEVICE" --private-for '*' \
    >"$OUT/worker.log" 2>&1 &

# A job is priced from the workers that are online.
until grep -qs "Waiting for a job as" "$OUT/worker.log"; do
    kill -0 $! 2>/dev/null || { cat "$OUT/worker.log"; exit 1; }
    sleep 1
done

sentinel tune "$MODEL" "$here/../chat/train.jsonl" --steps "$STEPS" --out "$OUT/model" --key submitter --yes
