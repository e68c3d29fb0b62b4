"""A whole model generates from the weights of any pipeline, and only its caller chooses the decoding."""

from pathlib import Path

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.stages.inference import InferenceModel
from testbed.models import load_test_model, write_model

PROMPTS = [[9, 8, 7, 6], [40, 41]]


def load(section: ModelSection, num_stages: int = 1) -> InferenceModel:
    return InferenceModel(section, [make_initial_weights(section, stage, num_stages, 0) for stage in range(num_stages)])


@pytest.mark.slow
def test_a_pipeline_with_a_tied_embedding_answers_like_one_stage(tmp_path: Path) -> None:
    section = load_test_model(write_model(tmp_path, dtype=torch.bfloat16), method="full")
    assert get_meta_model(section).config.tie_word_embeddings
    assert load(section, 2).generate(PROMPTS, 6, ()) == load(section).generate(PROMPTS, 6, ())


def test_the_weights_are_not_copied(lora: ModelSection) -> None:
    weights = make_initial_weights(lora, 0, 1, 0)
    storages = {weight.untyped_storage().data_ptr() for weight in InferenceModel(lora, [weights]).trained_parameters}
    assert storages == {weights.untyped_storage().data_ptr()}


def test_a_row_ends_at_its_own_stop_token(lora: ModelSection) -> None:
    model = load(lora)
    first, second = model.generate(PROMPTS, 6, ())
    assert model.generate(PROMPTS, 6, {first[0]}) == [first[:1], second]


def test_the_time_limit_ends_an_answer(lora: ModelSection) -> None:
    assert len(load(lora).generate([[9]], 50, (), max_seconds=0.0)[0]) == 1


def test_sampling_draws_from_all_tokens_unless_top_k_is_given(lora: ModelSection) -> None:
    model = load(lora)

    def count_first_tokens(top_k: int) -> int:
        return len({row[0] for row in model.generate([[9]] * 300, 1, (), temperature=10, top_k=top_k)})

    assert count_first_tokens(0) > 100
    assert count_first_tokens(3) == 3


def test_the_defaults_of_the_model_do_not_choose_the_decoding(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = load(lora).generate(PROMPTS, 6, ())
    defaults = get_meta_model(lora).generation_config
    for name, value in {"eos_token_id": expected[0][0], "penalty_alpha": 0.6, "top_k": 4}.items():
        monkeypatch.setattr(defaults, name, value)
    assert load(lora).generate(PROMPTS, 6, ()) == expected
