"""Chooses the tokens whose rows of the embedding and the head are trained together with the adapters.

A base model may never have seen the token that ends a turn in its chat template. That token's row of the LM head is
then almost equal to those of other unused tokens. LoRA alone cannot single the token out, so the model never stops.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from sentinel_market.engine.config.spec import MAX_TRAINABLE_TOKENS, ModelSection
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.base_model import read_stored_rows
from sentinel_market.engine.models.layout import embedding_and_head_names
from sentinel_market.engine.models.tensor_names import published_shapes
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TWIN_DISTANCE: Final = 0.2
"""A row is untrained if another row lies within this share of its norm. Unrelated rows are about 1 apart."""
# A token is compared with the special tokens that have the nearest ids, up to this many.
_NUM_NEIGHBOURS: Final = 16


def choose_trainable_tokens(
    model: ModelSection, tokenizer: PreTrainedTokenizerBase, corpus: Corpus, named: Sequence[str] | None
) -> tuple[int, ...]:
    """Return the ids of the named tokens.

    If `named` is None, return the end-of-turn token, provided that it is untrained and the data has it as a target.

    Args:
        model: A model from `resolve_model`. Only a few rows of its head are downloaded.

    Raises:
        ConfigError: A name is no token, or there are too many.
        HubUnreachableError: The hub does not answer.
    """
    if named is not None:
        count = len(set(named))
        if count > MAX_TRAINABLE_TOKENS:
            raise ConfigError(f"--trainable-tokens names {count} tokens; name at most {MAX_TRAINABLE_TOKENS}")
        vocabulary = tokenizer.get_vocab()
        unknown = set(named) - vocabulary.keys()
        if unknown:
            raise ConfigError(f"{min(unknown)!r:.60} is not a token of {model.name}; spell it as in tokenizer.json")
        return tuple(sorted({vocabulary[name] for name in named}))
    token = Encoder(tokenizer).end_of_answer_id
    if not model.is_lora or not (corpus.train.targets == token).any():
        return ()
    return (token,) if is_untrained(model, token, list(tokenizer.added_tokens_decoder)) else ()


def is_untrained(model: ModelSection, token: int, special_tokens: Sequence[int]) -> bool:
    """Return whether a model cannot tell a token from another special token.

    Instruction tuning moves a row so little that a trained token can still look untrained. So an `eos_token_id` in
    the model's own `config.json` always counts as trained.
    """
    ends = json.loads(model.architecture).get("eos_token_id")
    if token in (ends if isinstance(ends, list) else [ends]):
        return False
    return measure_twin_distance(model, token, special_tokens) <= TWIN_DISTANCE


def measure_twin_distance(model: ModelSection, token: int, special_tokens: Sequence[int]) -> float:
    """Return the distance from a token's row of the head to the nearest special row, as a share of the row's norm."""
    nearest_ids = sorted(special_tokens, key=lambda other: abs(other - token))[:_NUM_NEIGHBOURS]
    # The last row often only pads the table, and is then untrained too.
    neighbours = [
        other for other in (*nearest_ids, model.vocab_size - 1) if other != token and other < model.vocab_size
    ]
    (head,) = published_shapes(model, embedding_and_head_names(model)[1])
    rows = read_stored_rows(model, head, [token, *neighbours]).float()
    distances = (rows[1:] - rows[0]).norm(dim=1) / rows[0].norm().clamp(min=1e-30)
    return min(distances.tolist(), default=1.0)
