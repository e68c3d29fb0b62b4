"""Payment comes before delivery: each kind of blob against each role, before and after the record that pays it."""

from base64 import b64encode
from dataclasses import replace

import httpx
import pytest

from sentinel_market.coordinator.app import get_openapi_schema
from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.config.spec import SHARD_MAGIC
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    EvidenceIndex,
    StepEvidence,
    open_envelope,
    sign_message,
)
from sentinel_market.utils.blobs import digest_blob
from testbed.localnet import Party
from testbed.small_job import DATA, DIGEST, make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, get_status, tensor_file, wait_until

pytestmark = pytest.mark.chain


class Pipeline:
    """A job of three stages, whose roles have names. It keeps its history, so a record deletes no update."""

    def __init__(self, parties: Parties, server: Server) -> None:
        self.server = server
        model, rounds = replace(make_spec().model, num_layers=3), RoundsSection(steps=4, keep_history=True)
        self.job: PostedJob = parties.post_job(stages=3, model=model, rounds=rounds)
        self.workers = parties.workers
        self.leases = [self.job.claim(worker, slot) for slot, worker in enumerate(self.workers)]
        self.job.close_round(roster=self.leases)
        self.verifier = parties.verifier
        self.roles = {f"stage {stage}": worker for stage, worker in enumerate(self.workers)} | {
            "submitter": parties.submitter,
            "verifier": self.verifier,
            "other verifier": parties.judge,
            "owner": parties.net.owner,
            "stranger": parties.outsider,
        }
        server.client(parties.submitter).put_job_file(self.job.id, self.job.spec.to_bytes())

    def upload(self, party: Party, data: bytes) -> str:
        return self.server.client(party).put_blob(self.job.id, data)

    def post_update(self, stage: int, cursor: int, previous: str = DIGEST, blob: str = "") -> tuple[str, str]:
        """Return the digests of the message and of its blob."""
        blob = blob or self.upload(self.workers[stage], tensor_file("codes", "scales", "losses.steps"))
        message = self.job.update(self.leases[stage], blob, cursor).model_copy(update={"previous": previous})
        return open_envelope(self.server.post(self.workers[stage], message)).digest, blob

    def pay(self, newest_updates: list[str], *, steps: int, checkpoint: str = DIGEST) -> None:
        self.job.close_round(checkpoint=checkpoint, cursor=steps, roster=self.leases, updates=newest_updates)

    def list_readers(self, digest: str) -> set[str]:
        """Return the roles that get a blob."""
        url = f"{self.server.url}/jobs/{self.job.id}/blobs/{digest}"
        with httpx.Client(trust_env=False, timeout=60) as http:
            statuses = {
                name: http.get(url, headers=self.server.headers(party)).status_code
                for name, party in self.roles.items()
            }
        assert set(statuses.values()) <= {200, 403}
        return {name for name, status in statuses.items() if status == 200}


MEMBERS = {"submitter", "verifier", "stage 0", "stage 1", "stage 2"}


@pytest.fixture
def pipeline(parties: Parties, server: Server) -> Pipeline:
    return Pipeline(parties, server)


def test_updates_and_checkpoints_are_delivered_by_the_record_that_pays_them(pipeline: Pipeline) -> None:
    superseded, superseded_blob = pipeline.post_update(0, 0)
    first, first_blob = pipeline.post_update(0, 0, superseded)
    _, next_blob = pipeline.post_update(0, 2)
    manifest, state = pipeline.server.put_checkpoint(pipeline.verifier, pipeline.job)
    next_manifest, next_state = pipeline.server.put_checkpoint(pipeline.verifier, pipeline.job)
    for checkpoint in (manifest, next_manifest):
        pipeline.server.post(
            pipeline.verifier, pipeline.job.round_message(pipeline.job.build_record(checkpoint=checkpoint))
        )

    assert pipeline.list_readers(pipeline.upload(pipeline.roles["submitter"], DATA)) == MEMBERS
    assert pipeline.list_readers(first_blob) == {"stage 0", "verifier"}
    assert pipeline.list_readers(state) == {"verifier"}

    pipeline.pay([first, DIGEST, DIGEST], steps=2, checkpoint=manifest)

    for paid in (first_blob, manifest, state):
        assert pipeline.list_readers(paid) == MEMBERS
    for unpaid in (next_blob, superseded_blob):
        assert pipeline.list_readers(unpaid) == {"stage 0", "verifier"}
    assert pipeline.list_readers(next_state) == {"verifier"}


def test_a_successor_cannot_buy_unpaid_training_by_signing_its_messages_again(pipeline: Pipeline) -> None:
    job, server = pipeline.job, pipeline.server
    victim, thief, _ = pipeline.workers
    _, victims_blob = pipeline.post_update(0, 0)
    job.leave(victim, pipeline.leases[0])
    pipeline.leases[0] = job.claim(thief, 0)
    job.close_round(roster=pipeline.leases)
    copy = job.update(pipeline.leases[0], victims_blob)

    status = get_status(server.post, thief, copy)
    pipeline.pay([sign_message(thief.key, copy).digest, DIGEST, DIGEST], steps=1)

    assert pipeline.list_readers(victims_blob) == {"verifier"}
    assert status == 409


def test_a_successor_that_computes_the_same_bytes_may_name_and_read_them(pipeline: Pipeline) -> None:
    data = tensor_file("codes", "scales")
    pipeline.upload(pipeline.workers[0], data)
    _, blob = pipeline.post_update(1, 0, blob=pipeline.upload(pipeline.workers[1], data))

    assert pipeline.list_readers(blob) == {"stage 0", "stage 1", "verifier"}


def test_an_upload_of_other_bytes_under_a_known_digest_proves_nothing(pipeline: Pipeline) -> None:
    job, server, thief = pipeline.job, pipeline.server, pipeline.workers[0]
    _, victims_blob = pipeline.post_update(2, 0)
    url = f"{server.url}/jobs/{job.id}/blobs/{victims_blob}"

    assert httpx.put(url, content=b"?", headers=server.headers(thief), trust_env=False, timeout=60).status_code == 422
    assert get_status(server.post, thief, job.update(pipeline.leases[0], victims_blob)) == 409


@pytest.mark.parametrize("named_as", ["shard", "merged update"])
def test_a_submitter_cannot_declare_future_work_an_input(parties: Parties, server: Server, named_as: str) -> None:
    """Training is deterministic, so an unpaid first try reveals the digests that a second job will produce."""
    shard, state, update = SHARD_MAGIC + bytes(64), tensor_file("weights"), tensor_file("codes", "scales")
    shards = [shard, update] if named_as == "shard" else [shard]
    data = bytes.fromhex("".join(map(digest_blob, shards)))
    start = with_manifest([state], [digest_blob(update)] if named_as == "merged update" else [])
    spec = make_spec()
    spec = replace(
        spec,
        data=replace(spec.data, digest=digest_blob(data), size=len(data), shards=len(shards)),
        start=replace(spec.start, checkpoint=digest_blob(start[-1])),
    )
    job = parties.post_job(terms={"job_file": spec.digest()})
    job.claim(parties.workers[0], 0)
    submitter, worker = server.client(parties.submitter), server.client(parties.workers[0])
    submitter.put_job_file(job.id, spec.to_bytes())
    inputs = {submitter.put_blob(job.id, blob): blob for blob in (data, shard, *start)}
    for digest, blob in inputs.items():
        assert worker.get_blob(job.id, digest, max_bytes=999) == blob

    unpaid = worker.put_blob(job.id, update)

    assert get_status(lambda: submitter.get_blob(job.id, unpaid, max_bytes=999)) == 403


def test_a_report_opens_only_its_evidence_and_only_to_verifiers_and_the_owner(pipeline: Pipeline) -> None:
    job, verifier = pipeline.job, pipeline.verifier
    _, update = pipeline.post_update(0, 0)
    tensors = pipeline.upload(verifier, tensor_file("weights", "tokens"))
    step = StepEvidence(message=pipeline.server.post(verifier, job.validation()), tensors=tensors)
    index = pipeline.upload(verifier, EvidenceIndex(qualifying_step=step, false_step=step).to_bytes())
    pipeline.server.post(verifier, job.report(LeaseId(0, 1), evidence=index))

    for evidence in (index, tensors):
        assert pipeline.list_readers(evidence) == {"verifier", "other verifier", "owner"}
    assert pipeline.list_readers(update) == {"stage 0", "verifier"}


def test_no_route_gives_unpaid_work_to_any_role_but_its_author_and_the_verifier(pipeline: Pipeline) -> None:
    job, server, verifier = pipeline.job, pipeline.server, pipeline.verifier
    message, update = pipeline.post_update(2, 0)
    manifest, state = server.put_checkpoint(verifier, job)
    server.post(verifier, job.round_message(job.build_record(checkpoint=manifest, cursor=1, roster=pipeline.leases)))
    tensors = pipeline.upload(verifier, tensor_file("weights", "losses.0"))
    step = StepEvidence(message=server.post(verifier, job.validation(manifest, steps=1)), tensors=tensors)
    index = pipeline.upload(verifier, EvidenceIndex(qualifying_step=step, false_step=step).to_bytes())
    report = job.report(pipeline.leases[2], evidence=index)
    server.post(verifier, report)

    blobs = {"update": update, "checkpoint": state, "evidence": tensors}
    client = server.client(verifier)
    contents = {kind: client.get_blob(job.id, digest, max_bytes=4096) or b"" for kind, digest in blobs.items()}
    parameters = {
        "job": job.id,
        "number": job.read().number,
        "address": pipeline.workers[2].account,
        "case_id": server.domain.report_digest(report.report),
        "pool": 1,
        "filename": "none.whl",
        "run": job.read().newest_record,  # `test_relay` checks who may read a tensor.
        "cursor": 0,
        "stage": 0,
        "direction": "forward",
        "microbatch": 0,
    }
    paths = {
        path.format(digest=digest, **parameters)
        for path, operations in get_openapi_schema()["paths"].items()
        for digest in (message, manifest, index, *blobs.values())
        if "get" in operations
    }

    def list_received(headers: dict[str, str]) -> set[str]:
        answers = b"".join(http.get(path, params={"signed": 1}, headers=headers).content for path in paths)
        return {
            kind
            for kind, content in contents.items()
            if any(form in answers for form in (content[-16:], content[-16:].hex().encode(), b64encode(content)))
        }

    with httpx.Client(base_url=server.url, trust_env=False, timeout=60) as http:
        wait_until(lambda: http.get(f"/api/cases/{parameters['case_id']}").status_code == 200)
        received = {name: list_received(server.headers(party)) for name, party in pipeline.roles.items()}
        received["public"] = list_received({})

    assert {name: kinds for name, kinds in received.items() if kinds} == {
        "stage 2": {"update"},
        "verifier": {"update", "checkpoint", "evidence"},
        "other verifier": {"evidence"},
        "owner": {"evidence"},
    }


def test_a_paid_checkpoint_that_arrives_late_is_delivered(pipeline: Pipeline) -> None:
    manifest, state = pipeline.server.put_checkpoint(pipeline.verifier, pipeline.job)
    client = pipeline.server.client(pipeline.verifier)
    blobs = [client.get_blob(pipeline.job.id, digest, max_bytes=4096) for digest in (state, manifest)]
    pipeline.pay([DIGEST] * 3, steps=1, checkpoint=manifest)
    pipeline.server.lose_storage()

    pipeline.upload(pipeline.verifier, blobs[0])
    assert pipeline.list_readers(state) == {"verifier"}
    pipeline.upload(pipeline.verifier, blobs[1])
    assert pipeline.list_readers(state) == MEMBERS
