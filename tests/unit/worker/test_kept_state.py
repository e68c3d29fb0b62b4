"""A worker downloads no state that it has had, and its finished update outlives an absence."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from sentinel_market.engine.compute.mapped import to_buffer
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import StartSection
from sentinel_market.node.job.catch_up import BlobMissingError
from sentinel_market.node.job.kept_states import KeptStates
from sentinel_market.protocol.costs.storage import count_catch_up_updates, worker_disk_bytes
from sentinel_market.protocol.market import Job, RoundRecord
from sentinel_market.utils.mapped import find_file
from testbed.in_memory import CONTACT_SECONDS, JOB
from testbed.scripted_job import FIRST, ROUNDS, ScriptedJob, StartJob, SteppedSession
from tests.unit.worker.holder import Holder
from tests.unit.worker.test_round import finish_round, make_member, run_before
from tests.unit.worker.test_service import make_worker
from worker.state import StageState

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("toy_model")]
UPLOADING = replace(ROUNDS, checkpoint_steps=1)


def read_manifest(job: ScriptedJob, index: int = -1) -> CheckpointManifest:
    return CheckpointManifest.from_bytes(job.storage.blobs[job.records[index].checkpoint])


def start_process(job: ScriptedJob) -> StageState:
    """Return the first worker's state in a new process, which has nothing but the disk."""
    session = SteppedSession(job.workers[FIRST], JOB, job.spec)
    return StageState(session, job.build_stages()[0])


def catch_up(job: ScriptedJob) -> set[str]:
    """Check that the worker reaches the newest record, and return the tensors' blobs that it has downloaded."""
    coordinator = job.workers[FIRST].coordinator
    with patch.object(coordinator, "get_blob", wraps=coordinator.get_blob) as get_blob:
        result = start_process(job).catch_up(job.chain.get_job(), wait=Mock(), after_step=Mock())
    assert result.digest() == read_manifest(job).stages[0]
    return {call.args[1] for call in get_blob.call_args_list} - {record.checkpoint for record in job.records}


def start_with_kept_state(start_job: StartJob, local_steps: int = 2) -> ScriptedJob:
    job = start_job(replicas=2, local_steps=local_steps, rounds=UPLOADING)
    job.train_round()
    assert catch_up(job) == set(read_manifest(job).stages)
    return job


def list_files(job: ScriptedJob) -> list[Path]:
    return sorted(KeptStates(job.workers[FIRST].directory).folder.glob("*/*/*"))


@pytest.mark.parametrize("local_steps", [1, 2])
def test_a_new_process_fetches_only_the_merged_updates_that_it_lacks(start_job: StartJob, local_steps: int) -> None:
    job = start_with_kept_state(start_job, local_steps)
    assert catch_up(job) == set()
    job.train_round()
    job.train_round()
    assert catch_up(job) == {*read_manifest(job, -2).updates, *read_manifest(job).updates}
    assert catch_up(job) == set()
    assert len({path.parent for path in list_files(job)}) == 1


def test_a_checkpoint_is_fetched_if_it_is_smaller_than_the_updates(start_job: StartJob) -> None:
    job = start_with_kept_state(start_job)
    for _ in range(count_catch_up_updates(job.spec) + 1):
        job.train_round()
    assert catch_up(job) == set(read_manifest(job).stages)


@pytest.mark.parametrize(("damage", "rounds_missed"), [("bit", 0), ("bit", 1), ("short", 0), ("missing", 0)])
def test_a_damaged_state_is_fetched_again(start_job: StartJob, damage: str, rounds_missed: int) -> None:
    job = start_with_kept_state(start_job)
    job.train_round()
    catch_up(job)
    weights = list_files(job)[-1]
    data = bytearray(weights.read_bytes())
    data[2] ^= 1
    weights.unlink()
    if damage != "missing":
        weights.write_bytes(data if damage == "bit" else data[:-1])
    for _ in range(rounds_missed):
        job.train_round()

    assert read_manifest(job).stages[0] in catch_up(job)
    assert catch_up(job) == set()


def test_keeping_a_state_copies_no_vector(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_with_kept_state(start_job)
    job.train_round()
    monkeypatch.setenv("XDG_CACHE_HOME", str(job.workers[FIRST].directory))
    monkeypatch.setattr("sentinel_market.utils.mapped.LARGE_BYTES", 64)
    state = start_process(job).catch_up(job.chain.get_job(), wait=Mock(), after_step=Mock())

    for vector in (state.weights, state.first_moment):
        descriptor, _ = find_file(to_buffer(vector))
        assert os.fstat(descriptor).st_ino in {path.stat().st_ino for path in list_files(job)}


def test_a_state_that_does_not_fit_is_not_kept(start_job: StartJob) -> None:
    job = start_job(replicas=2, rounds=UPLOADING)
    job.train_round()
    with patch(
        "sentinel_market.node.job.kept_states.write_or_link", lambda _, blob: Path("/dev/full").write_bytes(blob)
    ):
        catch_up(job)
    assert list_files(job) == []


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_job_that_continues_another_needs_only_its_last_update(start_job: StartJob, has_checkpoint: bool) -> None:
    job = start_with_kept_state(start_job)
    job.train_round()
    manifest = read_manifest(job)
    later = replace(job.chain.get_job(), id="e" * 64)
    spec = replace(job.spec, start=StartSection(checkpoint=job.records[-1].checkpoint))
    session = SimpleNamespace(participant=job.workers[FIRST], job_id=later.id, spec=spec, snapshot=job.snapshot)
    state = StageState(session, job.build_stages()[0])
    records = job.records

    def iter_records(asked: Job) -> Iterator[RoundRecord]:
        return reversed(records if asked.id == JOB else [])

    with patch.object(job.chain, "iter_records", iter_records):
        if has_checkpoint:
            job.storage.blobs[manifest.stages[0]] = b"a download of this would fail"
            assert state.catch_up(later, wait=Mock(), after_step=Mock()).digest() == manifest.stages[0]
        else:  # A stranger has only named the digest.
            del job.storage.blobs[manifest.stages[0]]
            with pytest.raises(BlobMissingError):
                state.catch_up(later, wait=Mock(), after_step=Mock())
    assert KeptStates(job.workers[FIRST].directory).list_jobs() == [later.id if has_checkpoint else JOB]


@pytest.mark.parametrize(
    ("free", "max_bytes", "left"), [(99, 40, "abc"), (99, 39, "ac"), (9, 99, "ac"), (0, 19, "abc")]
)
def test_the_oldest_states_of_other_jobs_make_room(tmp_path: Path, *, free: int, max_bytes: int, left: str) -> None:
    kept = KeptStates(tmp_path)
    for age, job_id in enumerate(letter * 64 for letter in "abc"):
        kept.write(job_id, 0, 1, parts=[bytes(10)])
        os.utime(kept.folder / job_id, (age, age))
    with patch("shutil.disk_usage", return_value=SimpleNamespace(free=free)):
        kept.make_room("a" * 64, 20, max_bytes=max_bytes)
    assert kept.list_jobs() == [letter * 64 for letter in left]


@pytest.mark.parametrize("continues", [True, False])
def test_a_job_does_not_evict_the_state_from_which_it_continues(start_job: StartJob, continues: bool) -> None:
    job = start_with_kept_state(start_job)
    spec = replace(job.spec, start=StartSection(checkpoint=job.records[-1].checkpoint if continues else "f" * 64))
    worker = make_worker(job.workers[FIRST], max_disk_bytes=worker_disk_bytes(spec))
    worker._require_disk(replace(job.chain.get_job(), id="e" * 64), spec)
    assert bool(list_files(job)) == continues


def test_a_worker_without_a_slot_deletes_only_old_states(post_job: StartJob) -> None:
    participant = post_job().add_participant()
    kept = KeptStates(participant.directory)
    for job_id in ("0" * 64, JOB):
        kept.write(job_id, 0, 1, parts=[b"state"])
    os.utime(kept.folder / ("0" * 64), (0, 0))
    make_worker(participant).resume_slots()
    assert kept.list_jobs() == [JOB]


def test_a_stray_folder_is_no_job(tmp_path: Path) -> None:
    kept = KeptStates(tmp_path)
    (kept.folder / "lost+found").mkdir(parents=True)
    assert kept.list_jobs() == []


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_restart_sends_the_update_that_was_not_uploaded(start_job: StartJob, is_damaged: bool) -> None:
    job = start_job(replicas=2, local_steps=2)
    killed = Holder(job)
    killed.session.outbox.upload_next = Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        killed.train(pytest.fail, make_member(killed))
    (blob,) = filter(Path.is_file, (killed.participant.directory / JOB).iterdir())
    if is_damaged:
        blob.write_bytes(b"damaged")

    holder = Holder(job)
    member = make_member(holder)
    holder.train(lambda: finish_round(job), member)
    assert (job.paid_steps(), holder.stage.num_runs) == (2, int(is_damaged))
    holder.train(lambda: finish_round(job), member)  # The next round must not reuse that update.
    assert job.paid_steps() == 4
    assert job.findings == []


def test_an_update_is_finished_and_paid_although_the_verifier_was_away_for_the_round(start_job: StartJob) -> None:
    holder = Holder(job := start_job(replicas=2, local_steps=3))
    holder.verifier_state = None
    run_before(holder.stage, "step_locally", lambda: holder.update(3 * CONTACT_SECONDS))

    def come_back() -> None:
        assert holder.update(ROUNDS.seconds)
        job.restart_verifier()
        finish_round(job)

    holder.train(come_back, make_member(holder))
    assert job.paid_steps() == 3
    assert holder.holds_slot
