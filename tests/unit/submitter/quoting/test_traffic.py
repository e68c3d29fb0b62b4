"""What members are told about their traffic."""

from dataclasses import replace

from sentinel_market.cli.membership.consent import describe_traffic
from sentinel_market.engine.config.spec import ModelSection, ParallelismSection
from sentinel_market.submitter.quoting.traffic import Traffic, estimate_traffic
from testbed.models import make_job_spec


def test_a_long_job_states_a_day_and_a_short_one_all_its_traffic() -> None:
    traffic = Traffic(down=8e9, up=4e9)
    assert traffic.describe(4 * 86_400) == "2.0 GB down and 1.0 GB up a day"
    assert traffic.describe(3600) == "8.0 GB down and 4.0 GB up in all"


def test_the_egress_counts_each_download_of_an_update(lora: ModelSection) -> None:
    spec = replace(make_job_spec(lora, steps=40, bits=8, local_steps=1), parallelism=ParallelismSection(replicas=4))
    num_trained = lora.trained_in_stage(stages=1)
    update = num_trained * (1 + 4 / 256)

    traffic = estimate_traffic(spec)

    assert traffic.worker == Traffic(down=spec.data.size + 10 * update, up=10 * update)
    assert traffic.egress == (40 + 40) * update + 5 * spec.data.size + 4 * num_trained


def test_join_states_the_traffic_of_a_run_and_not_the_capacity_of_a_link() -> None:
    text = describe_traffic("worker")
    assert "10 to 40 GB" in text
    assert "GB down" not in text


def test_join_names_the_limit_only_to_a_worker_because_a_verifier_refuses_it() -> None:
    assert "--max-mbps" in describe_traffic("worker")
    assert "--max-mbps" not in describe_traffic("verifier")
