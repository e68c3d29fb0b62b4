"""A verifier is killed in the middle of the replay that would have found a flipped bit."""

from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.submitter import Client, Options
from sentinel_market.train.planning.tiny_model import tiny_model
from testbed.network import PASSWORD, SUBMITTER, LabNetwork
from tests.e2e.test_pipelines import assert_no_traceback, wait_until
from tests.support.bit_flips import assert_honest_model
from tests.unit.submitter.support import chat_rows

pytestmark = [pytest.mark.e2e, pytest.mark.live, pytest.mark.soak, pytest.mark.timeout(900)]

VERIFIER = "verifier-1"
STEPS = 8


def test_the_restarted_verifier_replays_the_update_again_and_refuses_it(tmp_path: Path) -> None:
    program = ("tests.support.bit_flips", str(tmp_path), "run")
    with LabNetwork(tmp_path / "network") as network, Client(settings=network.submitter_settings) as client:
        (tmp_path / "between replayed steps").touch()
        flags = ("--device=cpu", "--private-for=*", "--min-pay=0")
        network.start_program(VERIFIER, [*program, "verifier", VERIFIER, *flags])
        network.start_worker("faulty", program=(*program, "worker"))
        network.wait_until_listed()
        options = Options(
            steps=STEPS, local_steps=4, batch_size=2, eval_sequences=1, round_seconds=20, allowed_workers="any"
        )
        quote = client.quote(tiny_model(), chat_rows(40), options)
        job = client.post(quote)
        job_id, market = job.history().job.id, network.reader.market

        wait_until(network, (tmp_path / "stopped").exists)
        key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
        with closing(connect_coordinator(network.reader, key)) as reader:
            wait_until(
                network,
                lambda: any(isinstance(signed.message, UpdateMessage) for signed in reader.read_feed(job_id).messages),
            )
        network.kill(VERIFIER)
        assert market.get_job(job_id).recorded_steps == 0
        network.restart(VERIFIER)
        network.start_worker("honest")
        wait_until(network, lambda: market.get_job(job_id).is_settled)

        history = job.history()
        assert_honest_model(history, quote.run.data)
        assert history.verdict.state == "success"
        (finding,) = history.findings
        assert finding.accused == LeaseId(0, 1)
        assert "pseudo-gradient differs" in finding.reason
        assert history.job.payroll.steps == StepTotals(released=STEPS)
    assert_no_traceback(tmp_path)
