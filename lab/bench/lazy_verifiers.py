"""Do five lazy verifiers fall short of the audits that they owe, and how soon is that shown?

Each kind of job runs once on a real chain and coordinator, with a tiny model and scripted workers. It names an honest
verifier, as the control, and the five lazy ones. After each record, the benchmark reads the submitter's notes, the
job's page and `/metrics`. A delay counts the records after the one by which the first missing proof was to be sent:
its own record, or in a swarm the fourth after the record that has closed the sample.

With one stage, all steps cost the same. The verifier that picks the cheapest is then honest.
A swarm's samples are secret, so no count of proofs could show a verifier that prefers short updates.
"""

from __future__ import annotations

import argparse
import json
import logging
import re
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch
from urllib.request import urlopen

import torch

from lab.attacks.verifiers import EmaCheckOnly, ForwardOnly, PicksCheapest, copy_messages
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.catch_up import CheckpointSource
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.messages import Signed, sign_message
from sentinel_market.protocol.settlement import MAX_RECORDS_BEHIND
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.incidents import describe_incidents
from sentinel_market.utils.text import short_address
from testbed.localnet import Party, run_localnet
from testbed.market import Market, run_market
from testbed.models import load_test_model, write_model
from testbed.scripted_job import ROUNDS, M, ScriptedJob, Verifier
from verifier.rounds.votes import IdleJobVoter
from verifier.steps.checker import StepChecker

HONEST, CHEAPEST, COPIER = "honest", "picks the cheapest", "copies"
CHECKERS: Final = {
    HONEST: StepChecker,
    "only screens": EmaCheckOnly,
    "only forward": ForwardOnly,
    CHEAPEST: PicksCheapest,
}
VERIFIERS: Final = (*CHECKERS, COPIER, "off")
PLACES: Final = ("submitter", "page", "metric")
_SETTLE_SECONDS: Final = 5
"""The coordinator indexes the chain and counts the proofs in the background, and caches its pages."""
JOBS: Final[dict[str, dict[str, Any]]] = {
    "single": {"num_audits": 25, "rounds": replace(ROUNDS, steps=8)},
    "pipeline": {"num_audits": 25, "stages": 2},
    "swarm": {"samples_per_record": 4, "replicas": 4, "local_steps": 2},
}


class JobOnMarket(ScriptedJob):
    """A scripted job whose chain and coordinator are real. `members` has the participant of each verifier by name."""

    def __init__(self, market: Market, model: ModelSection, **settings: Any) -> None:
        super().__init__(model, market.directory, **settings)
        self.market = market
        self.chain: Any = market.chain
        parties = {name: market.verifier() for name in VERIFIERS}
        self.id = market.post(self.spec, list(parties.values()), corpus=self.corpus)
        self.members = {name: self._join(party) for name, party in parties.items()}
        self._copied_until = 0

    def start(self) -> JobOnMarket:
        voters = [IdleJobVoter(self.members[name], self.id, self.spec) for name in CHECKERS]
        while not self.market.job(self.id).is_accepted:
            self.clock.advance(10)
            for voter in voters:
                voter.advance()
        for slot in range(self.spec.parallelism.stages * self.spec.parallelism.replicas):
            worker = self._join(self.market.party())
            lease = worker.chain.market.claim_slot(self.id, slot, worker.account)
            self.workers[lease], self.worker_states[lease] = worker, "working"
            if self.spec.is_swarm:
                self.qualify(lease)
        for name, checker in CHECKERS.items():
            with patch("testbed.scripted_job.StepChecker", checker):
                self.verifiers.append(Verifier(self, self.members[name]))
        self._finish_round()
        return self

    def run_round(self) -> None:
        """Train until the next record. Half of a swarm's workers are slow."""
        for plan in self.snapshot.plan.replicas:
            if self.spec.is_swarm:
                self.train(replica=plan.replica, local_steps=1 + plan.members[0].slot % 2, settle=False)
            else:
                self.train(plan.steps, settle=False)
        self._finish_round()

    def post(self, sender: Participant, message: M) -> Signed[M]:
        for digest in message.blobs:
            sender.coordinator.put_blob(self.id, self.storage.blobs[digest])
        signed = sign_message(sender.key, message)
        sender.coordinator.post_message(self.id, signed.envelope)
        return signed

    def read_blob(self, digest: str) -> bytes:
        return self.market.blob(self.id, digest)

    def messages(self, kind: type[M]) -> list[M]:
        return [signed.message for signed in self.market.messages(self.id, kind)]

    def rebuild(self) -> list[Checkpoint]:
        source = CheckpointSource(self.members[HONEST].coordinator, self.id, self.spec)
        return [source.rebuild(stage, reversed(self.market.records(self.id))) for stage in self._stages]

    def finish_samples(self) -> None:
        """Give the verifiers time to replay the samples that the newest record has closed."""
        for _ in range(self.spec.parallelism.replicas + 1):
            self._poll(0.0)

    def _finish_round(self) -> None:
        num_records = self.market.job(self.id).rounds
        while self.market.job(self.id).rounds == num_records:
            self.clock.advance(self.spec.rounds.seconds if self.spec.is_swarm else 10)
            self._poll(0.0)

    def _poll(self, seconds: float) -> None:
        super()._poll(seconds)
        copier, honest_key = self.members[COPIER], self.members[HONEST].key.address
        page = copier.coordinator.read_feed(self.id, after=self._copied_until)
        copy_messages(copier, [signed.message for signed in page.messages if signed.signer == honest_key])
        self._copied_until = page.position

    def _join(self, party: Party) -> Participant:
        return Participant(
            chain=party.chain,
            coordinator=self.market.connect(party),
            key=party.key,
            account=party.account,
            directory=self.market.directory / party.account,
            clock=self.clock,
        )


def list_warnings(market: Market, history: JobHistory) -> Iterator[tuple[str, str]]:
    """Yield the place and the verifier's account for each warning about overdue audits."""
    for _ in range(2):  # `job watch` refreshes many times in a round, and a record counts from the second time.
        history.refresh()
    notes = "\n".join(describe_incidents(history))
    for account in history.job.terms.verifiers:
        if f"Verifier {short_address(account)} has not proven audits" in notes:
            yield "submitter", account
    with urlopen(f"{market.coordinator.url}/api/jobs/{history.job.number}") as page:
        for tally in json.load(page)["tallies"]:
            if tally["overdue"]:
                yield "page", tally["verifier"]
    with urlopen(f"{market.coordinator.url}/metrics") as metrics:
        pattern = r'sentinel_audits\{state="overdue",verifier="(\w+)"\} [1-9]'
        for account in re.findall(pattern, metrics.read().decode()):
            yield "metric", account


def measure(market: Market, model: ModelSection, kind: str) -> Iterator[list[object]]:
    """Run one job, and yield a row for each verifier."""
    job = JobOnMarket(market, model, **JOBS[kind])
    history = JobHistory(market.chain, market.client, job.id)

    shown_at: dict[tuple[str, str], int] = {}
    with patch("testbed.scripted_job.JOB", job.id):
        job.start()
        for _ in range(9 if job.spec.is_swarm else 4):
            job.run_round()
            time.sleep(_SETTLE_SECONDS)
            for warning in list_warnings(market, history):
                shown_at.setdefault(warning, history.job.rounds)
        job.finish_samples()
    history.refresh()

    lag = MAX_RECORDS_BEHIND if job.spec.is_swarm else 0
    unmet = [duty for duty in history.ledger.list_duties(history.samples, history.accounts) if duty.proven < duty.owed]
    for name, member in job.members.items():
        (tally,) = (tally for tally in history.audits if tally.verifier == member.account)
        first_missed = min((duty.record for duty in unmet if duty.verifier == member.account), default=0)
        records = [shown_at.get((place, member.account)) for place in PLACES]
        delays = ["never" if record is None else record - first_missed - lag for record in records]
        votes = sum(verifier == member.account for _, verifier in history.votes)
        yield [kind, name, votes, tally.owed, tally.proven, *delays]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", choices=JOBS, action="append", help="Run only this kind of job.")
    kinds = parser.parse_args().job or JOBS
    torch.set_num_threads(1)
    logging.getLogger("sentinel_market.node.outbox").disabled = True  # It logs each guess that is refused.
    with (
        tempfile.TemporaryDirectory() as folder,
        run_localnet(Path(folder)) as localnet,
        run_market(localnet, Path(folder)) as market,
    ):
        model = load_test_model(write_model(Path(folder, "model")))
        header = ["job", "verifier", "records signed", "owed", "proven", *(f"delay: {place}" for place in PLACES)]
        print_table(header, (row for kind in kinds for row in measure(market, model, kind)))


if __name__ == "__main__":
    main()
