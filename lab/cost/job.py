"""The job that the measurements of cost run."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from lab.corpus import standard_library
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.job_data import with_data
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec, parse_job, template


def bench_corpus(model: ModelSection) -> Corpus:
    """Source code, with its bytes as token ids."""
    return standard_library().corpus(model.seq_len)


def bench_job(model: ModelSection, steps: int, **settings: Any) -> JobSpec:
    """One epoch. ``settings`` as in ``template``. Raises JobSpecError."""
    toml = template(training__steps=steps, training__epoch_steps=steps, market__budget="1000000", **settings)
    return with_data(replace(parse_job(toml), model=model), bench_corpus(model)).checked()
