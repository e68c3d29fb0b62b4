"""A real browser attacks the test chains from a web page."""

import os
import shutil
import subprocess
import threading
from contextlib import ExitStack
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from sentinel_market.network.testnet import anvil as anvil_module
from testbed.local_chain import LocalChain
from testbed.localnet import run_localnet
from testbed.ports import find_free_port

pytestmark = pytest.mark.browser
ACCOUNT = "0x" + "12" * 20
ATTACK = """
import { chromium } from "playwright-core";
const [page_url, account, ...urls] = process.argv.slice(1);
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--no-proxy-server"] });
const page = await browser.newPage();
await page.goto(page_url);
await page.evaluate(async ([account, urls]) => {
  const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method: "hardhat_setBalance", params: [account, "0x1"] });
  for (const url of urls) {
    await fetch(url, { method: "POST", mode: "no-cors", body }).catch(() => {});
    await fetch(url, { method: "POST", headers: { "Content-Type": "application/json" }, body }).catch(() => {});
    await new Promise((resolve) => {
      const socket = new WebSocket(url.replace("http", "ws"));
      socket.onopen = () => socket.send(body);
      socket.onmessage = socket.onerror = resolve;
    });
  }
}, [account, urls]);
await browser.close();
"""


def test_a_web_page_controls_only_an_anvil_on_an_ordinary_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:

        def start_anvil(name: str) -> anvil_module.Anvil:
            anvil = anvil_module.Anvil(tmp_path / name / "state", chain_id=7, log_file=tmp_path / name / "log")
            anvil.start()
            stack.callback(anvil.stop)
            return anvil

        shared = start_anvil("shared")
        urls = [stack.enter_context(run_localnet(tmp_path)).url, shared.url, shared.node_url]
        monkeypatch.setattr("sentinel_market.network.testnet.process.BLOCKED_PORTS", (find_free_port(),))
        urls.append(start_anvil("ordinary").node_url)
        handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)

        subprocess.run(
            ["node", "--input-type=module", "-e", ATTACK, f"http://localhost:{server.server_port}/", ACCOUNT, *urls],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"CHROMIUM": shutil.which("chromium") or "chromium"},
            check=True,
            timeout=120,
        )
        balances = [LocalChain([url]).rpc("eth_getBalance", ACCOUNT, "latest") for url in urls]
    assert balances == ["0x0", "0x0", "0x0", "0x1"]
