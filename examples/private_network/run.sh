#!/usr/bin/env bash
# Run a network for your own team, and train on it with a worker that you have named.
#
# An operator, a worker and a submitter usually have a machine each. Here each has its own home on this machine.
# For several machines, set SHARE_HOST to a name or an IP address under which the others reach the operator.
set -euo pipefail

MODEL=${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}
STEPS=${STEPS:-10}
OUT=${OUT:-runs/private_network}
here=$(dirname "$0")

export SENTINEL_PASSWORD=example # These keys hold only test tokens.
operator=$OUT/operator
worker=$OUT/worker
submitter=$OUT/submitter

account_in() {
    SENTINEL_HOME=$1 sentinel key list --json | python -c 'import json, sys; print(json.load(sys.stdin)[0]["account"])'
}

# Anybody may train a public model. A folder, or a gated or private model, serves only the submitters whom each machine
# names with --private-for.
SENTINEL_HOME=$submitter sentinel key new submitter
team=$(account_in "$submitter")

# 1. The operator starts a chain, a coordinator and two verifiers, and hands out the join line.
SENTINEL_HOME=$operator sentinel network up --share "${SHARE_HOST:-127.0.0.1}" --port "${PORT:-8700}" --detach \
    --private-for "$team"
trap 'kill $(jobs -p) 2>/dev/null || true; wait; SENTINEL_HOME=$operator sentinel network down' EXIT
line=$(SENTINEL_HOME=$operator sentinel network status --json |
    python -c 'import json, sys; print(json.load(sys.stdin)["join_line"])')

# 2. The worker joins. That makes a key, gets test tokens, stakes it, and waits for jobs.
SENTINEL_HOME=$worker sentinel join "$line" --private-for "$team" --yes >"$OUT/worker.log" 2>&1 &
until grep -qs "Waiting for a job as" "$OUT/worker.log"; do
    kill -0 $! 2>/dev/null || { cat "$OUT/worker.log"; exit 1; }
    sleep 1
done

# 3. The submitter trains. Anybody who reaches the operator's port can join, but with --allow-workers no other worker
# can take this job or read its data.
SENTINEL_HOME=$submitter sentinel tune "$MODEL" "$here/../chat/train.jsonl" --steps "$STEPS" --out "$OUT/model" \
    --network "$line" --allow-workers "$(account_in "$worker")" --yes

SENTINEL_HOME=$worker sentinel status
