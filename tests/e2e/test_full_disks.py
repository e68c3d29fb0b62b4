"""A mixed swarm of four replicas whose verifier is killed in a merge, and whose disks run full."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import psutil
import pytest

from lab.bench.programs import VERIFIER, make_spec, post_job, process_tree
from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.estimates.memory import RESIDENT
from sentinel_market.estimates.placement import make_stage
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.job import JobSpec, PortableSection, RoundsSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.rounds import plan_round
from testbed.corpus import python_sources, small_llama
from testbed.network import PASSWORD, SUBMITTER, LabNetwork

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount the small disks"),
]

WORKER, PORTABLE_WORKER = "worker-0", "worker-3"
SEQ_LEN = 16
FAULTS = [
    (VERIFIER, "loss check", "kill"),
    (VERIFIER, "outer step", "fill"),
    (VERIFIER, "download", "fill"),
    (WORKER, "pseudo-gradient", "fill"),
    (WORKER, "outer step", "fill"),
]


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LabNetwork]:
    """A network in which the verifier and one worker have their homes on small disks."""
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))  # The programs import `tests.support`.
    network = LabNetwork(tmp_path / "network")
    with ExitStack() as cleanup:
        for name in (VERIFIER, WORKER):
            home = network.get_settings(name).home
            home.mkdir(parents=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m,mode=700", "tmpfs", home], check=True)
            cleanup.callback(subprocess.run, ["umount", "--lazy", home], check=True)
        yield cleanup.enter_context(network)


def wait_until(network: LabNetwork, condition: Callable[[], object]) -> None:
    while not condition():
        network.require_alive()
        time.sleep(0.3)


def start(network: LabNetwork, name: str) -> None:
    role, control = name.partition("-")[0], network.directory / "control" / name
    control.mkdir(parents=True)
    if role == "worker":
        network.add_staked_party(name)
    command = ["tests.support.breakpoints", role, name, str(control), str(int(name == PORTABLE_WORKER))]
    network.start_program(name, command, environment={"XDG_CACHE_HOME": str(network.get_settings(name).home)})


def harm(network: LabNetwork, name: str, point: str, fault: str) -> None:
    """Kill a program at a breakpoint, or fill its disk there until it has complained."""
    control, log = network.directory / "control" / name, network.get_log_file(name)
    (control / point).touch()
    wait_until(network, (control / "stopped").exists)
    if fault == "kill":
        network.kill(name)
        (control / "stopped").unlink()
        network.restart(name)
        return
    filler, seen = network.get_settings(name).home / "filler", len(log.read_text())
    with suppress(OSError):
        filler.write_bytes(bytes(100 << 20))
    (control / "stopped").unlink()
    wait_until(network, lambda: "cannot use its disk" in log.read_text()[seen:])
    time.sleep(3)
    filler.unlink()


def count_unnamed_files(pid: int) -> int:
    """Return how many descriptors a program and its children have of files that are deleted or never had a name."""
    count = 0
    for process in process_tree(pid):
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            count += sum(
                str(path.readlink()).endswith("(deleted)") for path in Path(f"/proc/{process.pid}/fd").iterdir()
            )
    return count


def train_honestly(spec: JobSpec, records: list[RoundRecord]) -> Checkpoint:
    """Return the state after these rounds, in memory, if only the last replica takes the portable class."""
    corpus, config = python_sources().corpus(SEQ_LEN), training_config(spec)
    native, portable = (make_stage(in_class, 0, "cpu", group=RESIDENT) for in_class in spec.by_class)
    state = Checkpoint.initial(native, spec.seed)
    for parent, record in pairwise(records):
        plan, contributions = plan_round(record.job, spec, parent, record.parent), []
        for replica in plan.replicas:
            model, own = (portable, spec.by_class[1]) if replica.members[0].slot == 3 else (native, spec)
            if steps := record.cursors[replica.replica] - replica.cursor:
                batch = train_batch(
                    own, corpus, replica.replica, replica.cursor, steps=steps, position=replica.position
                )
                update = compute_update(model, state.weights, batch, config=training_config(own))
                contributions.append(Contribution.for_batch(batch, update.gradient, training_config(own)))
        if contributions:
            covered = range(plan.recorded_steps, sum(record.cursors))
            state = merge_round(
                [native], [state], [contributions], config=config, steps=covered, common_rows=corpus.train
            ).states[0]
    return state


def test_the_job_has_the_bits_of_honest_training_and_nobody_is_blamed(network: LabNetwork) -> None:
    model = small_llama(dim=64, num_layers=2, num_heads=2, num_kv_heads=2, ffn_dim=128, seq_len=SEQ_LEN)
    rounds = RoundsSection(steps=3, seconds=90)
    training = {"local_steps": 3, "steps": 176, "batch_size": 4, "microbatch_size": 4, "learning_rate": 1e-3, "bits": 8}
    spec = make_spec(model, rounds=rounds, num_audits=6, replicas=4, **training)
    portable = PortableSection(compute_class=portable_class(), local_steps=2)
    spec = replace(spec, portable=portable).checked()
    job_id = post_job(network, spec, python_sources().corpus(SEQ_LEN).to_bytes())
    for name in (VERIFIER, *(f"worker-{slot}" for slot in range(4))):
        start(network, name)
    market, unnamed_files = network.reader.market, []

    def has_reached(steps: int) -> bool:
        unnamed_files.append(max(count_unnamed_files(network.pids()[name]) for name in (VERIFIER, WORKER)))
        return market.get_job(job_id).recorded_steps >= steps

    wait_until(network, lambda: has_reached(22))
    for fault in FAULTS:
        harm(network, *fault)
    wait_until(network, lambda: has_reached(spec.training.steps))

    records = market.list_records(market.get_job(job_id))
    logs = {log.stem: log.read_text() for log in network.directory.rglob("*.log")}
    assert not [name for name, text in logs.items() if "Traceback" in text]
    assert not [record.dropped for record in records if record.dropped]
    assert max(unnamed_files) < 24  # They do not pile up over the 16 rounds.
    assert not [path for path in (network.directory / "homes").rglob("*") if path.suffix in (".new", ".part")]
    key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
    with closing(connect_coordinator(network.reader, key)) as coordinator:
        manifest = coordinator.get_blob(job_id, records[-1].checkpoint, max_bytes=1 << 16)
    assert list(CheckpointManifest.from_bytes(manifest).stages) == [train_honestly(spec, records).digest()]
