"""What a release promises to later ones. `python -m scripts.release_files` writes the archive of a release.

If a test of an archive fails, change the code, and never the archive: users have such files.
"""

from __future__ import annotations

import re
import shutil
import tomllib
from contextlib import closing
from pathlib import Path

import pytest

from scripts.check_release import find_problem
from sentinel_market.coordinator.database.database import Database
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import Envelope, open_envelope
from sentinel_market.submitter import Client
from sentinel_market.submitter.receipt import Receipt, read_receipt
from sentinel_market.submitter.verify import verify_result
from sentinel_market.train.evaluation.inference import evaluate_model
from sentinel_market.train.output.blobs import decode_checkpoints
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.settings import Settings
from sentinel_market.utils.version import NUMERICS_VERSION, __version__

ROOT = Path(__file__).parents[2]
RELEASES = ["0.28.0", "0.29.0"]
PINS = {
    12: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    13: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    14: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    15: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
}
"""The pins of each numerics version. Add an entry, and never edit one."""


def test_the_pins_change_only_with_the_numerics_version() -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]
    pins = {line for line in dependencies if line.startswith(("peft", "tokenizers", "torch", "transformers"))}
    assert pins == PINS.get(NUMERICS_VERSION), "raise NUMERICS_VERSION, and add its pins to PINS"


def test_a_release_needs_its_own_tag_and_a_dated_changelog() -> None:
    dated = "\n## 1.2.0 (2027-01-31)\n"
    assert find_problem("v1.2.0", "1.2.0", dated) is None
    assert "v1.3.0" in str(find_problem("v1.3.0", "1.2.0", dated))
    assert "Unreleased" in str(find_problem("v1.2.0", "1.2.0", "\n## Unreleased\n" + dated))
    assert find_problem("v1.2.0", "1.2.0", "\n## 1.2.0\n")


def test_the_changelog_begins_with_unreleased_changes_or_with_this_release() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    title, _, entries = changelog.split("\n## ")[1].partition("\n")
    is_release = find_problem(f"v{__version__}", __version__, changelog) is None
    assert title == "Unreleased" or is_release, "begin the changelog with a section `## Unreleased`"
    assert re.search(r"^- \w", entries, re.MULTILINE), f"add a list entry to the section {title}"


@pytest.fixture(params=RELEASES)
def files(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    shutil.unpack_archive(ROOT / "tests" / "vectors" / f"release-{request.param}.zip", tmp_path / "files")
    return tmp_path / "files"


@pytest.fixture
def receipt(files: Path) -> Receipt:
    receipt = read_receipt(files / "result")
    assert receipt is not None
    return receipt


def test_a_job_file_keeps_its_digest(files: Path, receipt: Receipt) -> None:
    data = (files / "job.json").read_bytes()
    assert JobSpec.from_bytes(data).digest() == receipt.spec.digest() == digest_blob(data)


@pytest.mark.slow
def test_a_result_and_its_receipt_still_verify(files: Path, receipt: Receipt) -> None:
    check = verify_result(files / "result", None)
    assert check.problems == ()
    assert ("NOT CHECKED: the pay" in " ".join(check.sentences)) == (receipt.statement is None)
    assert sum(receipt.steps_by_account().values()) == receipt.spec.training.steps
    assert receipt.proofs


@pytest.mark.slow
def test_a_result_still_loads_and_evaluates(files: Path) -> None:
    data = files / "rows.jsonl"
    data.write_text('{"text": "One and one are two."}\n', encoding="utf-8")
    assert evaluate_model(str(files / "result"), str(data), {}).loss


def test_a_checkpoint_can_be_continued(files: Path, receipt: Receipt) -> None:
    settings = Settings.from_home(files / "home")
    earlier = Client(settings=settings).read_checkpoint(files / "result")
    *stages, manifest = earlier.blobs
    assert digest_blob(manifest) == earlier.start.checkpoint == receipt.records[-1].checkpoint
    states = decode_checkpoints(earlier.spec.model, stages)
    assert [state.digest() for state in states] == [digest_blob(stage) for stage in stages]


def test_a_database_is_migrated_with_its_jobs_blobs_and_messages(files: Path, receipt: Receipt) -> None:
    with closing(Database(files / "coordinator.sqlite3")) as database:
        assert database.jobs.get_file(receipt.job_id) == (files / "job.json").read_bytes()
        assert receipt.records[-1].checkpoint in database.blobs.list_digests(receipt.job_id)
        envelopes = database.messages.read_page(receipt.job_id, 0).envelopes
        messages = [open_envelope(Envelope(text=text, signature=signature)) for text, signature in envelopes]
        assert receipt.signers
        assert {signer.key for signer in receipt.signers} <= {signed.signer for signed in messages}
