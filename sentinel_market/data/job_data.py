"""The data of a job: the submitter names it by its digest, and verifiers fetch it by that."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.data.corpus import Corpus
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import ConfigError, DownloadFailed, PeerGone
from sentinel_market.ports import BlobSource


def with_data(spec: JobSpec, corpus: Corpus) -> JobSpec:
    """The spec that names this data."""
    data = replace(spec.data, digest=corpus.digest, packed=corpus.packed)
    return replace(spec, data=data, model=replace(spec.model, seq_len=corpus.seq_len))


def fetch_corpus(spec: JobSpec, blobs: BlobSource) -> Corpus:
    """The job's data by its digest. DownloadFailed where it is not served, ConfigError where it does not fit."""
    try:
        data = blobs.get(spec.data.digest)
    except PeerGone as error:
        raise DownloadFailed(f"the job's data cannot be fetched ({error}); try again, or choose another job") from None
    return read_corpus(spec, data)


def read_corpus(spec: JobSpec, data: bytes) -> Corpus:
    """The job's data from the bytes of its file. ConfigError where they are not what the job says."""
    corpus = Corpus.from_bytes(data, seq_len=spec.model.seq_len, vocab_size=spec.model.vocab_size)
    if with_data(spec, corpus) != spec:
        raise ConfigError(f"the data {corpus.digest[:16]} is not the data {spec.data.digest[:16]} as the job states it")
    return corpus
