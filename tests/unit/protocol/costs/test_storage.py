"""The size limit of a round's message has room for all that the verifier can write."""

import pytest

from sentinel_market.network.chain.deployer import MAX_JOB_SLOTS
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.costs.storage import max_round_message_bytes
from sentinel_market.protocol.market import LeaseId, RoundRecord, Work
from sentinel_market.protocol.messages import (
    MAX_EMA_POINTS,
    MAX_FINDINGS,
    MAX_MESSAGE_BYTES,
    MAX_WORKER_CURVES,
    EmaHistory,
    Finding,
    Reason,
    RoundMessage,
    WorkerCheck,
)

DIGEST = "f" * 64
UINT16, UINT32 = 2**16 - 1, 2**32 - 1
TEXT = '"' * 1000
"""JSON escapes each of these characters."""


def make_history(num_points: int) -> EmaHistory:
    points = ((UINT32, -(10**10), -(10**10), -(10**10)),) * num_points
    return EmaHistory(stage=UINT16, tensor="t" * 24, metric="m" * 24, is_logarithm=False, points=points)


@pytest.mark.parametrize("num_slots", [1, MAX_FINDINGS, MAX_JOB_SLOTS])
def test_the_largest_message_of_a_round_fits_its_limit(num_slots: int) -> None:
    lease = LeaseId(UINT16, UINT32)
    leases = (lease,) * num_slots
    record = RoundRecord(
        job=DIGEST,
        parent=DIGEST,
        work=(Work(**vars(lease), steps=UINT32, newest_update=DIGEST),) * num_slots,
        checkpoint=DIGEST,
        roster=leases,
        cursors=(UINT32,) * num_slots,
        dropped=leases,
        faulty=leases,
        last=False,
    )
    reason = Reason(cause=max(Cause, key=lambda cause: len(cause.value)), details=TEXT)
    finding = Finding(
        accused=lease,
        replica=UINT16,
        cursor=UINT32,
        trigger=max(Trigger, key=lambda trigger: len(trigger.value)),
        details=TEXT,
        reason=TEXT,
        ema=make_history(MAX_EMA_POINTS),
    )
    # The curves of a round share `MAX_EMA_POINTS` points, unless they are more than that.
    history = make_history(max(1, MAX_EMA_POINTS // (MAX_WORKER_CURVES * num_slots)))
    check = WorkerCheck(worker=lease, strikes=UINT16, curves=(history,) * MAX_WORKER_CURVES)
    message = RoundMessage(
        job=DIGEST,
        record=record,
        flagged=(UINT16,) * num_slots,
        left_out=(UINT16,) * num_slots,
        drops=(reason,) * num_slots,
        findings=(finding,) * min(num_slots, MAX_FINDINGS),
        failure=reason,
        checks=(check,) * num_slots,
    )

    assert len(message.model_dump_json()) <= max_round_message_bytes(num_slots) <= MAX_MESSAGE_BYTES
