"""The storage plan's bounds hold the blobs that the engine and the verifier write."""

import pytest

from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.payloads import encode_update
from sentinel_market.protocol.costs.storage import MESSAGE_BYTES, checkpoint_bytes, evidence_bytes, round_bytes
from sentinel_market.protocol.messages import Envelope
from sentinel_market.verification.evidence import encode_evidence, encode_replica_evidence
from tests.unit.verification.support import Job


@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize(("stages", "local_steps"), [(1, 1), (2, 1), (1, 4000), (2, 100)])
def test_an_update_a_checkpoint_and_evidence_fit_their_bounds(
    request: pytest.FixtureRequest, method: str, stages: int, local_steps: int
) -> None:
    job = Job(request.getfixturevalue(method), stages, local_steps=local_steps, steps=4000)
    spec, claim = job.spec, job.claim(stages - 1)
    states = [Checkpoint.initial(model, spec.seed) for model in job.stages]
    envelopes = [Envelope(text="x" * MESSAGE_BYTES, signature="0" * 130)] * (local_steps if stages > 1 else 0)
    rows = train_batch(spec, job.corpus, 0, 0)
    false_update = encode_replica_evidence([state.weights for state in states], rows, envelopes)

    assert len(encode_update(claim.update)) <= round_bytes(spec)
    assert sum(len(state.to_bytes()) for state in states) <= checkpoint_bytes(spec)
    assert len(encode_evidence(claim)) + len(false_update) <= evidence_bytes(spec)
