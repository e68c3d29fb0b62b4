"""A verifier checks a job file's figures against the data, and accepts only bounded work."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.engine.models import store
from sentinel_market.engine.models.folder import describe_folder
from sentinel_market.node.machine.maintenance import remove_old_files
from sentinel_market.node.machine.policy import JobPolicy, ModelPolicy
from sentinel_market.node.process import rank
from sentinel_market.protocol.job import JobSpec
from sentinel_market.utils.errors import ConfigError, JobUnavailableError
from testbed.machines import MACHINES
from testbed.models import cpu_class, make_job_spec, with_corpus
from testbed.pipeline import batch_rows
from testbed.scripted_job import StartJob, SteppedSession
from testbed.small_job import make_listing
from tests.unit.engine.models.test_hub import Hub, hub, strangers_model
from verifier.jobs.acceptance import Inspection, _inspect, _read_court, inspect_job, start_job_process

__all__ = ["hub"]

NUM_ROWS, SHORT, LONG = 1024, 2, 16


def make_rows(long_rows: Any) -> Sequences:
    tokens = torch.ones((NUM_ROWS, LONG), dtype=torch.int32)
    targets = torch.full_like(tokens, IGNORED)
    targets[:, SHORT - 1] = targets[list(long_rows), LONG - 1] = 1
    return Sequences(tokens, targets)


def inspect(spec: JobSpec, corpus: Corpus, stated: dict[str, int], *, disk_bytes: int = 10**9) -> Inspection:
    spec = with_corpus(spec, corpus)
    machine = MACHINES["cpu"].model_copy(update={"classes": ()})
    spec = replace(spec, data=replace(spec.data, **stated))
    return _inspect(
        spec, corpus.to_bytes(), Devices(), machine, ModelPolicy(public_only=False, max_disk_bytes=disk_bytes)
    )


@pytest.mark.parametrize(
    ("settings", "long_batches", "long_rows_in_batch"),
    [
        ({"steps": 8}, range(8), 4),
        ({"steps": 32, "replicas": 2, "local_steps": 16}, range(1, 32, 2), 4),
        ({"steps": 256}, range(256), 1),
        ({"steps": 256}, range(100, 116), 4),
        ({"steps": 256, "replicas": 8}, [8 * cursor + 3 for cursor in range(32)], 4),
    ],
    ids=["unread filler rows", "local steps", "padding", "long steps and then a close", "one replica"],
)
def test_the_stated_length_covers_the_rows_that_the_steps_read(
    lora: ModelSection, settings: dict[str, int], long_batches: Any, long_rows_in_batch: int
) -> None:
    spec = make_job_spec(lora, batch_size=4, microbatch_size=4, eval_sequences=0, **settings)
    batches = [batch_rows(NUM_ROWS, index, training_config(spec)) for index in long_batches]
    corpus = Corpus(make_rows(row for rows in batches for row in rows[:long_rows_in_batch]), make_rows([]))

    with pytest.raises(ConfigError, match=f"states {LONG - 1}"):
        inspect(spec, corpus, {"mean_length": LONG - 1})
    inspect(spec, corpus, {"mean_length": LONG})


def test_long_rows_that_nothing_reads_cost_nothing(lora: ModelSection) -> None:
    spec = make_job_spec(lora, steps=1, batch_size=4, eval_sequences=4)
    unread = set(range(NUM_ROWS)) - set(batch_rows(NUM_ROWS, 0, training_config(spec)))
    corpus = Corpus(make_rows(unread), make_rows(range(4, NUM_ROWS)))
    inspect(spec, corpus, {"mean_length": SHORT, "validation_length": SHORT})


def test_long_validation_rows_are_checked(lora: ModelSection) -> None:
    spec, corpus = make_job_spec(lora, eval_steps=1), Corpus(make_rows([]), make_rows(range(NUM_ROWS)))
    inspect(spec, corpus, {"validation_length": LONG})
    with pytest.raises(ConfigError, match=f"states {SHORT}"):
        inspect(spec, corpus, {"validation_length": SHORT})


def test_a_jobs_round_must_fit_the_disk(lora: ModelSection) -> None:
    corpus = Corpus(make_rows([]), make_rows([]))
    inspect(make_job_spec(lora), corpus, {})
    with pytest.raises(ConfigError, match=r"of disk, and this machine lacks .* --max-disk-gb"):
        inspect(make_job_spec(lora, replicas=2), corpus, {}, disk_bytes=0)


def test_only_admitted_verifiers_that_serve_the_model_can_judge(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = post_job(replicas=2)
    own, unwilling, worker = (party.account for party in (job.party, job.add_judge(), job.add_judge()))
    serving = {"role": "verifier", "private_submitters": ("*",)}
    listings = [
        make_listing(own).model_copy(update=serving),
        make_listing("0x" + "1" * 40).model_copy(update=serving),
        make_listing(unwilling).model_copy(update=serving | {"private_submitters": ()}),
        make_listing(worker).model_copy(update=serving | {"role": "worker"}),
    ]
    monkeypatch.setattr(job.party.coordinator, "get_listings", lambda: listings)
    private = replace(job.spec, model=replace(job.spec.model, digest="0" * 64))

    assert _read_court(job.party, job.chain.get_job(), private).judges == (listings[0],)


@pytest.fixture
def without_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inspect a job and fetch its model in this process, which has the stand-in for the Hub."""

    def fetch_model(spec: JobSpec, *_: Any, policy: ModelPolicy, **__: Any) -> None:
        rank.admit_job(spec, policy, "verifier", 1)
        rank.fetch_base_model(spec, None, policy)

    monkeypatch.setattr("verifier.jobs.acceptance.JobProcess", fetch_model)
    monkeypatch.setattr("verifier.jobs.acceptance.call_all", lambda _, function, *args, **__: [function(*args)])
    monkeypatch.setattr("verifier.jobs.acceptance.ChildProcess", Mock())
    monkeypatch.setattr("verifier.jobs.acceptance.limit_memory", Mock())


@pytest.mark.usefixtures("toy_model", "without_children")
def test_a_jobs_base_model_outlasts_its_withdrawal_and_other_downloads_until_the_job_is_deleted(
    post_job: StartJob, hub: Hub, folders: dict[str, Path], tmp_path: Path
) -> None:
    scripted = post_job(replicas=2)
    scripted.accept()
    verifier = scripted.party
    without_files = replace(verifier, directory=tmp_path / "empty")
    job = scripted.chain.get_job()
    spec = replace(scripted.spec, model=strangers_model(tmp_path))
    policy = JobPolicy(machine=MACHINES["cpu"].model_copy(update={"classes": (cpu_class(),)}))
    start_job_process(verifier, job, spec, policy, verifier.devices)
    other = describe_folder(folders["gpt-2"], "other")

    def unload_and_make_room() -> None:
        store.open_model(other)
        tensors = other.tensors.values()
        store.make_room(other, tensors, max_bytes=store.missing_bytes(other, tensors))

    SteppedSession(verifier, job.id, scripted.spec).outbox.release(["an earlier round"])
    hub.needs_token = True
    with pytest.raises(JobUnavailableError):
        unload_and_make_room()
    without_disk = replace(policy, max_disk_bytes=0)
    inspect_job(verifier, job, spec, without_disk)
    start_job_process(verifier, job, spec, without_disk, verifier.devices)
    with pytest.raises(ConfigError, match="--private-for"):  # The acceptance on the chain approves nothing.
        inspect_job(without_files, job, spec, policy)

    remove_old_files(verifier, keep=())
    unload_and_make_room()
    assert store.list_downloaded_models() == []
