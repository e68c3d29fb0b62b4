"""Full training of a model that has no weights yet."""

import json
from pathlib import Path
from typing import Any

import pytest
from torch.nn import functional
from transformers import AutoModelForCausalLM

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, position_ids, token_ids
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.messages import ValidationLossMessage
from sentinel_market.train.output.weights import trained_tensors, write_full_model
from testbed.honest import build_stages
from testbed.market import Market, make_spec
from testbed.models import ALL_CONFIGS, CONFIGS, chats, load_test_model
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.support.streaming import stream_as_worker
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.usefixtures("full_first_round")
def test_two_stages_and_two_replicas_learn_from_random_weights(market: Market, tmp_path: Path) -> None:
    folder = tmp_path / "untrained"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama-3.2"] | {"tie_word_embeddings": False}))
    model = load_test_model(folder, method="full")
    spec = make_spec(model, steps=16, stages=2, replicas=2, bits=4, learning_rate=0.01)
    verifier = market.start_verifier().party
    for slot in range(4):
        market.start_worker(slot=slot)
    job_id = market.post(spec, verifier)

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert [len(record.work) for record in records if record.work] == [4] * 4
    market.wait_until(lambda: 16 in [signed.message.steps for signed in market.messages(job_id, ValidationLossMessage)])
    nats = {
        signed.message.steps: signed.message.loss / 1e6 for signed in market.messages(job_id, ValidationLossMessage)
    }
    assert nats[16] < nats[0] - 1


@pytest.mark.soak
@pytest.mark.live
def test_streamed_stages_pass_the_replay_of_resident_ones(
    market: Market, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream_as_worker(monkeypatch)
    folder = tmp_path / "untrained"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama-3.2"] | {"tie_word_embeddings": False}))
    # With so many microbatches, a stage can get too far ahead to hold their inputs.
    settings: dict[str, Any] = {"batch_size": 16, "microbatch_size": 1, "activation_bits": 4, "audit": "all"}
    spec = make_spec(load_test_model(folder, method="full"), steps=4, stages=3, **settings)
    verifier = market.start_verifier().party
    groups = set()

    class Trainer(StageTrainer):
        def step_locally(self, lr: float, config: TrainingConfig) -> float:
            groups.add(self.process.memory_plan.group)
            return super().step_locally(lr, config)

    for slot in range(3):
        market.start_worker(slot=slot, trainer=Trainer)

    records = market.wait_for_end(market.post(spec, verifier))

    assert groups == {2}
    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.parametrize("kind", ["native", "portable", "pipeline"])
def test_a_job_pretrains_a_mixture_of_experts(market: Market, tmp_path: Path, kind: str) -> None:
    folder = tmp_path / "mixture"
    folder.mkdir()
    changes = {"tie_word_embeddings": False, "num_experts": 8, "router_aux_loss_coef": 0.01}
    (folder / "config.json").write_text(json.dumps(ALL_CONFIGS["qwen3-moe"] | changes))
    settings: dict[str, Any] = {"optimizer": "muon", "rounds": RoundsSection(steps=3)}
    if kind == "portable":
        settings["compute_class"] = portable_class()
    elif kind == "pipeline":
        settings = {"stages": 2}
    model = load_test_model(folder, method="full")
    spec = make_spec(model, steps=18, replicas=2, bits=4, learning_rate=0.02, audit="all", **settings)
    verifier = market.start_verifier().party
    for slot in range(2 * spec.parallelism.stages):
        market.start_worker(slot=slot)
    job_id = market.post(spec, verifier)

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)  # All pay is released, so every update has passed its audit.
    assert not dropped_accounts(market, records)

    def read_losses() -> dict[int, float]:
        messages = [signed.message for signed in market.messages(job_id, ValidationLossMessage)]
        return {message.steps: message.loss / 1e6 for message in messages}

    market.wait_until(lambda: 18 in read_losses())
    nats = read_losses()
    assert nats[18] < nats[0] - 1

    weights = [state.weights for state in market.checkpoint(records[-1], build_stages(spec))]
    write_full_model(folder, model, trained_tensors(model, weights))
    network = AutoModelForCausalLM.from_pretrained(folder)
    validation = chats().validation
    tokens, targets = validation.take(list(range(min(len(validation), spec.training.eval_sequences))))
    logits = network(token_ids(tokens), position_ids=position_ids(starts=tokens < 0), use_cache=False).logits
    loss = functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=IGNORED).item()
    print(f"{kind}: from {nats[0]:.6f} to {nats[18]:.6f}, and {loss:.6f} in transformers")  # noqa: T201
    assert loss == pytest.approx(nats[18], abs=5e-3 if kind == "portable" else 1e-5)
