"""What a party reads of a job: the messages of its topic, and the chain when the job has changed."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.coordinator.services import chain_cache
from sentinel_market.coordinator.services.watcher import ChainWatcher
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.node.job import session as session_module
from sentinel_market.node.job.feed import Feed
from sentinel_market.node.job.session import JobSession
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.messages import EMPTY_TOPIC, ROUNDS_TOPIC, stage_topic
from testbed.jobs_on_chain import close_round
from testbed.small_job import DIGEST
from tests.integration.coordinator.support import Parties, Server, wait_until

pytestmark = pytest.mark.chain


def test_a_topic_has_the_steps_of_one_run_or_the_updates_of_one_stage(parties: Parties, server: Server) -> None:
    job, (left, right, _) = parties.post_job(stages=2), parties.workers
    first, second = job.claim(left, 0), job.claim(right, 1)
    blob = server.client(left).put_blob(job.id, b"an update")
    server.copy_blob(right, job, blob)

    def read(topic: str, wait: float = 0) -> list[object]:
        return [signed.envelope for signed in server.client(right).read_feed(job.id, topic=topic, wait=wait).messages]

    assert read(DIGEST) == []
    with ThreadPoolExecutor(1) as thread:
        poll = thread.submit(read, DIGEST, 30)
        server.post(left, job.local_step(first).model_copy(update={"run": "cd" * 32}))
        update = server.post(left, job.update(first, blob))
        loss = server.post(parties.verifier, job.validation())
        steps = [server.post(left, job.local_step(first))]
        assert poll.result() == steps
    steps.append(server.post(right, job.local_step(second)))
    server.post(right, job.update(second, blob))

    expected = {DIGEST: steps, stage_topic(DIGEST, 0): [update], ROUNDS_TOPIC: [loss], EMPTY_TOPIC: []}
    assert {topic: read(topic) for topic in expected} == expected
    server.running.stop()
    server.running.start()  # Now they come from the database.
    assert {topic: read(topic) for topic in expected} == expected


def test_an_announced_record_reaches_a_worker_although_nobody_polls_the_chain(
    parties: Parties, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, worker = parties.post_job(), parties.workers[0]
    lease = job.claim(worker, 0)
    chain = ChainClient.connect(replace(parties.net.network, poll_seconds=3600))
    server.running.stop()
    monkeypatch.setattr(chain_cache, "ChainWatcher", lambda _: ChainWatcher(chain))
    server.running.start()
    verifier_feed = Feed(server.client(parties.verifier), job.id)
    verifier_feed.poll()
    participant = Participant(
        chain=chain, coordinator=server.client(worker), key=worker.key, account=worker.account, directory=tmp_path
    )
    with JobSession(participant, job.id, job.spec, topic=EMPTY_TOPIC) as session:
        close_round(job.id, parties.verifier, lease, 1)
        verifier_feed.announce_block(chain.block_number())
        wait_until(lambda: session.snapshot.job.recorded_steps == 1)


def test_a_session_reads_a_quiet_job_only_when_it_changes(
    parties: Parties, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "_QUIET_POLLS", 10**9)
    job, other, (worker, newcomer, _) = parties.post_job(replicas=2), parties.post_job(), parties.workers
    job.claim(worker, 0)
    participant = Participant(
        chain=ChainClient.connect(replace(parties.net.network, poll_seconds=0.05)),
        coordinator=server.client(worker),
        key=worker.key,
        account=worker.account,
        directory=tmp_path,
    )
    with JobSession(participant, job.id, job.spec, topic=EMPTY_TOPIC) as session:
        wait_until(lambda: session._quiet_polls > 2)
        block, polls = session.snapshot.job.block, session._quiet_polls
        other.claim(newcomer, 0)
        wait_until(lambda: session._quiet_polls > polls + 20)
        assert session.snapshot.job.block == block

        lease = job.claim(newcomer, 1)
        wait_until(lambda: lease in session.snapshot.job.holders)

        server.running.stop()  # Without hints, it reads every block.
        job.leave(newcomer, lease)
        wait_until(lambda: lease not in session.snapshot.job.holders)
