"""`sentinel join` on a network whose coordinator is behind a real nginx."""

import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.network.transport.health import find_coordinator_problem
from testbed.coordinator import RunningCoordinator
from testbed.localnet import LocalNet
from testbed.ports import find_free_port
from testbed.servers import run_server
from tests.support.command_line import CommandLine

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
CONFIG = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server {{ listen 127.0.0.1:{port}; {setting} location / {{ proxy_pass {upstream}; }} }}
}}
"""

pytestmark = [pytest.mark.chain, pytest.mark.soak, pytest.mark.skipif(NGINX is None, reason="nginx is not installed")]


@pytest.mark.parametrize("setting", ["", "client_max_body_size 0;"], ids=["defaults", "lifted"])
def test_joining_names_the_limit_of_nginx_before_it_stakes(
    localnet: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    monkeypatch.setattr("sentinel_market.cli.membership.roles.serve_role", lambda *_: None)
    network, port = replace(localnet.deploy().network, faucet=True), find_free_port()
    url, member = f"http://127.0.0.1:{port}", CommandLine(tmp_path / "home")
    with RunningCoordinator(network, tmp_path / "coordinator") as coordinator:
        (tmp_path / "nginx.conf").write_text(CONFIG.format(port=port, setting=setting, upstream=coordinator.url))
        command = [NGINX, "-p", tmp_path, "-c", "nginx.conf"]
        with run_server(
            command, tmp_path / "nginx.log", lambda: not find_coordinator_problem(url), stop_signal=signal.SIGTERM
        ):
            output = member("join", network.join_line(url), "--yes", code=0 if setting else 2).output
            (status,) = member.json("status")

    assert "<html>" not in output
    assert ("client_max_body_size" in output) == (not setting)
    assert (status["free_stake"] == "0") == (not setting)
