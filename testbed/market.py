"""Real jobs with the real programs, each in a thread: a chain, a coordinator, workers and verifiers."""

import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    ParallelismSection,
    TrainingSection,
)
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.protocol.market import Job, RoundRecord, Terms
from sentinel_market.protocol.messages import Message, Signed
from sentinel_market.verification.cases import Case, collect_cases
from testbed.coordinator import RunningCoordinator
from testbed.localnet import UNIT, LocalNet, Party, TestNetwork
from testbed.models import chats, cpu_class
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

STAKE = 2 * UNIT
DEPOSIT = UNIT // 100
PRICE = UNIT // 100
VERIFIER_PRICE = UNIT // 1000
_LARGE = 1 << 30


def open_policy(policy: JobPolicy | None = None) -> JobPolicy:
    """Return the policy with `--private-for '*'`, unless it names submitters. The tests' models are not public."""
    policy = policy or JobPolicy()
    return replace(policy, private_submitters=policy.private_submitters or (ANY_SUBMITTER,))


def worker_options(*, policy: JobPolicy | None = None, **options: Any) -> worker_service.WorkerOptions:
    """Return the options of a worker with an `open_policy`, which does not hold up the end of a test."""
    return worker_service.WorkerOptions(policy=open_policy(policy), **{"stop_seconds": 5} | options)


def make_spec(
    model: ModelSection,
    corpus: Corpus | None = None,
    *,
    steps: int = 10,
    stages: int = 1,
    replicas: int = 1,
    audit: Any = "sample",
    num_audits: int = 2,
    rounds: RoundsSection | None = None,
    compute_class: ComputeClass | None = None,
    **training: Any,
) -> JobSpec:
    """Return a short job on `corpus`, which is `chats()` by default. Further arguments are training settings."""
    corpus = corpus or chats()
    settings = {"batch_size": 4, "microbatch_size": 2, "learning_rate": 0.003, "eval_steps": 5} | training
    rounds = rounds or RoundsSection(steps=2)
    settings.setdefault("local_steps", rounds.steps)
    spec = JobSpec(
        name="test",
        model=replace(model, name=Path(model.name).name),
        data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
        training=TrainingSection(steps=steps, **settings),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
        verification=VerificationSection(audit=audit, num_audits=num_audits),
        rounds=rounds,
        compute_class=compute_class or cpu_class(),
    )
    return spec.checked()


@dataclass
class Program:
    """A program in a thread. `error` is the exception that has ended it, if any."""

    party: Party
    participant: Participant
    thread: threading.Thread = field(init=False)
    error: BaseException | None = None

    def stop(self) -> None:
        """Do what Ctrl-C does."""
        self.participant.stopping.set()
        self.thread.join()


class Market:
    """One deployment with its coordinator and a submitter."""

    def __init__(self, net: TestNetwork, directory: Path) -> None:
        self.net = net
        self.chain = net.reader
        self.directory = directory
        self.coordinator = RunningCoordinator(net.network, directory / "coordinator")
        self.submitter = net.party()
        self.client = self.connect(self.submitter)
        self.programs: list[Program] = []

    def connect(self, party: Party, url: str | None = None) -> CoordinatorClient:
        return CoordinatorClient(url or self.coordinator.url, self.chain.domain, party.key, account=party.account)

    def party(self) -> Party:
        """Return a new account with enough stake for a few slots."""
        return self.net.party(stake=5 * STAKE)

    def verifier(self) -> Party:
        """Return a new admitted account without stake."""
        return self.net.verifier()

    def post(
        self,
        spec: JobSpec,
        verifier: Party,
        *,
        corpus: Corpus | None = None,
        blobs: Sequence[bytes] = (),
        **terms: Any,
    ) -> str:
        """Admit the verifier, post a job, upload its files, and return its id."""
        self.net.admit(verifier)
        defaults = {
            "job_file": spec.digest(),
            "stages": spec.parallelism.stages,
            "replicas": spec.parallelism.replicas,
            "steps": spec.training.steps,
            "deadline": self.chain.head_time() + 86_400,
            "verifier_price": VERIFIER_PRICE,
            "price": PRICE,
            "start_fee": 0,
            "storage_fee": 0,
            "stake": STAKE,
            "deposit": self.chain.deployment.min_deposit,
            "verifier": verifier.account,
        }
        terms = defaults | terms
        job_id = self.submitter.cold_chain.market.post_job(Terms(**terms), secrets.token_bytes(32))
        for blob in ((corpus or chats()).to_bytes(), *blobs):
            self.client.put_blob(job_id, blob)
        self.client.put_job_file(job_id, spec.to_bytes())
        return job_id

    def start_worker(
        self,
        party: Party | None = None,
        *,
        trainer: type[StageTrainer] = StageTrainer,
        client: CoordinatorClient | None = None,
        **options: Any,
    ) -> Program:
        """Start a worker. Further arguments are fields of `WorkerOptions`."""
        settings = worker_options(**options)
        return self.start(
            party or self.party(), lambda participant: worker_service.serve(participant, settings, trainer), client
        )

    def start_verifier(
        self, party: Party | None = None, *, client: CoordinatorClient | None = None, policy: JobPolicy | None = None
    ) -> Program:
        """Admit a verifier, and start it."""
        party = party or self.net.party()
        self.net.admit(party)
        return self.start(party, lambda participant: verifier_service.serve(participant, open_policy(policy)), client)

    def start(
        self, party: Party, serve: Callable[[Participant], None], client: CoordinatorClient | None = None
    ) -> Program:
        participant = Participant(
            chain=party.chain,
            coordinator=client or self.connect(party),
            key=party.key,
            account=party.account,
            directory=self.directory / party.account,
        )
        program = Program(party, participant)

        def run() -> None:
            try:
                serve(participant)
            except BaseException as error:  # noqa: BLE001 (`wait_until` raises it)
                program.error = error

        program.thread = threading.Thread(target=run, daemon=True)
        program.thread.start()
        self.programs.append(program)
        return program

    def wait_until[T](self, condition: Callable[[], T | None], timeout: float = 200) -> T:
        """Return the first true value of `condition`. A program that crashes fails the test, unless it was banned."""
        deadline = time.monotonic() + timeout
        while not (value := condition()):
            for program in self.programs:
                if program.error is not None and "is banned" not in str(program.error):
                    raise program.error
            assert time.monotonic() < deadline, "the condition did not come true"
            time.sleep(0.2)
        return value

    def job(self, job_id: str) -> Job:
        return self.chain.market.get_job(job_id)

    def wait_for_acceptance(self, job_id: str) -> None:
        self.wait_until(lambda: self.job(job_id).is_accepted)

    def wait_for_steps(self, job_id: str, steps: int) -> None:
        self.wait_until(lambda: self.job(job_id).recorded_steps >= steps)

    def wait_for_end(self, job_id: str) -> list[RoundRecord]:
        """Wait for the last record, and return all records."""
        self.wait_until(lambda: self.job(job_id).has_ended)
        return self.records(job_id)

    def wait_for_settlement(self, job_id: str) -> Job:
        """Wait until the job is over and holds no pay, and return it."""
        self.wait_until(lambda: self.job(job_id).is_settled)
        return self.job(job_id)

    def records(self, job_id: str) -> list[RoundRecord]:
        return self.chain.market.list_records(self.job(job_id))

    def messages[M: Message](self, job_id: str, kind: type[M]) -> list[Signed[M]]:
        """Return all messages of one kind in the job's feed."""
        messages: list[Any] = []
        position = 0
        while True:
            page = self.client.read_feed(job_id, after=position)
            messages += [signed for signed in page.messages if isinstance(signed.message, kind)]
            if not page.more:
                return messages
            position = page.position

    def cases(self, job_id: str) -> list[Case]:
        slashes = self.chain.court.list_slashes(self.job(job_id))
        return collect_cases(self.messages(job_id, Message), slashes, self.chain.domain)

    def blob(self, job_id: str, digest: str) -> bytes:
        return self.wait_until(lambda: self.client.get_blob(job_id, digest, max_bytes=_LARGE))

    def checkpoint(self, record: RoundRecord, stages: Sequence[StageModel]) -> list[Checkpoint]:
        manifest = CheckpointManifest.from_bytes(self.blob(record.job, record.checkpoint))
        pairs = zip(manifest.stages, stages, strict=True)
        return [Checkpoint.from_bytes(self.blob(record.job, digest), size=model.size) for digest, model in pairs]

    def close(self) -> None:
        for program in self.programs:
            program.participant.stopping.set()
        for program in self.programs:
            program.thread.join(30)
            program.participant.coordinator.close()
        self.client.close()
        self.coordinator.stop()


@contextmanager
def run_market(localnet: LocalNet, directory: Path, **deployment: Any) -> Iterator[Market]:
    """Deploy the contracts and start a coordinator. The options are those of `LocalNet.deploy`."""
    market = Market(localnet.deploy(**deployment), directory)
    try:
        yield market
    finally:
        market.close()
