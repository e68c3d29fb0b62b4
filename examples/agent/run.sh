#!/usr/bin/env bash
# Train an agent that needs two tool calls, the second of which depends on the first reply.
#
#   Where is the boss of Anna?  ->  find("Anna"), then find(her boss), then "Room 42."
#
# SFT on 20 demonstrations teaches the format of the calls. They look up any colleague, so that model often follows
# the wrong name. GRPO then learns the task from the reward alone.
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-16}
OUT=${OUT:-runs/agent}
here=$(dirname "$0")

python "$here/make_data.py" "$OUT/data"

sentinel tune "$MODEL" "$OUT/data/demonstrations.jsonl" --chat-template "$here/chat_template.jinja" --validation 0 \
  --batch-size 2 --learning-rate 1e-3 --steps "$STEPS" --out "$OUT/sft" --local --yes

agent=(--environment "$here/directory.py:Directory" --reward "$here/directory.py:success"
  --max-tool-calling-iterations 2 --max-tokens 144)

sentinel evaluate "$OUT/sft" "$OUT/data/validation.jsonl" "${agent[@]}"

sentinel tune "$MODEL" "$OUT/data/train.jsonl" --validation "$OUT/data/validation.jsonl" --adapter "$OUT/sft" \
  --objective grpo "${agent[@]}" --eval-sequences 4 --group-size 4 --batch-size 16 \
  --learning-rate 3e-4 --steps "$STEPS" --out "$OUT/grpo" --local --yes

sentinel evaluate "$OUT/grpo" "$OUT/data/validation.jsonl" "${agent[@]}"

sentinel generate "$OUT/grpo" "Where is the boss of Anna?" --row '{"person": "Anna"}' \
  --environment "$here/directory.py:Directory"
