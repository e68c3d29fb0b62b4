"""A live job whose workers have two native classes, of which the verifier has one."""

from dataclasses import replace
from pathlib import Path

import pytest
from torch import Tensor

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process.job_process import native_class
from sentinel_market.submitter import Client, Options
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.settings import PasswordSource, Settings
from testbed.localnet import UNIT
from testbed.machines import MACHINES
from testbed.market import Market
from testbed.models import cpu_class
from tests.unit.submitter.support import chat_rows
from worker.trainer import StageTrainer

pytestmark = [pytest.mark.chain, pytest.mark.live]


class LateCheat(StageTrainer):
    """It halves every update but its first."""

    has_trained = False

    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        factor = 0.5 if self.has_trained else 1
        self.has_trained = self.cursor is not None
        return super().compute_pseudo_gradient(weights) * factor


def make_policy(native: ComputeClass) -> JobPolicy:
    return JobPolicy(
        machine=MACHINES["cpu"].model_copy(update={"classes": (native, portable_class())}), hourly_price=UNIT
    )


@pytest.mark.soak
@pytest.mark.usefixtures("reports_glitches")
def test_each_worker_is_audited_in_its_class_and_a_cheat_in_each_is_slashed(market: Market, tmp_path: Path) -> None:
    one_thread, two_threads = cpu_class(), native_class(Devices(), 2)
    native_cheat = market.start_worker(policy=make_policy(one_thread), trainer=LateCheat).party.account
    portable_cheat = market.start_worker(policy=make_policy(two_threads), trainer=LateCheat).party.account
    honest = market.start_worker(policy=make_policy(two_threads)).party.account
    for _ in ("verifier", "judge"):
        market.start_verifier(policy=make_policy(one_thread))
    market.wait_until(lambda: len(market.client.get_listings()) == 5)
    settings = Settings(home=tmp_path, network_file=tmp_path / "network.json", password=PasswordSource(value="x"))
    network = replace(market.net.network, coordinator=market.coordinator.url)
    network.save(settings.network_file)
    account = Keystore(settings.keys_dir).create("sam", "x", light=True).account
    market.net.chain.fund(network, gas=[account], amounts={account: 10 * UNIT})

    with Client(settings=settings) as client:
        options = Options(replicas=3, local_steps=4, steps=600, batch_size=2, round_seconds=20, audit="all")
        quote = client.quote(tiny_model(), chat_rows(40), replace(options, allowed_workers=["any"]))
        assert quote.spec.classes == [one_thread, portable_class()]
        job = client.post(quote)
        job_id = job.history().job.id

        def list_proven() -> set[tuple[str, str]]:
            history = job.history()
            updates = [update.message for proof, update in history.proofs if proof.signature]
            return {(history.leases[update.worker].worker, update.claim.compute_class) for update in updates}

        market.wait_until(lambda: len(market.chain.court.list_slashes(market.job(job_id))) == 2)
        market.wait_until(lambda: len(list_proven()) == 3)
        job.close()
        market.wait_for_settlement(job_id)
        job.result(tmp_path / "result")
        history = job.history()
        portable = portable_class().id
        assert list_proven() == {(native_cheat, one_thread.id), (portable_cheat, portable), (honest, portable)}

    accused = {history.leases[finding.accused].worker for finding in history.findings}
    slashed = {lease.worker for lease in history.leases.values() if lease.slashed}
    assert accused == slashed == {native_cheat, portable_cheat}
    assert "no local run has the bits" in (tmp_path / "result" / "README.md").read_text()
    assert verify_result(tmp_path / "result", market.chain).problems == ()
