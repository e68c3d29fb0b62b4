"""A pipeline of real programs, each with a store of its own, behind a stand-in hub."""

from pathlib import Path

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model
from tests.support.sharded_job import run_job, stage_bytes
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]


def test_the_submitter_stores_no_weights_and_each_worker_those_of_its_stage(tmp_path: Path) -> None:
    byte_tokenizer().save_pretrained(write_model(tmp_path / "model", max_shard_size="40KB"))
    write_rows(tmp_path / "rows.jsonl", chat_rows(40))
    record, usage = run_job(tmp_path, 2, [str(tmp_path / "rows.jsonl"), "--steps", "2"])
    assert record.steps == 2
    assert usage["submitter"].stored == 0
    assert 0 < usage["submitter"].downloaded < sum(file.size for file in record.model.files) / 10
    for stage in range(2):
        assert stage_bytes(record, stage) < usage[f"worker-{stage}"].stored < 0.7 * usage["verifier-1"].stored
