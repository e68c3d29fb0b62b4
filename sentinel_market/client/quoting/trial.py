"""Checks that a model can be trained and audited in 16 bits. This needs the weights, so it follows the quote.

In an *audit*, a verifier computes a worker's step again and compares the results. That works only if the rounding error
of 16 bits is small. So `Client.try_model` measures the error on one short batch before anything is paid. If it is too
large, the job is planned again in another precision.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from sentinel_market.client.quoting.quote import Quote, replan, with_base_digest
from sentinel_market.client.quoting.request import JobRequest
from sentinel_market.config.job import JobSpec, Precision
from sentinel_market.data.corpus import IGNORED, token_ids
from sentinel_market.models.base_model import require_base_model
from sentinel_market.training.batches import Batch, Microbatch
from sentinel_market.training.job import job_batch, read_corpus, training_config
from sentinel_market.training.model import StageModel
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.audit import MAX_ROUNDING, measure_rounding

_TRIAL_TOKENS: Final = 128


def try_model(quote: Quote) -> Quote:
    """Download the base model, try it in the quote's precision, and return the quote that can be posted.

    The new quote has other terms if the model needs another precision, or if its weights are larger than its
    config.json says. Its first warning then says why.

    Raises:
        UserError: The model cannot be checked in the precision that was asked for, or in any that fits the hardware.
    """
    spec = with_base_digest(quote)
    request = replace(quote.request, model=spec.model)
    if spec.model.base_bits > quote.spec.model.base_bits:
        reason = "the weights have 32 bits, and their config.json says 16"
        quote = _replan_or_explain(quote, request, reason)
    else:
        quote = replace(quote, spec=spec, request=request)
    if quote.needs_trial:
        quote = _try_precision(quote)
    return replace(quote, needs_trial=False)


def _try_precision(quote: Quote) -> Quote:
    """Measure the gradient's rounding error on one batch, and change the precision if it is too large for an audit.

    Raises:
        ConfigError: The precision must change, but the user has chosen it, or the job does not fit with another.
    """
    spec, precision = quote.spec, quote.spec.training.precision
    require_base_model(spec.model)
    model = StageModel(spec.model)
    batch = _trial_batch(spec, quote.data)
    weights = model.initial_weights(spec.seed)

    def rounding_in(precision: Precision) -> float:
        config = replace(training_config(spec), precision=precision, objective="cross_entropy")
        return measure_rounding(model, weights, batch, config)

    rounding = rounding_in(precision)
    if rounding <= MAX_ROUNDING:
        return quote
    reason = f"the model overflows in {precision}"
    if math.isfinite(rounding):
        reason = (
            f"the model's gradient in {precision} is {100 * rounding:.0f} % off, "
            f"and an audit can check at most {100 * MAX_ROUNDING:.0f} %"
        )

    # bf16 rounds eight times more than fp16, so it helps only against overflow.
    other_half: Precision = "bf16" if precision == "fp16" else "fp16"
    may_help = other_half == "fp16" or math.isinf(rounding)
    fallback: Precision = other_half if may_help and rounding_in(other_half) <= MAX_ROUNDING else "fp32"
    request = replace(
        quote.request,
        options=replace(quote.options, precision=fallback),
        fixed=(*quote.request.fixed, "precision"),
    )
    # Plan again even if the user chose the precision, so that the error advises only a precision that fits.
    try:
        replanned = replan(quote, request, reason=reason)
    except ConfigError as error:
        raise ConfigError(f"{reason}, so it needs --precision {fallback}; then {error}") from None
    if quote.options.precision is not None:
        raise ConfigError(f"{reason}; use --precision {fallback}")
    return replanned


def _replan_or_explain(quote: Quote, request: JobRequest, reason: str) -> Quote:
    try:
        return replan(quote, request, reason=reason)
    except ConfigError as error:
        raise ConfigError(f"{reason}, so {error}") from None


def _trial_batch(spec: JobSpec, data: bytes) -> Batch:
    """Return the beginning of the job's first sequence. Each token is a target, because a prompt may fill all of it."""
    first = job_batch(spec, read_corpus(spec, data), replica=0, cursor=0).microbatches[0]
    tokens = first.tokens[:1, :_TRIAL_TOKENS]
    targets = first.targets[:1, :_TRIAL_TOKENS].clone()
    targets[:, :-1] = token_ids(tokens)[:, 1:]
    return Batch((Microbatch(tokens, targets),), int((targets != IGNORED).sum()))
