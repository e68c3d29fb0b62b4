"""Votes, thresholds, and the turns in which verifiers send a record."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, RoundRecord
from sentinel_market.protocol.messages import Signed, UpdateMessage, VoteMessage, sign_message
from sentinel_market.protocol.rounds import build_record
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.in_memory import CONTACT_SECONDS, JOB
from testbed.scripted_job import FIRST, ROUNDS, ScriptedJob, StartJob, digest_checkpoint
from verifier.rounds.votes import IdleJobVoter, RecordSender, find_quorum, find_turn
from verifier.turns import SEND_DELAY_SECONDS

pytestmark = pytest.mark.usefixtures("toy_model")
TURN_SECONDS = SEND_DELAY_SECONDS + 2


def make_record(job: ScriptedJob, **changes: Any) -> RoundRecord:
    record = build_record(job.snapshot.plan, [], checkpoint=NO_CHECKPOINT, roster=(GAP,), dropped=(), last=False)
    return replace(record, **changes)


def vote(
    job: ScriptedJob, key: SigningKey, record: RoundRecord, *, signs: RoundRecord | None = None
) -> Signed[VoteMessage]:
    signature = key.sign(bytes.fromhex(job.chain.domain.record_digest(signs or record))).hex()
    return sign_message(key, VoteMessage(job=JOB, record=record, signature=signature))


def test_a_quorum_needs_valid_signatures_of_enough_different_verifiers(post_job: StartJob) -> None:
    job = post_job(num_verifiers=3)
    record, other = make_record(job), make_record(job, last=True)
    first, second, third = (party.key for party in job.parties)
    own = vote(job, first, record)

    def count(*votes: Signed[VoteMessage]) -> Any:
        return find_quorum([own, *votes], job.snapshot, job.chain.domain)

    assert count(own, vote(job, job.cold_keys[job.parties[0].account], record)) is None
    assert count(vote(job, job.add_participant().key, record)) is None
    assert count(vote(job, second, other)) is None
    assert count(vote(job, second, record, signs=other)) is None
    found, signatures = count(vote(job, second, record, signs=other), vote(job, third, record))
    assert found == record
    assert [bool(signature) for signature in signatures] == [True, False, True]
    assert count(vote(job, job.cold_keys[job.parties[1].account], record)) is not None
    job.chain.admitted.remove(job.parties[2].account)
    assert count(vote(job, third, record)) is None


def test_a_key_counts_once_even_if_another_verifier_names_it_as_its_hot_key(post_job: StartJob) -> None:
    job = post_job(num_verifiers=3)
    key = job.parties[0].key
    job.chain.hot_keys[job.parties[1].account] = key.address
    record = make_record(job)
    # With this vote there seem to be enough signers, until the signatures are checked.
    invalid = vote(job, job.parties[2].key, record, signs=replace(record, last=True))

    assert find_quorum([vote(job, key, record)], job.snapshot, job.chain.domain) is None
    assert find_quorum([vote(job, key, record), invalid], job.snapshot, job.chain.domain) is None


def test_of_several_records_of_this_round_the_most_steps_win_and_then_the_most_drops(post_job: StartJob) -> None:
    job = post_job()
    records = [
        make_record(job, cursors=(9,), parent="0" * 64),
        make_record(job, cursors=(1,), dropped=(FIRST,)),
        make_record(job, cursors=(2,)),
        make_record(job, cursors=(2,), dropped=(FIRST,)),
    ]
    votes = [vote(job, job.parties[0].key, record) for record in records]

    assert find_quorum(votes[:1], job.snapshot, job.chain.domain) is None
    for number in (2, 3, 4):
        assert find_quorum(votes[:number], job.snapshot, job.chain.domain)[0] == records[number - 1]


def test_the_turns_rotate_with_each_round(post_job: StartJob) -> None:
    job = post_job(num_verifiers=3).chain.get_job()
    turns = [[find_turn(replace(job, rounds=rounds), account) for account in job.terms.verifiers] for rounds in (0, 1)]
    assert turns == [[0, 1, 2], [2, 0, 1]]


@pytest.mark.parametrize("error", ["WrongParent", "JobHasEnded", "OutOfGas"])
def test_a_verifier_sends_in_its_turn_and_pauses_after_a_rejection(post_job: StartJob, error: str) -> None:
    job = post_job(num_verifiers=3)
    votes = [vote(job, party.key, make_record(job)) for party in job.parties]
    sender = RecordSender(job.parties[2], Mock(messages=lambda _: votes))
    job.chain.close_round = Mock(side_effect=[TransactionRejectedError(error, "no"), Mock()])
    sent, raised = [], []

    for seconds in range(int(3 * TURN_SECONDS) + 1):
        try:
            sender.send_if_due(job.snapshot)
        except TransactionRejectedError as rejection:
            raised.append(rejection.name)
        sent += [seconds] * (job.chain.close_round.call_count - len(sent))
        job.clock.advance(1)

    assert sent == [2 * TURN_SECONDS, 3 * TURN_SECONDS]
    assert raised == [error] * (error == "OutOfGas")


def test_a_job_is_accepted_at_the_threshold_and_an_idle_one_ends_when_it_is_closed(post_job: StartJob) -> None:
    job = post_job(num_verifiers=3)
    first, second = (IdleJobVoter(party, JOB, job.spec) for party in job.parties[:2])
    for voter in (first, first):
        voter.advance()
    assert len(job.storage.feed) == 1
    assert job.records == []

    for voter in (second, first, second, first):
        voter.advance()
    assert len(job.storage.feed) == 2
    assert [record.last for record in job.records] == [False]

    job.claim()  # Closing a job that nobody has claimed would end it at once.
    job.chain.close_job(JOB)
    for voter in (first, second, first):
        voter.advance()
    assert [(record.last, record.checkpoint) for record in job.records[1:]] == [(True, NO_CHECKPOINT)]


def test_the_last_record_of_an_idle_job_keeps_its_checkpoint(start_job: StartJob) -> None:
    job = start_job()
    states = job.train(4)
    job.chain.close_job(JOB)
    IdleJobVoter(job.parties[0], JOB, job.spec).advance()

    assert job.records[-1].last
    assert job.records[-1].checkpoint == digest_checkpoint(states)


@pytest.mark.slow
def test_two_verifiers_of_three_finish_a_job(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, steps=3)
    job.verifiers[2].is_active = False
    job.wait(CONTACT_SECONDS + 1)
    for _ in range(3):
        states = job.train()
        job.wait(int(TURN_SECONDS) + 1)

    assert job.records[-1].last
    assert job.paid_steps() == 3
    assert job.dropped == set()
    assert job.records[-1].checkpoint == digest_checkpoint(states)


@pytest.mark.slow
def test_a_verifier_that_has_missed_an_update_goes_on_from_the_record_of_the_others(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, rounds=replace(ROUNDS, steps=2, seconds=10, timeout_seconds=10))
    job.parties[0].coordinator.hides = lambda message: isinstance(message, UpdateMessage) and message.cursor == 1
    job.train(2)
    job.wait_for_record()
    job.verifiers[2].is_active = False
    job.train(2)
    job.wait_for_record()

    assert job.paid_steps() == 4
    assert job.dropped == set()


def test_a_step_that_arrives_just_before_the_vote_is_paid(start_job: StartJob) -> None:
    job = start_job(rounds=replace(ROUNDS, seconds=5))
    job.train()
    job.clock.advance(5)
    verifier = job.verifiers[0]
    verifier.presence.renew()
    job.train(settle=False)  # The verifier's copy of the feed lacks it.
    verifier.session.on_wait = lambda: 0.0
    verifier.loop.advance()
    job.settle()

    assert [vote.record.cursors for vote in job.messages(VoteMessage)[2:]] == [(2,)]


@pytest.mark.parametrize("error", ["InsufficientGas", "GasPriceTooHigh"])
def test_a_verifier_without_gas_says_so_in_its_status_until_the_record_is_sent(start_job: StartJob, error: str) -> None:
    job = start_job()
    job.chain.close_round = Mock(side_effect=TransactionRejectedError(error, "at https://node/secret"))

    def read_status() -> tuple[str, str]:
        job.wait(2 * int(TURN_SECONDS))
        status, _ = job.storage.statuses[job.parties[0].key.address]
        return status.state, status.reason

    job.train(ROUNDS.steps)
    state, reason = read_status()
    assert state == "working"
    assert "gas" in reason
    assert "secret" not in reason

    del job.chain.close_round
    assert read_status() == ("working", "")
