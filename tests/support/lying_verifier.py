"""A verifier of a `ScriptedJob` that checks nothing, and sends generated messages and statuses.

Each message is well signed. Its fields are real values of the job, near misses, or junk.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import Any, get_args

from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.market import GAP, LeaseId, Report, RoundRecord
from sentinel_market.protocol.messages import (
    AllClearMessage,
    AuditMessage,
    DivergedMessage,
    FindingMessage,
    Message,
    Reason,
    ReportMessage,
    RulingMessage,
    StepMessage,
    ValidationLossMessage,
    VoteMessage,
)
from sentinel_market.protocol.status import Awaited, State, Status
from sentinel_market.verification.cases import prove_replay
from testbed.in_memory import JOB
from testbed.scripted_job import ScriptedJob


class LyingVerifier:
    """Takes the place of one of the job's verifiers.

    Attributes:
        sent: The number of messages of each kind, and of statuses.
    """

    def __init__(self, job: ScriptedJob, number: int, *, seed: int = 0) -> None:
        self.party = job.parties[number]
        self.sent: Counter[str] = Counter()
        self._job = job
        self._random = random.Random(seed)
        self._signed: set[RoundRecord] = set()
        job.verifiers[number].is_active = False

    def say(self, state: State, awaited: tuple[Awaited, ...] = ()) -> None:
        status = Status(role="verifier", account=self.party.account, state=state, awaited=awaited)
        self.party.coordinator.put_status(JOB, status)
        self.sent["status"] += 1

    def approve_everything(self) -> None:
        """Clear all steps of the round, and sign each record that pays any, so that one more vote is a quorum."""
        self.say("working")
        plan = self._job.snapshot.plan
        self._post(AllClearMessage(job=JOB, parent=plan.parent, cursors=(2**32 - 1,) * len(plan.cursors)))
        self._copy_votes(lambda record: bool(record.work))

    def lie(self, num_messages: int) -> None:
        """Send a status and this many messages. Sometimes sign every drop, or take another verifier's hot key."""
        pick, job = self._random.choice, self._job
        awaited = Awaited(worker=self._lease(), seconds=self._number(), seconds_left=0)
        self.say(pick([*get_args(State), *["working"] * 7]), (awaited,))
        job.chain.hot_keys[self.party.account] = pick([*job.parties, *[self.party] * 7]).key.address
        self._copy_votes(pick([lambda _: True, lambda record: bool(record.dropped)]))
        kinds = [
            self._all_clear,
            self._vote,
            self._finding,
            self._validation_loss,
            self._report,
            self._ruling,
            self._step,
        ]
        kinds.append(self._proof)
        for _ in range(num_messages):
            self._post(pick(kinds)())

    def _copy_votes(self, is_wanted: Any) -> None:
        for vote in self._job.messages(VoteMessage):
            if is_wanted(vote.record) and vote.record not in self._signed:
                self._signed.add(vote.record)
                self._post(vote.model_copy(update={"signature": self._sign_record(vote.record)}))

    def _post(self, message: Message) -> None:
        for digest in message.blobs:
            self._job.storage.blobs.setdefault(digest, b"junk")
        self._job.post(self.party, message)
        self.sent[message.kind] += 1

    def _sign(self, digest: str) -> str:
        return self.party.key.sign(bytes.fromhex(digest)).hex()

    def _sign_record(self, record: RoundRecord) -> str:
        return self._sign(self._job.chain.domain.record_digest(record))

    def _mostly(self, real: Any, other: Any) -> Any:
        return real if self._random.random() < 0.7 else other

    def _digest(self) -> str:
        job = self._job
        junk = self._random.randbytes(32).hex()
        real = [job.storage.blobs, [signed.digest for signed in job.storage.feed], [r.parent for r in job.records]]
        return self._random.choice(list(self._random.choice([*real, [junk, "0" * 64]])))

    def _number(self) -> int:
        near = max(0, self._job.snapshot.plan.recorded_steps + self._random.randint(-1, 5))
        return self._mostly(near, self._random.choice([0, 1, self._job.spec.training.steps, 2**32 - 1]))

    def _lease(self) -> LeaseId:
        junk = self._random.choice([GAP, LeaseId(0, 2), LeaseId(2**16 - 1, 2**32 - 1)])
        return self._mostly(self._random.choice(list(self._job.workers)), junk)

    def _list(self, draw: Any) -> tuple[Any, ...]:
        return tuple(draw() for _ in range(self._mostly(1, self._random.randint(0, 3))))

    def _all_clear(self) -> AllClearMessage:
        parent = self._mostly(self._job.snapshot.plan.parent, self._digest())
        return AllClearMessage(job=JOB, parent=parent, cursors=self._list(self._number))

    def _vote(self) -> VoteMessage:
        record = self._random.choice(self._job.messages(VoteMessage)[-6:]).record
        changes = {
            "parent": self._job.snapshot.plan.parent,
            "work": tuple(replace(work, steps=self._number()) for work in record.work),
            "checkpoint": self._digest(),
            "roster": self._list(self._lease),
            "cursors": self._list(self._number),
            "dropped": self._list(self._lease),
            "faulty": self._list(self._lease),
            "last": True,
        }
        record = replace(record, **{name: value for name, value in changes.items() if self._random.random() < 0.3})
        return VoteMessage(
            job=JOB,
            record=record,
            signature=self._mostly(self._sign_record(record), self._random.randbytes(65).hex()),
            drops=self._list(lambda: Reason(cause=Cause.LOST_CONTACT)),
        )

    def _proof(self) -> AuditMessage:
        """Return a proof of any message, with a junk signature or none."""
        return AuditMessage(
            job=JOB,
            verifier=self._random.choice(self._job.parties).account,
            update=self._random.choice(self._job.storage.feed).envelope,
            signature=self._mostly(self._random.randbytes(65).hex(), None),
        )

    def _finding(self) -> FindingMessage:
        replicas = self._job.snapshot.plan.replicas
        return FindingMessage(
            job=JOB,
            accused=self._lease(),
            run=self._mostly(replicas[0].run if replicas else JOB, self._digest()),
            replica=self._mostly(0, 7),
            cursor=self._number(),
            trigger=self._random.choice(list(Trigger)),
            details="",
            reason="it is false",
            evidence=self._mostly(None, self._digest()),
        )

    def _validation_loss(self) -> ValidationLossMessage:
        checkpoint = self._random.choice([self._job.records[-1].checkpoint, self._digest()])
        return ValidationLossMessage(job=JOB, checkpoint=checkpoint, steps=self._number(), loss=self._number())

    def _report(self) -> ReportMessage:
        report = Report(
            job=JOB,
            accused=self._lease(),
            key=self._random.choice(list(self._job.workers.values())).key.address,
            reporter=self._mostly(self.party, self._random.choice(self._job.parties)).account,
            violation=self._digest(),
            evidence=self._digest(),
        )
        return ReportMessage(job=JOB, report=report, signature=self._sign(self._job.chain.domain.report_digest(report)))

    def _ruling(self) -> RulingMessage:
        cases = [self._job.chain.domain.report_digest(other.report) for other in self._job.messages(ReportMessage)[-2:]]
        case = self._random.choice([*cases, self._digest()])
        return RulingMessage(
            job=JOB,
            case=case,
            verifier=self._random.choice(self._job.parties).account,
            outcome=self._random.choice(["upheld", "refused", "undecided"]),
            proof=prove_replay(self.party.key, case, self.party.account),
            reason="",
            signature=self._sign(case),
        )

    def _step(self) -> Message:
        """Return a worker's message for another step, which only a faulty coordinator would take from this key."""
        message = self._random.choice(self._job.messages(StepMessage)[-8:])
        if self._random.random() < 0.3:
            return DivergedMessage(**{name: getattr(message, name) for name in StepMessage.model_fields})
        return message.model_copy(update={"cursor": self._number()})
