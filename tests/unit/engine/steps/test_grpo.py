"""GRPO: its gradient against TRL, its rules, its audits, and what it refuses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from lab.attacks.completions import SAMPLING_ATTACKS
from sentinel_market.coordinator.services.blob_kinds import is_update
from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import Corpus, pack_prompts
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import read_corpus, train_batch, validation_batch
from sentinel_market.engine.steps.objectives.grpo import compute_advantages, make_policy_batch
from sentinel_market.engine.steps.payloads import decode_gradient, decode_update, encode_update
from sentinel_market.engine.steps.step import Update, compute_gradient, compute_update, evaluate
from sentinel_market.engine.values.completions import PADDING, Completions, Prompts, unpad_rows
from sentinel_market.engine.values.tensors import NonFiniteError, load_tensors, save_tensors
from sentinel_market.estimates import memory
from sentinel_market.node.estimates.machines import verifier_seconds, worker_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.errors import ConfigError, MalformedError, SpecError
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_update
from sentinel_market.verification.ema_check import run_ema_check, update_baselines
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.qualifying import can_qualify
from sentinel_market.verification.rules import find_broken_rule
from testbed.machines import MACHINES
from testbed.models import chats, make_job_spec, with_corpus
from testbed.pipeline import train_step
from testbed.prompts import DIGITS_SAMPLING, SEVEN, digits_corpus
from tests.support.grpo_loss import compare_with_trl

CORPUS = digits_corpus()
NEVER_REWARDED = replace(DIGITS_SAMPLING, rewards=(Reward(kind="contains", text="no digit"),))


def python_reward(expression: str, weight: float = 1) -> Grader:
    """Return a reward that evaluates an expression of the variable `text` for each completion."""
    function = eval(f"lambda completions, **_: [{expression} for text in completions]")
    return Grader(Reward(kind="python", file="rewards.py", function="f", weight=weight), function)


def reference_rows(*references: str) -> list[bytes]:
    return [RewardRow(references=(reference,)).to_bytes() for reference in references]


def grpo_spec(section: ModelSection, **settings: Any) -> JobSpec:
    defaults = {"objective": "grpo", "sampling": DIGITS_SAMPLING, "batch_size": 16}
    return with_corpus(make_job_spec(section, **(defaults | settings)), CORPUS)


class Job:
    def __init__(self, section: ModelSection, *, portable: bool = False, **settings: Any) -> None:
        self.spec = grpo_spec(section, **settings)
        self.spec.train_spec.checked()  # Only a local run may have 32 bits.
        self.config = training_config(self.spec)
        self.model = StageModel(section, portable=portable)
        self.weights = self.model.initial_weights(0)

    def claim(self, cursor: int = 0) -> StepClaim:
        batch = train_batch(self.spec, CORPUS, 0, cursor)
        return StepClaim(
            self.weights,
            batch,
            compute_update(self.model, self.weights, batch, config=self.config, make_responder=EnvironmentResponder),
        )


@pytest.fixture(scope="module")
def job(lora: ModelSection) -> Job:
    return Job(lora)


def with_completions(claim: StepClaim, **tensors: Tensor) -> StepClaim:
    assert claim.update.completions is not None
    return replace(claim, update=replace(claim.update, completions=replace(claim.update.completions, **tensors)))


@pytest.mark.slow
@pytest.mark.parametrize("beta", [0, 5])
def test_loss_gradient_and_metrics_equal_those_of_trl(
    folders: dict[str, Path], lora: ModelSection, beta: float
) -> None:
    # Each reward skips some completions, and both skip those that begin with a 1.
    graders = (
        python_reward("None if text[:1] in '12' else text.count('7') - 1.5", weight=2),
        python_reward("None if text[:1] in '13' else sum(map(int, text.split()))", weight=-0.3),
    )
    spec = grpo_spec(
        lora,
        sampling=replace(DIGITS_SAMPLING, temperature=0.7, rewards=tuple(grader.reward for grader in graders)),
        batch_size=32,
        microbatch_size=3,
        beta=beta,
    )
    comparison = compare_with_trl(
        spec, CORPUS, folders["llama-3.2"], make_responder=partial(EnvironmentResponder, graders=graders)
    )
    assert abs(comparison.trl_loss) > 1e-3
    assert comparison.loss == pytest.approx(comparison.trl_loss, rel=1e-4)
    assert comparison.gradient_distance < 1e-4
    assert len(comparison.metrics) == 9
    for name, (ours, theirs) in comparison.metrics.items():
        # Our entropy is an estimate from the sampled tokens.
        assert ours == pytest.approx(theirs, rel=0.1 if name == "entropy" else 1e-4), name


@pytest.mark.parametrize("reward", [0.1, 1 / 3, -1e38, None])
def test_equal_rewards_have_no_advantage(reward: float | None) -> None:
    assert compute_advantages([*[reward] * 7, None, 5.0, *[None] * 7], 8) == [0] * 16


def test_an_audit_runs_no_reward(job: Job) -> None:
    rewards = (python_reward("1 / 0").reward,) * len(DIGITS_SAMPLING.rewards)
    config = replace(job.config, sampling=replace(DIGITS_SAMPLING, rewards=rewards))
    assert audit_claim(job.model, job.claim(), config).passed


@pytest.mark.slow
def test_the_portable_class_learns_the_same_from_the_same_completions(lora: ModelSection) -> None:
    """Its own completions may differ, because its rounding can move a draw to the next token."""
    job = Job(lora, bits=32)
    claim = job.claim()
    batch = make_policy_batch(claim.batch.prompts, claim.update.completions, job.config)
    native, portable = (
        compute_gradient(model, job.weights, batch, config=job.config)[1]
        for model in (job.model, StageModel(lora, portable=True))
    )
    assert (portable - native).norm() < 0.01 * native.norm()


def test_each_step_of_each_replica_has_its_own_prompts_and_seed(lora: ModelSection) -> None:
    spec = grpo_spec(lora, replicas=2)
    steps = [train_batch(spec, CORPUS, replica, cursor).prompts for replica in (0, 1) for cursor in range(8)]
    assert len({prompts.index for prompts in steps if prompts}) == 16
    seen = [row for prompts in steps if prompts for row in prompts.rows()]
    assert sorted(seen) == sorted(CORPUS.train.prompt(row) for row in range(64))


def grade_completions(prompts: Prompts, tokens: Tensor, sampling: SamplingSection) -> Tensor:
    """Return the scores (fp32, shape [C, R]) of completions of a single turn (int32, shape [C, L])."""
    responder = EnvironmentResponder(prompts, sampling, len(tokens) // len(prompts.tokens))
    return responder.score([[[], turn] for turn in unpad_rows(tokens)])


def test_a_completion_is_graded_without_its_stop_token_against_its_own_reference() -> None:
    assert CORPUS.vocabulary is not None
    prompts = Prompts(torch.ones((2, 1), dtype=torch.int32), 0, reference_rows("7", "5"), CORPUS.vocabulary)
    tokens = torch.tensor([[17, 5], [15, 7], [17, 5], [15, 7]], dtype=torch.int32)
    assert grade_completions(prompts, tokens, DIGITS_SAMPLING).tolist() == [[1, 1], [0, 0], [0, 0], [1, 1]]


def test_the_validation_reward_does_not_depend_on_the_batch_size(lora: ModelSection) -> None:
    sampling = replace(DIGITS_SAMPLING, rewards=(Reward(kind="contains"), Reward(kind="length", max_chars=1)))
    corpus = replace(
        CORPUS, validation=replace(CORPUS.train, reward_rows=reference_rows(*(str(row % 7) for row in range(64))))
    )
    jobs = [Job(lora, sampling=sampling, batch_size=size) for size in (64, 12)]
    whole, in_parts = (
        evaluate(
            [job.model],
            [job.weights],
            validation_batch(job.spec, corpus),
            config=job.config,
            make_responder=EnvironmentResponder,
        )
        for job in jobs
    )
    assert whole == in_parts
    assert whole.loss is None
    assert whole.accuracy is None
    assert whole.reward


@pytest.mark.slow
def test_updates_and_evidence_carry_the_whole_claim(job: Job) -> None:
    claim = job.claim()
    blob = encode_update(claim.update)
    assert is_update(blob)
    assert digest_update(decode_update(blob, job.model, claim.batch, config=job.config)) == digest_update(claim.update)
    assert decode_gradient(blob, job.model, job.config).dequantize().any()
    evidence = decode_evidence(encode_evidence(claim), job.model, job.config)
    assert audit_claim(job.model, evidence, job.config).passed


def test_the_signature_covers_every_tensor_of_the_evidence(job: Job) -> None:
    """Otherwise a verifier could change a reference answer or the seed, and get an honest worker slashed."""
    claim = job.claim()
    digest = partial(digest_claim, job.model, config=job.config, class_id=job.spec.compute_class.id)
    tensors = load_tensors(encode_evidence(claim), max_tensors=100, max_payload_bytes=1 << 30)
    for name, tensor in tensors.items():
        changed = tensor.clone()
        changed.view(-1)[min(1, tensor.numel() - 1)] += 1
        try:
            forged = decode_evidence(save_tensors(tensors | {name: changed}), job.model, job.config)
        except MalformedError:
            continue
        assert digest(forged) != digest(claim), name


@pytest.mark.parametrize("damage", [torch.Tensor.double, lambda t: t[None], lambda t: t.flatten()[:0], None])
def test_damaged_evidence_is_malformed(job: Job, damage: Callable[[Tensor], Tensor] | None) -> None:
    tensors = load_tensors(encode_evidence(job.claim()), max_tensors=100, max_payload_bytes=1 << 30)
    for name in tensors:
        damaged = dict(tensors)
        tensor = damaged.pop(name)
        if damage is not None:
            damaged[name] = damage(tensor)
        with pytest.raises(MalformedError):
            decode_evidence(save_tensors(damaged), job.model, job.config)


@pytest.mark.parametrize(
    ("name", "value"),
    [("tokens", 272), ("tokens", -2), ("tokens", PADDING), ("scores", torch.inf), ("probabilities", torch.nan)],
)
def test_completions_out_of_range_are_malformed(job: Job, name: str, value: float) -> None:
    claim = job.claim()
    tensor = getattr(claim.update.completions, name).clone()
    tensor.view(-1)[0] = value
    blob = encode_update(with_completions(claim, **{name: tensor}).update)
    with pytest.raises(MalformedError):
        decode_update(blob, job.model, claim.batch, config=job.config)


def test_a_portable_audit_of_an_honest_step_does_not_sample(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job(lora, portable=True)
    claim = job.claim()
    monkeypatch.setattr(
        "sentinel_market.engine.layers.decoder.Decoder.sample", lambda *_, **__: pytest.fail("the audit samples")
    )
    assert audit_claim(job.model, claim, job.config).passed


@pytest.mark.slow
@pytest.mark.parametrize("portable", [False, True])
@pytest.mark.parametrize("attack", SAMPLING_ATTACKS)
def test_false_completions_fail_their_audit_but_false_rewards_do_not(
    lora: ModelSection, attack: str, portable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job(lora, portable=portable)
    sample = partial(job.model.compute_completions, config=job.config, make_responder=EnvironmentResponder)
    with monkeypatch.context() as patch:
        cheat = SAMPLING_ATTACKS[attack]
        patch.setattr(
            job.model,
            "compute_completions",
            lambda prompts, *_, **__: cheat(sample, prompts, DIGITS_SAMPLING, EnvironmentResponder),
        )
        claim = job.claim()
    assert audit_claim(job.model, claim, job.config).passed == (attack == "false-reward")


@pytest.mark.soak
def test_500_honest_steps_replay_on_another_model_in_another_order(lora: ModelSection) -> None:
    job = Job(lora, batch_size=8, bits=32, learning_rate=1e-4)
    state, claims = Checkpoint.initial(job.model, 0), []
    for cursor in range(500):
        batch, weights = train_batch(job.spec, CORPUS, 0, cursor), state.weights
        state, update = train_step(job.model, state, batch, config=job.config, position=cursor)
        claims.append(StepClaim(weights, batch, update))
    assert sum(map(can_qualify, claims)) > 400

    verifier = StageModel(lora)
    for claim in reversed(claims):
        assert find_broken_rule(verifier, claim, job.config) is None
        assert audit_claim(verifier, claim, job.config).passed


@pytest.mark.slow
def test_inexact_sampling_fails_its_audit_even_if_it_draws_the_same_tokens(job: Job) -> None:
    claim = job.claim()
    assert claim.update.completions is not None
    inexact = with_completions(claim, probabilities=claim.update.completions.probabilities * (1 + 1e-6))
    assert not audit_claim(job.model, inexact, job.config).passed


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [[10, 11, *[PADDING] * 4], [10, 3, 11, 12, 13, 14]])
def test_a_completion_must_end_exactly_at_a_stop_token(lora: ModelSection, tokens: list[int]) -> None:
    job = Job(lora, sampling=NEVER_REWARDED)
    claim = with_completions(job.claim(), tokens=torch.tensor([tokens] * 16, dtype=torch.int32))
    assert find_broken_rule(job.model, claim, job.config)


def test_equal_rewards_give_no_gradient_and_qualify_nobody(job: Job, lora: ModelSection) -> None:
    flat = Job(lora, sampling=NEVER_REWARDED)
    claim, usual = flat.claim(), job.claim()
    assert find_broken_rule(flat.model, claim, flat.config) is None
    assert audit_claim(flat.model, claim, flat.config).passed
    assert can_qualify(usual)
    assert not can_qualify(claim)
    for owner, own, other in ((flat, claim, usual), (job, usual, claim)):
        swapped = replace(own, update=replace(own.update, gradient=other.update.gradient))
        assert find_broken_rule(owner.model, swapped, owner.config)


@pytest.mark.slow
@pytest.mark.parametrize("portable", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_the_kl_penalty_has_a_gradient_without_advantages_unless_the_model_is_its_reference(
    lora: ModelSection, portable: bool
) -> None:
    job = Job(lora, portable=portable, sampling=NEVER_REWARDED, batch_size=4, beta=0.04)
    weights = job.weights + 0.02 * torch.randn(job.model.size, generator=torch.Generator().manual_seed(0))
    claims = []
    for reference in (weights, weights / 2):
        batch = train_batch(job.spec, replace(CORPUS, reference_adapter=reference), 0, 0)
        update = compute_update(
            job.model, weights, batch, config=job.config, with_secret=True, make_responder=EnvironmentResponder
        )
        claims.append(StepClaim(weights, batch, update))
        assert find_broken_rule(job.model, claims[-1], job.config) is None
    at_start, moved = claims
    assert at_start.update.gradient.is_zero()
    assert can_qualify(moved)
    assert moved.update.secret
    assert audit_claim(job.model, decode_evidence(encode_evidence(moved), job.model, job.config), job.config).passed
    assert not audit_claim(job.model, replace(moved, update=at_start.update), job.config).passed


def test_the_kl_penalty_costs_time_and_memory(lora: ModelSection) -> None:
    plain, penalized = (grpo_spec(lora, steps=4, beta=beta) for beta in (0, 0.04))
    assert worker_seconds(penalized, MACHINES["24gb"]) > worker_seconds(plain, MACHINES["24gb"])
    assert verifier_seconds(penalized, MACHINES["24gb"]) > verifier_seconds(plain, MACHINES["24gb"])
    assert memory.stage_bytes(penalized) > memory.stage_bytes(plain)


def test_the_ema_check_watches_rewards_and_lengths_and_passes_a_step_without_a_gradient(job: Job) -> None:
    baselines: Any = {}
    for cursor in range(10):
        claim = job.claim(cursor)
        baselines = update_baselines(baselines, run_ema_check(baselines, [claim.update]).observations)
    completions, gradient = claim.update.completions, claim.update.gradient
    assert isinstance(completions, Completions)
    assert gradient is not None

    def flagged(update: Update) -> list[str]:
        return [flag.stream.kind for flag in run_ema_check(baselines, [update]).flags]

    short = completions.tokens.clone()
    short[:, 1:] = PADDING
    assert flagged(with_completions(claim, tokens=short).update) == ["lengths"]
    assert flagged(with_completions(claim, scores=torch.ones_like(completions.scores)).update) == ["rewards"]
    assert flagged(Job(job.spec.model, sampling=NEVER_REWARDED).claim().update) == []


def test_an_overflow_in_sampling_is_a_divergence(job: Job) -> None:
    with pytest.raises(NonFiniteError):
        compute_update(
            job.model,
            job.weights + 1e30,
            train_batch(job.spec, CORPUS, 0, 0),
            config=job.config,
            make_responder=EnvironmentResponder,
        )


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"stages": 2}, "--stages 1"),
        ({"batch_size": 6}, "6"),
        ({"sampling": None}, "rewards"),
        ({"objective": "sft"}, "grpo"),
        ({"sampling": replace(DIGITS_SAMPLING, max_tokens=16)}, "seq_len"),
        ({"sampling": replace(DIGITS_SAMPLING, stop_tokens=(272,))}, "272"),
        ({"sampling": replace(DIGITS_SAMPLING, max_tokens=1024), "batch_size": 2048}, "2048"),
    ],
)
def test_a_job_that_cannot_sample_is_refused(lora: ModelSection, settings: dict[str, Any], named: str) -> None:
    with pytest.raises(SpecError, match=named):
        grpo_spec(lora, **settings).checked()


def test_full_training_and_tensor_parallelism_are_refused(job: Job, full: ModelSection) -> None:
    with pytest.raises(SpecError, match="--method lora"):
        grpo_spec(full).checked()
    with pytest.raises(SpecError, match="tensor parallelism"):
        replace(job.spec, compute_class=replace(job.spec.compute_class, tensor_parallel=2)).checked()


def test_the_memory_estimate_counts_the_cache_and_offers_no_streaming(lora: ModelSection) -> None:
    few, many = (
        grpo_spec(lora, batch_size=4096, sampling=replace(DIGITS_SAMPLING, wave_size=size)) for size in (2048, 4096)
    )
    assert memory.group_sizes(many) == [memory.RESIDENT]
    longer = replace(many, model=replace(lora, seq_len=32))
    key_bytes = 4 * 4096 * 16 * lora.num_layers * lora.dim // 2  # The model has half as many key heads as query heads.
    assert memory.stage_bytes(few) < memory.stage_bytes(many) < memory.stage_bytes(longer) - 2 * key_bytes


@pytest.mark.parametrize(
    "make_corpus",
    [
        chats,
        lambda: replace(CORPUS, validation=pack_prompts([[1] * 11], [SEVEN], 16)),
        lambda: replace(CORPUS, validation=pack_prompts([[1, ~2]], [SEVEN], 16)),
    ],
)
def test_data_that_is_not_bounded_prompts_is_refused(job: Job, make_corpus: Callable[[], Corpus]) -> None:
    corpus = make_corpus()
    with pytest.raises(ConfigError):
        read_corpus(with_corpus(job.spec, corpus), corpus.to_bytes())


def test_prompts_may_have_no_reference_answers(job: Job) -> None:
    corpus = replace(CORPUS, train=pack_prompts([[1], [2]], [RewardRow()] * 2, 16))
    spec = with_corpus(job.spec, corpus)
    batch = train_batch(spec, corpus, 0, 0)
    claim = StepClaim(
        job.weights,
        batch,
        compute_update(job.model, job.weights, batch, config=job.config, make_responder=EnvironmentResponder),
    )
    evidence = decode_evidence(encode_evidence(claim), job.model, job.config)
    digest = partial(digest_claim, job.model, config=job.config, class_id=job.spec.compute_class.id)
    assert digest(evidence) == digest(claim)


def test_only_the_reward_data_has_the_rows_and_the_vocabulary(job: Job) -> None:
    corpus = CORPUS
    public = read_corpus(job.spec, corpus.to_bytes())
    own, seen, restored = (
        train_batch(job.spec, source, 0, 0).prompts
        for source in (corpus, public, public.with_reward_data(corpus.reward_data))
    )
    assert own and seen and restored
    assert (seen.rows(), seen.index, seen.seeds) == (own.rows(), own.index, own.seeds)
    assert not (seen.reward_rows or seen.vocabulary.tokenizer_json)
    assert own.to_tensors().keys() == {"tokens", "index"}
    assert (restored.reward_rows, restored.vocabulary) == (own.reward_rows, own.vocabulary)
