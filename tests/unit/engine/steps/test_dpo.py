"""DPO: its losses against TRL, its audits, and rows that are no pairs."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from lab.bench.peft_loop import lora_config
from sentinel_market.engine.config.spec import DataSection, ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences, token_ids
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.engine.steps.metrics import step_metrics
from sentinel_market.engine.steps.step import compute_gradient, evaluate, join_losses
from sentinel_market.engine.values.batches import Batch, Microbatch, make_batch
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.errors import ConfigError, MalformedError, SpecError
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import digest_claim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.rules import find_broken_rule, require_signed_claim, require_valid_batch
from testbed.models import load_test_model, make_job_spec, pairs, to_state_dict, write_model
from testbed.pipeline import Lie, compute_claims, load_batch, train_step
from testbed.preparing import prepare_with
from tests.unit.support import make_config
from tests.unit.train.data.support import unpack_tokens

pytestmark = pytest.mark.slow

CONFIG = make_config(objective="dpo")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def section(folder: Path) -> ModelSection:
    return load_test_model(folder, seq_len=128)


def train(model: StageModel, steps: int) -> Checkpoint:
    state = Checkpoint.initial(model, 0)
    for step in range(steps):
        state, _ = train_step(model, state, load_batch(pairs().train, step, CONFIG), config=CONFIG, position=step)
    return state


def test_losses_and_rewards_equal_those_of_trl(folder: Path, section: ModelSection, tmp_path: Path) -> None:
    """Both read the same rows of text, so this also compares which tokens have a loss."""
    from datasets import Dataset
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM
    from trl import DPOConfig, DPOTrainer

    steps, rate, beta = 8, 0.003, 0.3
    tokenizer = byte_tokenizer()
    rows: list[dict[str, Any]] = [
        {
            "prompt": [{"role": "user", "content": f"{number} + {number}?"}],
            "chosen": [{"role": "assistant", "content": f"It is {2 * number}."}],
            "rejected": [{"role": "assistant", "content": "No" + "!" * (number % 7)}],
        }
        for number in range(4 * steps + 1)
    ]
    sequences = prepare_with(rows[1:], tokenizer, max_seq_len=128, validation=rows[:1], pairs=True).corpus.train
    texts = [tokenizer.decode(ids) for ids, _ in unpack_tokens(sequences)[::2]]
    rows_in_order = [rows[int(text.removeprefix("<|user|>").split()[0])] for text in texts]

    schedule = {"learning_rate": rate, "min_learning_rate": rate, "warmup_steps": 0, "steps": steps}
    config = make_config(objective="dpo", beta=beta, bits=32, weight_decay=0.0, **schedule)
    model = StageModel(section)
    start = state = Checkpoint.initial(model, 0)
    logged = []
    evaluated = []
    for step in range(steps):
        batch = make_batch(sequences, list(range(4 * step, 4 * step + 4)), 3, objective="dpo")
        evaluated.append(evaluate([model], [state.weights], batch, config=config))
        state, update = train_step(model, state, batch, config=config, position=step)
        logged.append(step_metrics(update, config))

    reference = get_peft_model(AutoModelForCausalLM.from_pretrained(folder, dtype="float32"), lora_config(section))
    for name, weight in to_state_dict(section, [start.weights]).items():
        reference.base_model.model.get_parameter(name).data.copy_(weight)
    arguments = DPOConfig(
        output_dir=str(tmp_path),
        beta=beta,
        max_steps=steps,
        per_device_train_batch_size=4,
        train_sampling_strategy="sequential",
        learning_rate=rate,
        lr_scheduler_type="constant",
        adam_beta2=config.beta2,
        adam_epsilon=config.eps,
        use_cpu=True,
        bf16=False,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = DPOTrainer(
        reference, args=arguments, train_dataset=Dataset.from_list(rows_in_order), processing_class=tokenizer
    )
    trainer.train()

    logs = trainer.state.log_history[:steps]
    names = ("loss", "rewards/chosen", "rewards/rejected", "rewards/margins", "rewards/accuracies")
    for metrics, validation, log in zip(logged, evaluated, logs, strict=True):
        assert metrics == pytest.approx({name: log[name] for name in names}, abs=1e-4)
        assert validation.chosen_reward == pytest.approx(log["rewards/chosen"], abs=1e-4)
        assert validation.rejected_reward == pytest.approx(log["rewards/rejected"], abs=1e-4)
        assert validation.accuracy == log["rewards/accuracies"]
    assert logged[-1]["loss"] < logged[0]["loss"] / 2


def test_the_reference_model_ranks_no_pair_correctly(section: ModelSection) -> None:
    model = StageModel(section)
    batch = load_batch(pairs().validation, 0, CONFIG)
    metrics = evaluate([model], [model.initial_weights(0)], batch, config=CONFIG)
    assert metrics.loss == pytest.approx(math.log(2))
    assert metrics.accuracy == 0


def test_activation_checkpointing_gives_the_same_gradient(section: ModelSection) -> None:
    models = [StageModel(section), StageModel(section, checkpoint_activations=True)]
    weights, batch = train(models[0], 2).weights, load_batch(pairs().train, 2, CONFIG)
    plain, checkpointed = (compute_gradient(model, weights, batch, config=CONFIG)[1] for model in models)
    assert plain.any()
    assert torch.equal(plain, checkpointed)


@pytest.mark.parametrize("kind", ["gradient", "losses"])
def test_a_lie_fails_its_audit(section: ModelSection, kind: str) -> None:
    model = StageModel(section)
    batch = load_batch(pairs().train, 2, CONFIG)
    (claim,) = compute_claims([model], [train(model, 2)], batch, config=CONFIG, lies=[Lie(0, kind, torch.zeros_like)])
    assert not audit_claim(model, claim, CONFIG).passed


def test_false_rewards_beside_true_losses_fail_the_audit(section: ModelSection) -> None:
    model = StageModel(section)
    batch = load_batch(pairs().train, 2, CONFIG)
    swap = Lie(0, "losses", lambda losses: losses[:, [0, 2, 1]])
    (claim,) = compute_claims([model], [train(model, 2)], batch, config=CONFIG, lies=[swap])
    assert join_losses(claim.update.outputs).min() < 0
    assert find_broken_rule(model, claim, CONFIG) is None  # Unlike a loss, a reward may be negative.
    assert not audit_claim(model, claim, CONFIG).passed


def dpo_spec(section: ModelSection, corpus: Corpus, **settings: Any) -> JobSpec:
    spec = make_job_spec(replace(section, seq_len=corpus.seq_len), objective="dpo", **settings)
    return replace(spec, data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())))


@pytest.mark.parametrize("fault", ["one document", "three documents", "no chosen target", "no rejected target"])
def test_a_row_that_is_no_pair_is_refused_in_data_and_in_evidence(section: ModelSection, fault: str) -> None:
    tokens, targets = pairs().train.take([0, 1])
    border = int(tokens[1].argmin())
    if fault == "one document":
        tokens[1] = token_ids(tokens[1])
    elif fault == "three documents":
        tokens[1, 1] = ~tokens[1, 1]
    else:
        targets[1, slice(border) if fault == "no chosen target" else slice(border, None)] = IGNORED

    with pytest.raises(MalformedError, match="no preference pair"):
        require_valid_batch(StageModel(section), Batch((Microbatch(tokens, targets),), 2), CONFIG)
    corpus = replace(pairs(), validation=Sequences(tokens, targets))
    with pytest.raises(ConfigError, match="not preference pairs"):
        read_corpus(dpo_spec(section, corpus), corpus.to_bytes())


@pytest.mark.parametrize("num_targets", [3, 5])
def test_the_targets_of_a_step_are_its_pairs(section: ModelSection, num_targets: int) -> None:
    model, batch = StageModel(section), load_batch(pairs().train, 0, CONFIG)
    require_valid_batch(model, batch, CONFIG)
    with pytest.raises(MalformedError, match="number of targets"):
        require_valid_batch(model, replace(batch, num_targets=num_targets), CONFIG)


def test_the_job_file_needs_adapters_and_one_stage(section: ModelSection) -> None:
    spec = dpo_spec(section, pairs(), beta=0.5).checked()
    assert training_config(spec).beta == 0.5
    with pytest.raises(SpecError, match="needs --stages 1"):
        dpo_spec(section, pairs(), stages=2).checked()
    with pytest.raises(SpecError, match="use --method lora"):
        dpo_spec(replace(section, method="full"), pairs()).checked()


def random_weights(model: StageModel, seed: int) -> torch.Tensor:
    return 0.05 * torch.randn(model.size, generator=torch.Generator().manual_seed(seed))


def with_reference(adapter: torch.Tensor) -> Batch:
    return replace(load_batch(pairs().train, 5, CONFIG), reference_adapter=adapter)


def test_a_reference_adapter_takes_the_place_of_the_base_model(section: ModelSection) -> None:
    model = StageModel(section)
    reference, weights = random_weights(model, 0), random_weights(model, 1)
    batch = with_reference(reference)

    def margins(weights: torch.Tensor, batch: Batch) -> torch.Tensor:
        outputs, _ = compute_gradient(model, weights, batch, config=CONFIG)
        return -join_losses(outputs)[:, 0].expm1().log()

    plain = replace(batch, reference_adapter=None)
    expected = margins(weights, plain) - margins(reference, plain)
    assert margins(reference, plain).abs().max() > 1e-3
    torch.testing.assert_close(margins(weights, batch), expected, atol=1e-5, rtol=0)
    assert evaluate([model], [reference], batch, config=CONFIG).loss == pytest.approx(math.log(2))


def test_a_reference_adapter_changes_no_bit_between_ways_to_compute(section: ModelSection) -> None:
    config, model = replace(CONFIG, precision="bf16"), StageModel(section)
    weights = random_weights(model, 0)
    # A new adapter adds zeros, so it is the base model. Its 16-bit copies must not outlast the reference's pass.
    batch = with_reference(model.initial_weights(1))
    _, expected = compute_gradient(model, weights, replace(batch, reference_adapter=None), config=config)
    assert torch.equal(compute_gradient(model, weights, batch, config=config)[1], expected)

    batch = with_reference(weights / 2)
    _, expected = compute_gradient(model, weights, batch, config=config)
    for other in (StageModel(section, checkpoint_activations=True), StreamedStage(section, group_size=2)):
        assert torch.equal(compute_gradient(other, weights, batch, config=config)[1], expected)


def test_evidence_cannot_frame_a_worker_with_another_reference(section: ModelSection) -> None:
    model = StageModel(section)
    state = Checkpoint.from_weights(random_weights(model, 0))
    (claim,) = compute_claims([model], [state], with_reference(state.weights / 2), config=CONFIG)
    signed = digest_claim(model, claim, CONFIG, class_id="a" * 64)
    decoded = decode_evidence(encode_evidence(claim), model, CONFIG)
    require_signed_claim(model, decoded, signed, config=CONFIG, class_id="a" * 64)
    assert audit_claim(model, decoded, CONFIG).passed

    for other in (None, state.weights):
        forged = replace(claim, batch=replace(claim.batch, reference_adapter=other))
        with pytest.raises(MalformedError, match="batch"):
            require_signed_claim(model, forged, signed, config=CONFIG, class_id="a" * 64)
