#!/usr/bin/env bash
# Train on all GPUs of this machine at the same time. Each takes its share of every batch.
#
# THIS HAS NEVER RUN ON A GPU. It is tested with two processes on a CPU:  DEVICE=cpu,cpu examples/several_gpus/run.sh
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-10}
OUT=${OUT:-runs/several_gpus}
DEVICE=${DEVICE:-all}
here=$(dirname "$0")

# The batch must be a multiple of the number of devices. If the run stops early, the same command resumes it.
sentinel tune "$MODEL" "$here/../chat/train.jsonl" --device "$DEVICE" --batch-size 24 --steps "$STEPS" \
    --out "$OUT" --local --yes
