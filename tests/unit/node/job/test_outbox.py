"""The order in which uploads use the link."""

import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.clock import Clock
from sentinel_market.node.job.outbox import Outbox, read_blob
from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import NO_CHECKPOINT, Report
from sentinel_market.protocol.messages import (
    Envelope,
    Finding,
    Message,
    ReportMessage,
    RoundMessage,
    ValidationLossMessage,
    open_envelope,
    sign_message,
)
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.blobs import digest_blob
from testbed.in_memory import MemoryCoordinator, Storage
from testbed.small_job import DIGEST, WORKER, make_spec, make_update
from tests.unit.protocol.support import make_record


class HeldCoordinator:
    """An upload lasts until its event is set."""

    def __init__(self, *blobs: bytes) -> None:
        self.has_begun = {blob: threading.Event() for blob in blobs}
        self.may_end = {blob: threading.Event() for blob in blobs}
        self.arrived: list[bytes] = []

    def has_blob(self, _job_id: str, _digest: str) -> bool:
        return False

    def put_blob(self, _job_id: str, data: bytes) -> None:
        self.has_begun[data].set()
        assert self.may_end[data].wait(30)
        self.arrived.append(data)


def test_an_upload_in_the_background_yields_to_an_update(tmp_path: Path) -> None:
    coordinator = HeldCoordinator(b"update")
    outbox = Outbox(coordinator, "job", tmp_path)
    outbox.add("round", blobs=[b"update"])
    threading.Thread(target=outbox.upload_next, args=("feed",)).start()
    assert coordinator.has_begun[b"update"].wait(30)
    threading.Timer(0.1, coordinator.may_end[b"update"].set).start()

    outbox.yield_uplink()

    assert coordinator.arrived == [b"update"]


def test_a_damaged_blob_makes_way_for_a_good_copy(tmp_path: Path) -> None:
    path = tmp_path / digest_blob(b"good")
    path.write_bytes(b"damaged")
    assert read_blob(tmp_path, path.name) is None
    assert not path.exists()


def test_a_large_update_is_uploaded_although_a_predecessor_has_stored_the_same_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.node.job.outbox._LARGE_BLOB_BYTES", 0)
    storage = Storage(make_spec(), Clock())
    digest = MemoryCoordinator(storage, "predecessor").put_blob("job", b"update")
    key = SigningKey(b"1" * 32)
    signed = sign_message(key, make_update(0, 1).model_copy(update={"blob": digest}))
    outbox = Outbox(MemoryCoordinator(storage, key.address), "job", tmp_path)
    outbox.add("step", blobs=[b"update"], envelope=signed.envelope)

    outbox.upload_next("feed")

    assert storage.feed == [signed]


class RefusingCoordinator:
    """It refuses the blob b"large" with `status`, and notes the kinds of the messages that arrive."""

    def __init__(self, directory: Path, status: int | None) -> None:
        self.status = status
        self.outbox = Outbox(self, DIGEST, directory)
        self.kinds: list[str] = []

    def has_blob(self, _job_id: str, _digest: str) -> bool:
        return False

    def put_blob(self, _job_id: str, data: bytes, **_: object) -> None:
        if self.status and data == b"large":
            raise RequestRefusedError(self.status, "no room")

    def post_message(self, _job_id: str, envelope: Envelope) -> None:
        self.kinds.append(open_envelope(envelope).message.kind)

    def publish(self, message: Message, *blobs: bytes) -> None:
        session = Mock(outbox=self.outbox, participant=Mock(key=SigningKey(b"1" * 32)))
        JobSession.publish(session, message, label="label", blobs=blobs)

    def receive(self) -> list[str]:
        for _ in range(10):
            with suppress(RequestRefusedError):
                self.outbox.upload_next("feed")
        return self.kinds


@pytest.mark.parametrize("status", [402, 409, 413, 507])
def test_only_a_verdict_overtakes_a_refused_upload(tmp_path: Path, status: int) -> None:
    coordinator = RefusingCoordinator(tmp_path, status)
    record = replace(make_record((WORKER,), (0,)), checkpoint=NO_CHECKPOINT)
    coordinator.outbox.add("results", blobs=[b"large"])
    coordinator.publish(ValidationLossMessage(job=DIGEST, checkpoint=DIGEST, steps=1, loss=1))
    coordinator.publish(make_update(0, 1))
    coordinator.publish(RoundMessage(job=DIGEST, record=record))
    assert coordinator.receive() == ["round"]

    coordinator.status = None

    assert coordinator.receive() == ["round", "validation_loss", "update"]
    assert coordinator.outbox.refusal is None


def test_evidence_waits_for_a_full_disk_but_not_for_its_quota(tmp_path: Path) -> None:
    coordinator = RefusingCoordinator(tmp_path, 507)
    parties = dict.fromkeys(("key", "reporter"), "0x" + "1" * 40)
    report = Report(job=DIGEST, accused=WORKER, violation=DIGEST, evidence=digest_blob(b"ok"), **parties)
    finding = Finding(accused=WORKER, replica=0, cursor=0, trigger=Trigger.RULE, details="", reason="")
    coordinator.publish(ReportMessage(job=DIGEST, report=report, signature="0" * 130, finding=finding), b"ok", b"large")
    assert coordinator.receive() == []
    assert coordinator.outbox.refusal == "no room"

    coordinator.status = 413

    assert coordinator.receive() == ["report"]
    assert coordinator.outbox.refusal is None
