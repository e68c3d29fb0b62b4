#!/usr/bin/env bash
# Extract restaurant bookings to JSON, and measure how many fields are right.
#
#   Any room for six people this Tue at 8pm?  ->  {"day": "Tuesday", "time": "8:00", "people": 6}
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-20}
OUT=${OUT:-runs/extraction}
here=$(dirname "$0")

python "$here/make_data.py" "$OUT/data"

# --metric json prints the share of correct fields in the validation answers, before and after the training.
sentinel tune "$MODEL" "$OUT/data/train.jsonl" --validation "$OUT/data/validation.jsonl" --metric json \
  --batch-size 4 --steps "$STEPS" --out "$OUT/model" --local --yes
