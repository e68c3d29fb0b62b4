"""Do two lazy verifiers fall short of the audits that they owe, and how soon is that shown?

Each kind of job runs on a real chain and coordinator, with a tiny model and scripted workers. It runs once with an
honest verifier, as the control, and once with each lazy one. After each round, the benchmark reads the submitter's
notes, the job's page and `/metrics`. A delay counts the records since the first proof was missing.

The draws are secret, so no count of proofs could show a verifier that prefers short updates.
"""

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

from lab.attacks.verifiers import GuessesSecrets, NoReplays
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.job.catch_up import CheckpointSource
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.messages import Message, Signed, sign_message
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.following.incidents import describe_incidents
from testbed.localnet import Party, run_localnet
from testbed.market import Market, run_market
from testbed.models import load_test_model, write_model
from testbed.scripted_job import ROUNDS, ScriptedJob
from verifier.audits.replica import Replayer

REPLAYERS: Final = {"honest": Replayer, "replays nothing": NoReplays, "guesses the secrets": GuessesSecrets}
PLACES: Final = ("submitter", "page", "metric")
_NUM_ROUNDS: Final = 3
_SETTLE_SECONDS: Final = 5
"""The coordinator indexes the chain and counts the proofs in the background, and caches its pages."""
# Each of these makes a pay period due after one step, so that every round owes audits.
JOBS: Final[dict[str, dict[str, Any]]] = {
    "single": {"num_audits": 100, "rounds": replace(ROUNDS, steps=8)},
    "pipeline": {"num_audits": 100, "stages": 2},
    "swarm": {"num_audits": 25, "replicas": 4, "local_steps": 2},
}


class JobOnMarket(ScriptedJob):
    """A scripted job whose chain and coordinator are real."""

    def __init__(self, market: Market, model: ModelSection, **settings: Any) -> None:
        super().__init__(model, market.directory, **settings)
        self.market = market
        self.chain: Any = market.chain
        verifier = market.verifier()
        self.id = market.post(self.spec, verifier, corpus=self.corpus)
        self.party = self._join(verifier)

    def start_with(self, replayer: type[Replayer]) -> JobOnMarket:
        """Do as `start` does, with a verifier that has this replayer."""
        self.accept()
        for slot in range(self.spec.parallelism.stages * self.spec.parallelism.replicas):
            worker = self._join(self.market.party())
            lease = worker.chain.market.claim_slot(self.id, slot, worker.account)
            self.workers[lease], self.worker_states[lease] = worker, "working"
            self.qualify(lease)
        with patch("verifier.rounds.state.Replayer", replayer):
            self.restart_verifier()
        self._finish_round()
        return self

    def run_round(self) -> None:
        """Train until the next record. Half of the workers are slow."""
        for plan in self.snapshot.plan.replicas:
            self.train(replica=plan.replica, local_steps=1 + plan.members[0].slot % 2, settle=False)
        self._finish_round()

    def post[M: Message](self, sender: Participant, message: M) -> Signed[M]:
        for digest in message.blobs:
            sender.coordinator.put_blob(self.id, self.storage.blobs[digest])
        signed = sign_message(sender.key, message)
        sender.coordinator.post_message(self.id, signed.envelope)
        return signed

    def read_blob(self, digest: str) -> bytes:
        return self.market.blob(self.id, digest)

    def messages[M: Message](self, kind: type[M]) -> list[M]:
        return [signed.message for signed in self.market.messages(self.id, kind)]

    def rebuild(self) -> list[Checkpoint]:
        source = CheckpointSource(self.party.coordinator, self.id, self.spec)
        return [source.rebuild(stage, reversed(self.market.records(self.id))) for stage in self._stages]

    def _finish_round(self) -> None:
        num_records = self.market.job(self.id).rounds
        while self.market.job(self.id).rounds == num_records:
            self.clock.advance(self.spec.rounds.seconds)
            self._poll(0.0)
        for _ in range(self.spec.parallelism.replicas + 2):  # These polls replay and settle the due pay periods.
            self._poll(0.0)

    def _join(self, party: Party) -> Participant:
        return Participant(
            chain=party.chain,
            coordinator=self.market.connect(party),
            key=party.key,
            account=party.account,
            directory=self.market.directory / party.account,
            clock=self.clock,
        )


def list_warnings(market: Market, history: JobHistory) -> Iterator[str]:
    """Yield each of the `PLACES` that warns about the overdue audits of a job's verifier."""
    for _ in range(2):  # `job watch` refreshes many times in a round, and a record counts from the second time.
        history.refresh()
    if any("has not proven audits" in note for note in describe_incidents(history)):
        yield "submitter"
    with urlopen(f"{market.coordinator.url}/api/jobs/{history.job.number}") as page:
        tally = json.load(page)["tally"]
        if tally and tally["overdue"]:
            yield "page"
    with urlopen(f"{market.coordinator.url}/metrics") as metrics:
        pattern = rf'sentinel_audits\{{state="overdue",verifier="{history.job.terms.verifier}"\}} [1-9]'
        if re.search(pattern, metrics.read().decode()):
            yield "metric"


def measure(market: Market, model: ModelSection, kind: str) -> Iterator[list[object]]:
    """Run one job for each verifier side by side, and yield a row for each."""
    jobs = {name: JobOnMarket(market, model, **JOBS[kind]).start_with(replayer) for name, replayer in REPLAYERS.items()}
    histories = {name: JobHistory(market.chain, market.client, job.id) for name, job in jobs.items()}
    missed_at: dict[str, int] = {}
    shown_at: dict[tuple[str, str], int] = {}
    for _ in range(_NUM_ROUNDS):
        for job in jobs.values():
            job.run_round()
        time.sleep(_SETTLE_SECONDS)
        for name, history in histories.items():
            for place in list_warnings(market, history):
                shown_at.setdefault((name, place), history.job.rounds)
            if history.audits.proven < history.audits.owed:
                missed_at.setdefault(name, history.job.rounds)

    for name, history in histories.items():
        records = [shown_at.get((name, place)) for place in PLACES]
        delays = ["never" if record is None else record - missed_at.get(name, 0) for record in records]
        yield [kind, name, history.audits.owed, history.audits.proven, *delays]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", choices=JOBS, action="append", help="Run only this kind of job.")
    kinds = parser.parse_args().job or JOBS
    torch.set_num_threads(1)
    logging.getLogger("sentinel_market.node.job.outbox").disabled = True  # It logs each guess that is refused.
    with (
        tempfile.TemporaryDirectory() as folder,
        run_localnet(Path(folder)) as localnet,
        run_market(localnet, Path(folder)) as market,
    ):
        model = load_test_model(write_model(Path(folder, "model")))
        header = ["job", "verifier", "owed", "proven", *(f"delay: {place}" for place in PLACES)]
        print_table(header, (row for kind in kinds for row in measure(market, model, kind)))


if __name__ == "__main__":
    main()
