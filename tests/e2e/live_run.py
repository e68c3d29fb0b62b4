"""A job whose workers and verifiers are processes on a local network."""

from __future__ import annotations

import shutil

from sentinel_market.cashing import cheque_path, load_cheque
from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.cli.local.processes import Child
from sentinel_market.client import Options
from sentinel_market.client.offer import make_offer
from sentinel_market.client.tiny_model import tiny_model
from sentinel_market.demo.play import DATA
from sentinel_market.domain.cheque import Cheque
from sentinel_market.waiting import until


class Run:
    """A live job of three workers and four verifiers."""

    def __init__(self, market: LocalMarket, prefix: str, steps: int) -> None:
        params = market.reader.params.get().quote_params()
        offer = make_offer(str(tiny_model()), str(DATA / "train.jsonl"), Options(steps=steps), params, local=True)
        self.market, self.cast = market, Cast.of(3, 4, prefix)
        self.crew = Crew(market, offer.spec, self.cast)
        self.job_id = market.submitter(self.cast.submitter).tune(offer)
        self.crew.start(self.job_id)

    def cheque(self, name: str) -> Cheque | None:
        one = self.market.people[name]
        return load_cheque(cheque_path(one.home, self.market.reader.label, self.job_id, one.account))

    def last_signed(self) -> Cheque:
        return max(filter(None, map(self.cheque, self.crew.deposits)), key=lambda cheque: cheque.record.step)

    def wait_for(self, step: int) -> None:
        """Until the first worker holds a cheque of this step or a later one, and is paid by it."""

        def look() -> bool:
            assert not any(one.exit_code for one in self.crew.verifiers), self.crew.verifiers[0].tail()
            cheque, account = self.cheque(self.cast.workers[0]), self.market.people[self.cast.workers[0]].account
            return cheque is not None and cheque.record.step >= step and account in cheque.amounts

        until(look, 0.05)

    def lose_first_worker(self) -> None:
        """With all its files but its keys."""
        kill(self.crew.workers[0])
        for folder in ("cheques", "worker"):
            shutil.rmtree(self.market.people[self.cast.workers[0]].home / folder)

    def claim(self, *names: str) -> list[str]:
        """`sentinel pay claim`; returns what each was told."""
        children = [self.market.start_verb(name, f"{name}-claim", ("pay", "claim", name)) for name in names]
        for child in children:
            child.process.join()
            assert child.exit_code == 0, child.tail(20)
        return [child.tail() for child in children]

    def assert_all_draw(self, last: Cheque) -> None:
        reader, people = self.market.reader, self.market.people
        self.claim(self.cast.submitter)
        assert reader.market.job(self.job_id).state == "settled"
        self.claim(*self.crew.deposits)
        accounts = [people[name].account for name in self.crew.deposits]
        assert {account: reader.token.balance_of(account) for account in accounts} == last.amounts
        money = reader.escrow.money(self.job_id)
        refund = reader.token.balance_of(people[self.cast.submitter].account)
        assert refund == money.budget - last.record.total - money.fee


def kill(*children: Child) -> None:
    for child in children:
        child.process.kill()
    for child in children:
        child.process.join()
