"""Seeded tests and benchmarks need the same text on every machine."""

import hashlib

from testbed.corpus import python_sources


def test_the_corpus_has_its_known_bytes():
    corpus = python_sources()
    assert len(corpus.train) + len(corpus.validation) == 400_000
    assert 0.03 < len(corpus.validation) / 400_000 < 0.07
    assert hashlib.sha256(corpus.train).hexdigest()[:16] == "3406204c349cfa3c"
