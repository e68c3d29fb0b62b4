"""The wheel of `make wheel`, the last commit from a git URL, and the detector alone, each outside the checkout.

`make test-wheel` runs this file. It downloads the chain's tools, and all dependencies but torch's own 6 GB.
"""

import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest
from packaging.utils import canonicalize_name

from testbed.environments import link_packages
from testbed.ports import find_free_port

pytestmark = [pytest.mark.e2e, pytest.mark.wheel, pytest.mark.timeout(1200)]
ROOT = Path(__file__).parents[2]
DETECTOR = ROOT / "sentinel_detector"


@pytest.fixture(scope="module")
def wheel() -> Path:
    (path,) = (ROOT / "dist").glob("*.whl")
    return path


def pip_install(venv: Path, *arguments: str | Path) -> None:
    pip = [sys.executable, "-m", "pip", "--python", venv / "bin" / "python", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, *arguments], cwd=venv, check=True)


def link_torch(venv: Path) -> None:
    """Link this environment's torch and its GPU libraries, which take minutes to unpack. pip finds them installed."""
    names = re.compile(r"torch|triton|(nvidia|cuda)-.*")
    installed = importlib.metadata.distributions()
    link_packages((package for package in installed if names.fullmatch(canonicalize_name(package.name))), venv)


@contextmanager
def install(requirement: str | Path, folder: Path) -> Iterator[Path]:
    """Make a virtual environment. The requirement chooses the packages, and the lock files only their versions."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    link_torch(folder)
    locks = "".join((ROOT / "requirements" / name).read_text() for name in ("runtime.lock", "torch.lock"))
    pins = re.findall(r"^\S+==\S+", locks, re.MULTILINE)
    constraints = folder / "constraints.txt"
    constraints.write_text("\n".join(pins))
    pip_install(folder, "--constraint", constraints, requirement)
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def venv(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with install(f"{wheel}[network]", tmp_path_factory.mktemp("venv")) as folder:
        yield folder


@pytest.fixture
def folder(venv: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a user's folder, whose worker.py and verifier.py come first on the import path of every process."""
    for name in list(os.environ):
        if name.startswith(("SENTINEL_", "PYTHON")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", os.pathsep.join([str(venv / "bin"), str(Path(shutil.which("node")).parent), os.defpath]))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(venv / "cache"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("TORCH_COMPILE_DISABLE", "1")
    monkeypatch.chdir(tmp_path)
    for name in ("worker.py", "verifier.py"):
        Path(name).write_text("raise SystemExit(f'{__file__} was imported')\n")
    return tmp_path


def sentinel(*arguments: str) -> str:
    return subprocess.run(["sentinel", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


@contextmanager
def run_network(*options: str) -> Iterator[str]:
    """Start a network, and yield its join line."""
    output = sentinel("network", "up", "--detach", "--json", "--port", str(find_free_port()), *options)
    try:
        yield json.loads(output)["join_line"]
    finally:
        sentinel("network", "down")


@contextmanager
def run_worker(join_line: str) -> Iterator[None]:
    """Join as a worker, and wait until it is online."""
    log = Path("worker.log")
    with log.open("w") as output, subprocess.Popen(["sentinel", "join", join_line, "--yes"], stderr=output) as worker:
        try:
            while "Waiting for a job" not in log.read_text():
                assert worker.poll() is None
                time.sleep(0.2)
            yield
        finally:
            worker.kill()
            sys.stderr.write(log.read_text())  # pytest shows it after a failure.


def download(join_line: str, path: str) -> bytes:
    with urlopen(join_line.partition("#")[0] + path, timeout=60) as response:
        return response.read()


def assert_serves_its_page(join_line: str) -> None:
    files = re.findall(r'"(/static/[^"]+)"', download(join_line, "/").decode())
    assert "/static/vendor/uPlot.iife.min.js" in files
    for path in (*files, "/static/vendor/ethers.min.js", "/static/vendor/ethers.LICENSE"):
        assert download(join_line, path) == (ROOT / "sentinel_market" / "coordinator" / path[1:]).read_bytes()


def test_the_wheel_has_types_and_no_lab(wheel: Path) -> None:
    root = zipfile.Path(wheel)
    (info,) = [path for path in root.iterdir() if path.name.endswith(".dist-info")]
    packages = {path.name for path in root.iterdir()} - {info.name}
    assert packages == {"sentinel_detector", "sentinel_market", "worker", "verifier"}
    assert all((root / package / "py.typed").exists() for package in packages)
    assert "sentinel-lab" not in (info / "entry_points.txt").read_text()
    assert "Classifier: Typing :: Typed" in (info / "METADATA").read_text(encoding="utf-8")


def test_the_wheel_contains_the_detector_and_does_not_depend_on_it(wheel: Path) -> None:
    """A stranger could publish a package of that name."""
    root = zipfile.Path(wheel)
    modules = {path.name for path in DETECTOR.glob("*.py")}
    assert {path.name for path in (root / "sentinel_detector").iterdir()} == {*modules, "py.typed"}
    (info,) = [path for path in root.iterdir() if path.name.endswith(".dist-info")]
    metadata = (info / "METADATA").read_text(encoding="utf-8")
    required = {canonicalize_name(name) for name in re.findall(r"^Requires-Dist: ([\w.-]+)", metadata, re.MULTILINE)}
    assert "torch" in required
    assert "sentinel-detector" not in required


def test_the_detector_installs_alone_and_its_example_bans_only_the_liar(tmp_path: Path) -> None:
    sources = set(DETECTOR.iterdir())
    with install(DETECTOR, tmp_path / "venv") as venv:
        assert {path.name for path in set(DETECTOR.iterdir()) - sources} <= {"__pycache__"}
        (site_packages,) = venv.glob("lib/python*/site-packages")
        installed = {path.name for path in site_packages.iterdir()}
        assert not installed & {"sentinel_market", "worker", "verifier", "numpy", "transformers", "matplotlib"}
        (package,) = importlib.metadata.distributions(name="sentinel-detector", path=[str(site_packages)])
        assert any(re.fullmatch(r"torch>=[\d.]+", requirement) for requirement in package.requires)
        modules = {path.name for path in DETECTOR.glob("*.py")}
        assert {path.name for path in (site_packages / "sentinel_detector").iterdir()} == {*modules, "py.typed"}

        # With -I, Python ignores PYTHONPATH and the user's own packages.
        command = [venv / "bin" / "python", "-I", ROOT / "examples" / "detector" / "pipeline.py"]
        output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert "loss" in output
    assert re.findall(r"rank (\d+) is banned", output) == ["1"]


def test_a_network_starts_on_hardhat_and_serves_its_page(folder: Path) -> None:
    with run_network("--chain", "hardhat", "--verifier", "0x" + "11" * 20) as join_line:
        assert json.loads(download(join_line, "/manifest"))["temporary"]
        assert_serves_its_page(join_line)
    assert not os.path.lexists(folder / "home" / "network.json")
    assert not list((folder / "home" / "network").iterdir())


@pytest.mark.live
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_a_worker_joins_a_network_on_anvil_and_finishes_a_job(source: str, venv: Path, folder: Path) -> None:
    if source == "git":  # This comes last, and reuses the wheel's dependencies, which are the same.
        pip_install(venv, "--force-reinstall", "--no-deps", f"sentinel-market[network] @ git+{ROOT.as_uri()}")
    has_libraries = any(venv.glob("lib/python*/site-packages/sentinel_market/coordinator/static/vendor/*"))
    assert has_libraries == (source == "wheel")

    shutil.copy(ROOT / "examples" / "commands" / "train.jsonl", folder)
    with run_network() as join_line, run_worker(join_line):
        assert_serves_its_page(join_line)
        options = ["--offline", "--steps", "4", "--allow-workers=any", "--yes", "--out", "my-model"]
        sentinel("tune", "tiny", "train.jsonl", "--network", join_line, *options)
        sentinel("model", "verify", "my-model", "--chain")
