"""The Prometheus alert rules in deploy/."""

import re
import subprocess
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from testbed.coordinator import RunningCoordinator
from testbed.localnet import LocalNet

pytestmark = pytest.mark.prometheus
RULES, RULE_TESTS = (Path(__file__).parents[3] / "deploy" / name for name in ("alerts.yml", "alerts_test.yml"))


def test_promtool_accepts_the_rules_and_each_fires() -> None:
    subprocess.run(["promtool", "check", "rules", RULES], check=True, timeout=60)
    subprocess.run(["promtool", "test", "rules", RULE_TESTS], check=True, timeout=60)
    fired = re.findall(r"- alertname: (\w+)\n.*\n +exp_alerts:\n", RULE_TESTS.read_text())
    assert set(fired) == set(re.findall(r"- alert: (\w+)", RULES.read_text()))


def test_the_coordinator_serves_each_metric_of_the_rules(localnet: LocalNet, tmp_path: Path) -> None:
    net = localnet.deploy()
    net.verifier()
    with RunningCoordinator(replace(net.network, faucet=True), tmp_path) as running:
        text = httpx.get(f"{running.url}/metrics", trust_env=False).text
    served = {sample.name: sample.value for family in text_string_to_metric_families(text) for sample in family.samples}
    assert set(re.findall(r"sentinel_\w+", RULES.read_text())) <= served.keys()
    assert served["sentinel_disk_free_bytes"] > 0
    assert served["sentinel_faucet_payouts_left"] > 0
