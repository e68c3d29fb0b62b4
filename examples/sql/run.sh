#!/usr/bin/env bash
# Train an agent that answers questions by running SQL on SQLite.
#
#   How much did Anna spend in total?  ->  query("SELECT SUM(price) FROM orders WHERE name = 'Anna'"), then "142"
#
# SFT teaches the calls, on questions that name the SQL function. GRPO then trains on questions in everyday words.
# To run the second command on a network, replace --local with --network LINE --open-tools. SQLite stays on this machine.
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-16}
OUT=${OUT:-runs/sql}
here=$(dirname "$0")

python "$here/make_data.py" "$OUT/data"

sentinel tune "$MODEL" "$OUT/data/demonstrations.jsonl" --chat-template "$here/../agent/chat_template.jinja" \
  --validation 0 --batch-size 2 --learning-rate 1e-3 --steps "$STEPS" --out "$OUT/sft" --local --yes

sentinel tune "$MODEL" "$OUT/data/train.jsonl" --validation "$OUT/data/validation.jsonl" --adapter "$OUT/sft" \
  --objective grpo --environment "$here/shop.py:Shop" \
  --reward "$here/shop.py:success" --metric "$here/shop.py:success" --eval-sequences 4 \
  --max-tool-calling-iterations 1 --max-tokens 96 --group-size 4 --batch-size 16 \
  --learning-rate 3e-4 --steps "$STEPS" --out "$OUT/grpo" --local --yes
