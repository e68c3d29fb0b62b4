"""One step's agreement on a bad network with f liars. Time is counted in ticks, and a seed fixes the whole schedule.

First the network is bad: messages are lost, late and doubled, timers fire early, and seats crash. Then messages arrive
again. From then on the liars go on, or fall silent so that every honest vote is needed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from random import Random

from sentinel_market.agreement.rounds import NIL, NO_ROUND, Message, Phase, Rounds

MAX_KEPT = 2
MAX_AHEAD = 4
PULL_TICKS = 3
TICKS_TO_DECIDE = 600
TACTICS = ("silence", "support", "split", "lock one", "noise")


class Seat:
    """An honest seat, with the limits of a live one. ``stored``: what it finds on its disk."""

    def __init__(self, me: int, rounds: Rounds, stored: list[Message]) -> None:
        self.me, self.rounds, self.stored = me, rounds, stored
        self.held: dict[Message, None] = {}  # not a set: its order would differ between processes
        self.counts: Counter[tuple[int, int, Phase]] = Counter()
        self.deadlines: dict[tuple[Phase, int], int] = {}
        for message in stored:
            self._hold(message)

    def take(self, message: Message) -> None:
        room = self.counts[message.seat, message.round, message.phase] < MAX_KEPT
        if room and message.round <= self.rounds.round + MAX_AHEAD and message not in self.held:
            self._hold(message)

    def run_timers(self, now: int, early: bool) -> None:
        round_ = self.rounds.round
        for phase in self.rounds.timers():
            if now >= self.deadlines.setdefault((phase, round_), now + PULL_TICKS + round_) or early:
                self.rounds.expire(phase, round_)

    def speak(self, fresh: bytes) -> Iterator[Message]:
        while message := self._proposal(fresh) or self.rounds.next_vote():
            self._hold(message)
            self.stored = list(self.held)
            yield message

    def _proposal(self, fresh: bytes) -> Message | None:
        round_ = self.rounds.round
        if self.rounds.proposer(round_) != self.me or self.counts[self.me, round_, Phase.PROPOSAL]:
            return None
        valid_round, value = self.rounds.to_repeat()
        return Message(Phase.PROPOSAL, round_, self.me, value or fresh, valid_round)

    def _hold(self, message: Message) -> None:
        self.held[message] = None
        self.counts[message.seat, message.round, message.phase] += 1
        self.rounds.add(message)


class Liars:
    """They act together, with one tactic and one victim in each round."""

    def __init__(self, random: Random, seats: list[int], honest: list[int]) -> None:
        self.random, self.seats = random, seats
        tactics = random.sample(TACTICS, random.randint(1, len(TACTICS)))
        self.plans: dict[int, tuple[str, int]] = defaultdict(lambda: (random.choice(tactics), random.choice(honest)))
        self.values = [b"false"]

    def proposals(self, liar: int, round_: int, to: int) -> Iterator[Message]:
        tactic, _ = self.plans[round_]
        if tactic == "noise":
            for _ in range(MAX_KEPT + 1):
                valid_round = self.random.randint(NO_ROUND, round_ + 1)
                yield Message(Phase.PROPOSAL, round_, liar, self.random.choice(self.values), valid_round)
        elif tactic != "silence":
            # The claim that a quorum has just prevoted for it would open every lock.
            value = b"false %d %d" % (round_, to % 2 if tactic == "split" else 0)
            yield Message(Phase.PROPOSAL, round_, liar, value, round_ - 1)

    def answers(self, vote: Message) -> Iterator[Message]:
        """What they tell the seat that has just sent ``vote``."""
        tactic, victim = self.plans[vote.round]
        if vote.value != NIL and vote.value not in self.values:
            self.values.append(vote.value)
        for liar in self.seats:
            if tactic == "noise":
                round_ = max(0, vote.round + self.random.choice((-2, -1, 0, 0, 0, 1, MAX_AHEAD, MAX_AHEAD + 1)))
                for _ in range(self.random.randint(1, MAX_KEPT + 1)):
                    yield Message(vote.phase, round_, liar, self.random.choice([NIL, *self.values]))
            elif tactic == "lock one":
                yield Message(vote.phase, vote.round, liar, vote.value if vote.seat == victim else NIL)
            elif tactic != "silence":
                yield Message(vote.phase, vote.round, liar, vote.value)


class Simulation:
    """``kind`` and ``quorum`` let a test run a broken algorithm."""

    def __init__(self, size: int, seed: int, kind: type[Rounds] = Rounds, quorum: int | None = None) -> None:
        self.name, self.kind = f"{size} seats, seed {seed}", kind
        self.random = random = Random(seed)
        f = (size - 1) // 3
        self.quorum = quorum or 2 * f + 1
        self.order = random.sample(range(size), size)
        self.seats = {me: self._started(me, []) for me in range(f, size)}
        self.liars = Liars(random, list(range(f)), list(self.seats))
        self.now, self.good_from = 0, random.choice((8, 15, 30, 60))
        self.silent_from = self.good_from + random.choice((0, TICKS_TO_DECIDE))
        self.rates = {fault: random.choice((0, 0.1, 0.4)) for fault in ("lost", "late", "doubled", "early")}
        self.rates |= {"crash": random.choice((0, 0.02, 0.1)), "no pull": random.choice((0.5, 0.9, 1))}
        self.cut_off = (random.randrange(size), random.randint(0, self.good_from))
        """A seat that hears nothing, and until when."""
        self.arrivals: dict[tuple[int, int], list[Message]] = defaultdict(list)
        self.entered: set[tuple[int, int]] = set()
        self.said: set[tuple[int, int, Phase]] = set()
        self.precommits: Counter[tuple[int, bytes]] = Counter()
        self.decided: set[bytes] = set()

    def run(self) -> None:
        """AssertionError if agreement fails."""
        while self.now < self.good_from + TICKS_TO_DECIDE:
            for seat in list(self.seats.values()):
                self._turn(seat)
            decisions = [seat.rounds.decision() for seat in self.seats.values()]
            self.decided.update(one for one in decisions if one is not None)
            assert len(self.decided) <= 1, f"two decisions: {self.name}"
            if self.now >= self.good_from and all(decisions):
                return
            self.now += 1
        raise AssertionError(f"no decision: {self.name}")

    def _started(self, me: int, stored: list[Message]) -> Seat:
        return Seat(me, self.kind(self.order, self.quorum, me), stored)

    def _happens(self, fault: str) -> bool:
        return self.now < self.good_from and self.random.random() < self.rates[fault]

    def _turn(self, seat: Seat) -> None:
        for message in self._arrived(seat):
            seat.take(message)
        seat.run_timers(self.now, self._happens("early"))
        self._false_proposals(seat)
        crash = self._happens("crash")
        for message in seat.speak(b"block %d %d" % (seat.me, self.now)):
            self._record(message)
            if crash:  # after it has stored the message, and before all have got it
                self._send(message, self.random.choice(list(self.seats)))
                break
            for to in self.seats:
                self._send(message, to)
            if message.phase is not Phase.PROPOSAL and self.now < self.silent_from:
                # A vote that is held back completes a quorum when the others have moved on.
                delay = self.random.choice((1, 1, 1, PULL_TICKS + message.round, 20))
                self.arrivals[self.now + delay, seat.me] += self.liars.answers(message)
        if crash:
            self.seats[seat.me] = self._started(seat.me, seat.stored)

    def _false_proposals(self, seat: Seat) -> None:
        round_ = seat.rounds.round
        if (seat.me, round_) not in self.entered and self.now < self.silent_from:
            self.entered.add((seat.me, round_))
            for liar in self.liars.seats:  # also when it is not their turn
                self.arrivals[self.now + 1, seat.me] += self.liars.proposals(liar, round_, seat.me)

    def _arrived(self, seat: Seat) -> list[Message]:
        messages = self.arrivals.pop((self.now, seat.me), [])
        if seat.me == self.cut_off[0] and self.now < self.cut_off[1]:
            return []
        if (self.now + seat.me) % PULL_TICKS == 0:
            pulled = dict(seat.held)
            for other in self.seats.values():
                if not self._happens("no pull"):
                    pulled |= other.held
            messages += list(pulled)[len(seat.held) :]
        self.random.shuffle(messages)
        return messages

    def _send(self, message: Message, to: int) -> None:
        if to != message.seat and not self._happens("lost"):
            for _ in range(1 + self._happens("doubled")):
                delay = self.random.randint(2, 20) if self._happens("late") else 1
                self.arrivals[self.now + delay, to].append(message)

    def _record(self, message: Message) -> None:
        key = (message.seat, message.round, message.phase)
        assert key not in self.said, f"double vote: {self.name}"
        self.said.add(key)
        if message.phase is Phase.PRECOMMIT and message.value != NIL:
            self.precommits[message.round, message.value] += 1
            # The liars can add their votes at any time, and show this quorum to a seat that is behind.
            if self.precommits[message.round, message.value] + len(self.liars.seats) >= self.quorum:
                self.decided.add(message.value)
