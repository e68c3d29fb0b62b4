"""A small version of the paper's experiment, with the real workers, verifier, judge, coordinator and contracts."""

import time
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from lab.bench.paper_jobs import Setup, list_replacements, load_corpus, train_clean
from lab.bench.programs import post_job
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.node.job.feed import Feed
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import ReportMessage, ValidationLossMessage
from testbed.machines import MACHINES
from testbed.network import WITHOUT_FEES, LabNetwork
from testbed.threads import Serve, run_threads
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]


def test_exactly_the_cheats_are_slashed_and_the_model_learns_as_without_them(tmp_path: Path) -> None:
    setup = Setup(stages=2, replicas=3, rounds=19)
    cheats, corpus = setup.place_cheats(), load_corpus()
    spec = setup.make_spec(corpus, setup.steps)
    clean_loss = train_clean(setup, setup.steps)[setup.steps]

    with (
        class_settings(1),
        LabNetwork(tmp_path, verifiers=2, options={**WITHOUT_FEES, "contact_seconds": 300}) as network,
        run_threads(network) as start,
        closing(network.connect_as_owner()) as coordinator,
    ):
        verifier, judge = network.verifier_names
        machine = MACHINES["cpu"].model_copy(update={"classes": (spec.compute_class,)})
        start({judge: partial(verifier_service.serve, policy=JobPolicy(machine=machine))})
        network.verifier_names = (verifier,)  # The job names only this one.
        job_id = post_job(network, spec, corpus.to_bytes())
        start({verifier: verifier_service.serve})

        def start_workers(leases: Sequence[LeaseId]) -> None:
            programs: dict[str, Serve] = {}
            for lease in leases:
                if (name := f"worker-{lease.slot}-{lease.lease}") not in network.identities:
                    network.add_staked_party(name)
                    trainer = cheats[lease].make_trainer() if lease in cheats else StageTrainer
                    options = worker_service.WorkerOptions(slot=lease.slot, stop_seconds=1)
                    programs[name] = partial(worker_service.serve, options=options, trainer_class=trainer)
            start(programs)

        start_workers([LeaseId(slot, 1) for slot in range(setup.stages * setup.replicas)])
        feed = Feed(coordinator, job_id)
        while True:
            time.sleep(2)
            network.require_alive()
            job = network.reader.market.get_job(job_id)
            assert not job.has_ended or job.recorded_steps == setup.steps
            records = network.reader.market.list_records(job)
            start_workers(list_replacements(records))
            if not job.is_settled:
                continue
            feed.poll()  # The owner may read a job only once it has a report.
            losses = {signed.message.steps: signed.message for signed in feed.messages(ValidationLossMessage)}
            accused = {signed.message.report.accused for signed in feed.messages(ReportMessage)}
            slashed = {slash.report.accused for slash in network.reader.court.list_slashes(job)}
            if setup.steps in losses and accused <= slashed:
                break

    assert slashed == set(cheats)  # A false strike may drop an honest worker too, but costs no stake.
    assert any(work.lease > 1 for record in records for work in record.work)
    assert losses[setup.steps].to_point().loss < clean_loss + 0.1
