"""The chain and the coordinator in memory, on which decisions are tested, behave like the real ones."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from sentinel_market.coordinator.storage.relay import Run
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.job.presence import send_status
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import MAX_IDLE_SECONDS, LeaseId, Report, RoundRecord
from sentinel_market.protocol.messages import CASES_TOPIC, ROUNDS_TOPIC, Finding, ReportMessage, sign_message
from sentinel_market.protocol.relay import KEEP_TENSOR_SECONDS, TensorKey, max_tensor_bytes
from sentinel_market.protocol.settlement import Outcome, Settlement, StepTotals
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from testbed import small_job
from testbed.coordinator import RunningCoordinator
from testbed.in_memory import JOB, MIN_HOLD_SECONDS, ManualClock, MemoryCoordinator, Storage
from testbed.jobs_on_chain import make_acceptance, make_record
from testbed.localnet import LocalNet
from testbed.market import make_spec, run_market
from testbed.scripted_job import FIRST, ScriptedJob
from tests.integration.coordinator.support import Parties, Pipelines, Server, get_status
from tests.support.twin_chains import (
    DEPOSIT,
    GRACE_SECONDS,
    HOLD_SECONDS,
    PRICE,
    SLASHABLE_SECONDS,
    STAKE,
    RandomPlayer,
    TwinChains,
    find_error,
    open_twins,
)

pytestmark = pytest.mark.chain

SECOND = LeaseId(1, 1)
RELAYED = {"stages": 2, "replicas": 16, "steps": 64, "local_steps": 4, "batch_size": 2, "microbatch_size": 1}


@pytest.fixture(params=["real", "in memory"])
def posted(request: pytest.FixtureRequest, model: ModelSection, tmp_path: Path) -> Iterator[SimpleNamespace]:
    """A job with its verifier, a judge and a worker. Each is a `Participant`."""
    if request.param == "in memory":
        job = ScriptedJob(model, tmp_path)
        controls = {"close": job.chain.close_job, "wait": job.clock.advance, "lose_storage": job.storage.lose}
        worker = job.add_participant()
        job.chain.add_stake(job.chain.terms.stake, account=worker.account)  # It outlasts some burnt deposits.
        yield SimpleNamespace(id=JOB, verifier=job.party, judge=job.add_judge(), worker=worker, **controls)
        return
    with run_market(request.getfixturevalue("localnet"), tmp_path, min_hold_period=MIN_HOLD_SECONDS) as market:
        parties = market.verifier(), market.verifier(), market.party()
        verifier, judge, worker = (market.start(party, lambda _: None).participant for party in parties)
        yield SimpleNamespace(
            id=market.post(make_spec(model), parties[0], deadline=market.chain.head_time() + 3 * MAX_IDLE_SECONDS),
            verifier=verifier,
            judge=judge,
            worker=worker,
            close=market.submitter.chain.market.close_job,
            wait=market.net.advance_time,
            lose_storage=market.coordinator.lose_storage,
        )


@pytest.fixture
def twins(localnet: LocalNet) -> Iterator[TwinChains]:
    """Both chains at once. A test reads the one in memory, and the fixture compares all views at the end."""
    with open_twins(localnet) as both:
        yield both
        both.compare_all()


def connect_stages(parties: Parties, server: Server, restart: Callable[[], None]) -> SimpleNamespace:
    pipelines = Pipelines(parties, server, workers=parties.workers[:2], **RELAYED)
    clock = pipelines.stop_time(32 * max_tensor_bytes(pipelines.job.spec))
    controls = {"store": pipelines.relay.store, "restart": restart, "wait": clock.advance}
    job = pipelines.job
    return SimpleNamespace(id=job.id, spec=job.spec, run=pipelines.run, clients=pipelines.clients, **controls)


@pytest.fixture(params=["real", "in memory"])
def relayed(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SimpleNamespace]:
    """The clients of a pipeline's two stages. The relay has little memory, so that a quota is two steps."""
    if request.param == "in memory":
        spec, clock = small_job.make_spec(**RELAYED), ManualClock()
        storage = Storage(spec, clock)
        storage.restart_relay(32 * max_tensor_bytes(spec))
        clients = [MemoryCoordinator(storage, key) for key in ("first", "second")]
        controls = {"store": storage.relay, "restart": storage.restart_relay, "wait": clock.advance}
        yield SimpleNamespace(id=JOB, spec=spec, run=JOB, clients=clients, **controls)
        return
    parties = Parties.create(request.getfixturevalue("localnet"))
    with closing(Server(parties, RunningCoordinator(parties.net.network, tmp_path))) as server:
        yield connect_stages(parties, server, server.restart)


def send(posted: SimpleNamespace, record: RoundRecord) -> str | None:
    return find_error(posted.verifier.chain.market.close_round, record)


def sign_report(posted: SimpleNamespace, evidence: str) -> tuple[Report, list[bytes]]:
    parties = {"key": posted.worker.key.address, "reporter": posted.verifier.account}
    report = Report(job=posted.id, accused=FIRST, violation=JOB, evidence=evidence, **parties)
    case = bytes.fromhex(posted.worker.chain.domain.report_digest(report))
    return report, [party.key.sign(case) for party in (posted.verifier, posted.judge)]


def test_records_leases_and_slashes(posted: SimpleNamespace) -> None:
    chain, job_id = posted.worker.chain, posted.id
    market, acceptance = chain.market, make_acceptance(chain.market.get_job(job_id))
    assert [send(posted, acceptance) for _ in range(2)] == [None, "WrongParent"]

    assert market.claim_slot(job_id, 0, posted.worker.account) == FIRST
    assert find_error(market.leave_slot, job_id, FIRST) == "TooEarlyToLeave"
    posted.wait(MIN_HOLD_SECONDS)
    assert [find_error(market.leave_slot, job_id, FIRST) for _ in range(2)] == [None, "LeaseHasEnded"]

    second = market.claim_slot(job_id, 0, posted.worker.account)
    record = make_record(market.get_job(job_id), FIRST, 3, dropped=(second,))
    send(posted, record)
    job, first = market.get_job(job_id), market.get_lease(job_id, FIRST)
    assert job.holders == {}
    assert job.slots[0].newest.dropped
    assert job.recorded_steps == 3
    assert job.rounds == 2
    assert first.earned == 3 * job.terms.price
    assert first.key == posted.worker.key.address
    assert not first.dropped
    assert market.list_records(job, after=record.parent) == [record]
    assert market.newest_record(job) == record
    assert list(market.iter_records(job)) == [record, acceptance]

    report, (signature, countersignature) = sign_report(posted, JOB)
    assert find_error(chain.court.slash, report, signature, {}) is not None
    arguments = report, signature, {posted.judge.account: countersignature}
    assert [find_error(chain.court.slash, *arguments) for _ in range(2)] == [None, "AlreadySlashed"]
    assert [slash.report for slash in chain.court.list_slashes(market.get_job(job_id))] == [report]

    posted.close(job_id)
    assert market.get_job(job_id).is_closed
    assert not market.get_job(job_id).has_ended
    last = replace(record, parent=job.newest_record, work=(), dropped=(), last=True)
    assert [send(posted, last) for _ in range(2)] == [None, "JobHasEnded"]


def test_deposits_and_the_size_of_records(posted: SimpleNamespace) -> None:
    market, job_id = posted.worker.chain.market, posted.id
    send(posted, make_acceptance(market.get_job(job_id)))
    for steps, is_faulty, is_burnt in [(1, False, False), (0, False, True), (1, True, True)]:
        lease = market.claim_slot(job_id, 0, posted.worker.account)
        assert [held.id for held in market.list_held_leases(posted.worker.account)] == [lease]
        record = make_record(market.get_job(job_id), lease, steps, dropped=(lease,), faulty=(lease,) * is_faulty)
        assert send(posted, replace(record, roster=(lease,) * 2)) == "RecordTooLarge"
        assert send(posted, record) is None
        assert market.newest_record(market.get_job(job_id)) == record
        assert market.get_lease(job_id, lease).burnt == is_burnt


def test_a_job_without_workers_closes_after_a_day(posted: SimpleNamespace) -> None:
    market, job_id = posted.worker.chain.market, posted.id
    send(posted, make_acceptance(market.get_job(job_id)))
    job = market.get_job(job_id)
    assert job.closes_at == job.accepted_at + MAX_IDLE_SECONDS
    market.claim_slot(job_id, 0, posted.worker.account)
    assert market.get_job(job_id).closes_at == job.terms.deadline

    posted.wait(MIN_HOLD_SECONDS)
    market.leave_slot(job_id, FIRST)
    posted.wait(MAX_IDLE_SECONDS)
    job = market.get_job(job_id)
    assert job.is_closed
    assert job.closes_for_lack_of_workers


def start_job(twins: TwinChains, workers: list[str], **terms: Any) -> str:
    job_id = twins.post(**terms)
    assert twins.record(job_id, {}) is None
    for slot, worker in enumerate(workers):
        assert twins.claim(job_id, slot, worker) is None
    return job_id


def test_pay_is_held_until_it_is_settled_also_after_a_refund(twins: TwinChains) -> None:
    honest, other = workers = twins.add_workers(2)
    job_id, books = start_job(twins, workers), twins.memory.books
    twins.record(job_id, {FIRST: 11, SECOND: 5})
    assert books.balances[honest] == 0

    twins.wait(100)
    passed = Settlement(number=7, worker=honest, steps=6, outcome=Outcome.PASSED)
    assert twins.settle(job_id, passed, passed) == "AlreadySettled"
    assert [twins.settle(job_id, passed) for _ in range(2)] == [None, "AlreadySettled"]
    assert books.balances[honest] == 6 * PRICE
    positions = twins.real.market.list_job_positions(job := twins.compare_job(job_id))
    assert [(job.time - position.held_since, position.passes) for position in positions] == [(0, 1), (100, 0)]

    twins.close(job_id)
    twins.wait(GRACE_SECONDS)
    assert twins.refund(job_id) is None
    assert twins.unbond(honest, 1) == "NotEnoughFreeStake"
    failed = Settlement(number=3, worker=other, steps=99, outcome=Outcome.FAILED, first_merged_round=2)
    spoiled = Settlement(number=2, worker=honest, steps=3, outcome=Outcome.SPOILED, first_merged_round=1)
    assert twins.settle(job_id, failed, spoiled, replace(passed, number=1)) is None
    payroll = twins.compare_job(job_id).payroll
    assert payroll.steps == StepTotals(released=8, frozen=5, burnt=3)
    assert (payroll.highest_settlement, payroll.false_updates, payroll.first_suspect_round) == (7, 1, 2)
    assert [twins.unbond(worker, STAKE) for worker in workers] == [None, "NotEnoughFreeStake"]

    twins.wait(SLASHABLE_SECONDS - 1)
    assert twins.resolve(job_id, other, frozen=True, release=False) == "TooEarlyToResolve"
    twins.wait(1)
    assert twins.resolve(job_id, other, frozen=False, release=False) == "NothingToResolve"
    assert twins.resolve(job_id, other, frozen=True, release=False) is None
    assert [twins.refund(job_id) for _ in range(2)] == [None, "AlreadyRefunded"]
    assert (books.net_gain(honest), books.net_gain(other), books.burnt, books.escrow) == (8 * PRICE, 0, 3 * PRICE, 0)


def test_only_the_jobs_verifier_records_and_settles_and_only_while_it_is_admitted(twins: TwinChains) -> None:
    (worker,) = twins.add_workers(1)
    job_id = start_job(twins, [worker], replicas=1)
    passed = Settlement(number=1, worker=worker, steps=1, outcome=Outcome.PASSED)
    for stranger in (twins.judge.chain, twins.submitter.chain, twins.workers[worker].chain):
        assert twins.record(job_id, {FIRST: 3}, sender=stranger) == "NotAuthorized"
        assert twins.settle(job_id, passed, sender=stranger) == "NotAuthorized"
    assert twins.record(job_id, {FIRST: 3}, sender=twins.verifier.cold_chain) is None
    assert twins.slash(job_id, FIRST, judge=twins.verifier) == "DuplicateSigner"

    twins.remove(twins.verifier)
    assert [twins.record(job_id, {FIRST: 1}), twins.settle(job_id, passed)] == ["NotAdmitted"] * 2
    twins.wait(SLASHABLE_SECONDS)
    assert twins.resolve(job_id, worker, sender=twins.verifier.chain, frozen=False, release=True) == "NotOwner"
    assert twins.resolve(job_id, worker, frozen=False, release=True) is None
    assert twins.memory.books.balances[worker] == 3 * PRICE


def test_one_stake_stands_behind_all_leases_and_a_slash_takes_its_full_amount(twins: TwinChains) -> None:
    (cheat,) = twins.add_workers(1)
    job_id, other_job = start_job(twins, []), start_job(twins, [])
    leases = [LeaseId(0, number) for number in range(1, 5)]
    for lease in leases:
        assert twins.claim(job_id, 0, cheat) is None
        twins.wait(HOLD_SECONDS)
        assert twins.leave(job_id, lease) is None
        assert twins.claim(other_job, 0, cheat) == "NotEnoughFreeStake"
    for lease in leases:
        twins.record(job_id, {lease: 1}, dropped=(lease,), faulty=(lease,))
    twins.wait(2 * SLASHABLE_SECONDS)

    assert [twins.slash(job_id, lease) for lease in leases[:2]] == [None, "AlreadySlashed"]
    assert [slash.amount for slash in twins.memory.slashes] == [STAKE // 2]
    twins.record(job_id, {leases[-1]: 2})
    assert twins.compare_job(job_id).payroll.steps == StepTotals(returned=6)


def test_a_job_lists_each_account_once_in_the_order_of_the_first_claims(
    twins: TwinChains, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.network.chain.reader.PAGE_SIZE", 2)
    workers = twins.add_workers(3)[::-1]
    job_id = start_job(twins, [])
    for number, worker in enumerate([*workers, workers[0]], 1):
        assert twins.claim(job_id, 0, worker) is None
        twins.record(job_id, {LeaseId(0, number): 1}, dropped=(LeaseId(0, number),))

    positions = twins.real.market.list_job_positions(twins.compare_job(job_id))
    assert [position.worker for position in positions] == workers
    assert [position.steps.held for position in positions] == [2, 1, 1]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))])
def test_random_moves_have_the_same_outcome_and_all_money_leaves_the_escrow(twins: TwinChains, seed: int) -> None:
    twins.add_workers(2, 2 * STAKE + DEPOSIT)
    twins.add_workers(3, 4 * STAKE)
    pipelines = start_job(twins, [], stages=2)
    other = start_job(twins, [], replicas=1 + seed % 2, stages=2 - seed % 2)
    player = RandomPlayer(twins, seed)

    for move in range(1, 151):
        job_id = pipelines if move % 3 else other
        player.play(job_id, may_end=move > 110)
        twins.compare_job(job_id)
        if move % 15 == 0:
            twins.compare_all()

    twins.compare_histories()
    for job_id in (pipelines, other):
        twins.close(job_id)
        twins.wait(GRACE_SECONDS + SLASHABLE_SECONDS)
        for number, worker in enumerate(twins.workers):
            twins.resolve(job_id, worker, frozen=False, release=number % 2 == 0)
            twins.resolve(job_id, worker, frozen=True, release=number % 2 == 1)
        twins.refund(job_id)
    assert twins.memory.books.escrow == 0
    assert twins.outcomes["settle", None] > 0


def test_blobs_messages_and_statuses(posted: SimpleNamespace) -> None:
    verifier, job_id = posted.verifier, posted.id
    client, digest = verifier.coordinator, digest_blob(b"blob")
    send(posted, make_acceptance(verifier.chain.market.get_job(job_id)))
    posted.worker.chain.market.claim_slot(job_id, 0, posted.worker.account)
    report, (signature, _) = sign_report(posted, digest)
    finding = Finding(accused=FIRST, replica=0, cursor=0, trigger=Trigger.RANDOM_AUDIT, details="", reason="")
    message = ReportMessage(job=job_id, report=report, signature=signature.hex(), finding=finding)
    signed = sign_message(verifier.key, message)

    assert not client.has_blob(job_id, digest)
    assert client.get_blob(job_id, digest, max_bytes=4) is None
    with pytest.raises(RequestRefusedError) as refusal:
        client.post_message(job_id, signed.envelope)
    assert refusal.value.status == 409
    assert client.get_blob(job_id, client.put_blob(job_id, b"blob"), max_bytes=4) == b"blob"
    with pytest.raises(MalformedError):
        client.get_blob(job_id, digest, max_bytes=3)

    for _ in range(2):
        client.post_message(job_id, signed.envelope)
    page = client.read_feed(job_id, topic=CASES_TOPIC)
    assert page.messages == [signed]
    assert client.get_reported_jobs() == (job_id,)
    assert not client.read_feed(job_id, after=page.position).messages
    assert not client.read_feed(job_id, topic=ROUNDS_TOPIC).messages

    for state in ("checking", "working"):
        send_status(verifier, job_id, "verifier", state)
    assert [(seen.key, seen.status.state) for seen in client.get_statuses(job_id)] == [(signed.signer, "working")]

    posted.lose_storage()
    assert client.read_feed(job_id).feed_id != page.feed_id
    assert not client.has_blob(job_id, digest)


def test_a_tensor_is_put_once_and_lost_in_a_restart(relayed: SimpleNamespace) -> None:
    (sender, receiver), job_id = relayed.clients, relayed.id
    key = TensorKey(relayed.run, 0, 0, "forward", 1)
    assert receiver.get_tensor(job_id, key, max_bytes=6) is None
    statuses = [get_status(sender.put_tensor, job_id, key, data) for data in (b"tensor", b"tensor", b"other")]
    assert statuses == [200, 200, 409]
    assert receiver.get_tensor(job_id, key, max_bytes=6) == b"tensor"
    with pytest.raises(MalformedError):
        receiver.get_tensor(job_id, key, max_bytes=5)

    relayed.wait(7.5)
    digests = sender.get_relay_digests(job_id, key.run, 0)
    assert [digests.find(0, "forward", microbatch) for microbatch in (0, 1)] == [None, digest_blob(b"tensor")]
    assert digests.uptime == 7
    assert not sender.get_relay_digests(job_id, key.run, 1).digests

    relayed.restart()
    assert receiver.get_tensor(job_id, key, max_bytes=6) is None
    assert not sender.get_relay_digests(job_id, key.run, 0).digests
    sender.put_tensor(job_id, key, b"tensor")
    assert receiver.get_tensor(job_id, key, max_bytes=6) == b"tensor"


def test_the_relay_refuses_what_no_step_sends(relayed: SimpleNamespace) -> None:
    sender, key = relayed.clients[0], TensorKey(relayed.run, 0, 0, "forward", 0)
    for change in ({"stage": 1}, {"stage": 2, "direction": "backward"}, {"direction": "backward"}, {"microbatch": 2}):
        wrong = key._replace(**change)
        assert get_status(sender.put_tensor, relayed.id, wrong, b"tensor") == 422
        assert get_status(partial(sender.get_tensor, max_bytes=6), relayed.id, wrong) == 422
    assert get_status(sender.put_tensor, relayed.id, key, bytes(max_tensor_bytes(relayed.spec) + 1)) == 413


def test_a_full_quota_has_room_again_once_a_step_has_expired(relayed: SimpleNamespace) -> None:
    (sender, receiver), job_id, data = relayed.clients, relayed.id, bytes(max_tensor_bytes(relayed.spec))
    keys = [TensorKey(relayed.run, index // 2, 0, "forward", index % 2) for index in range(5)]
    assert [get_status(sender.put_tensor, job_id, key, data) for key in [*keys, keys[0]]] == [200] * 4 + [429, 200]
    receiver.put_tensor(job_id, TensorKey(relayed.run, 0, 1, "backward", 0), data)

    for stage in range(2):
        relayed.store.note_step(Run(job_id, relayed.run, 0), 0, stage, num_stages=2)
    relayed.wait(KEEP_TENSOR_SECONDS)
    sender.put_tensor(job_id, keys[4], data)
    assert [get_status(sender.put_tensor, job_id, keys[0], again) for again in (data, b"other")] == [200, 409]
    assert [receiver.get_tensor(job_id, key, max_bytes=len(data)) for key in keys] == [None] * 2 + [data] * 3
    assert receiver.get_relay_digests(job_id, relayed.run, 0).find(0, "forward", 0) == digest_blob(data)
