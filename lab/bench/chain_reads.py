"""Count the bytes that one worker reads from the chain after a record, in jobs of four stages on a real node.

All slots are held and have earned pay, and the record pays all of them. The control reads all slots, as a verifier
does. The bytes are those of the node's JSON responses, without HTTP headers or compression.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from lab.harness.tables import print_table
from sentinel_market.network.chain import rpc
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.node.job.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId, Work
from testbed.jobs_on_chain import close_round, post_job
from testbed.localnet import UNIT, TestNetwork, run_localnet
from testbed.small_job import make_spec

_STAGES: Final = 4
_ROUNDS: Final = 3


def count_poll(chain: ChainClient, spec: JobSpec, previous: JobSnapshot, worker: LeaseId | None) -> int:
    """Return the bytes of the responses to one poll."""
    sizes = []
    post = rpc._Endpoint.post

    def post_and_count(endpoint: Any, body: bytes) -> tuple[int, bytes]:
        status, response = post(endpoint, body)
        sizes.append(len(response))
        return status, response

    with patch.object(rpc._Endpoint, "post", post_and_count):
        poll_job(chain, previous.job.id, spec, previous=previous, worker=worker)
    return sum(sizes)


def measure(net: TestNetwork, num_workers: int) -> list[int]:
    """Return the workers, and the bytes of a poll after a record: for a worker, and for the control."""
    shape: dict[str, Any] = {"stages": _STAGES, "replicas": num_workers // _STAGES}
    steps = 10 * num_workers
    spec = make_spec(steps=steps, **shape)
    verifier = net.party()
    job_id = post_job(net, net.party(), verifier, steps=steps, **shape)
    roster = []
    for slot in range(num_workers):
        party = net.party(stake=3 * UNIT)
        roster.append(party.chain.market.claim_slot(job_id, slot, party.account))
    close_round(job_id, verifier, roster[0], 0, work=(), roster=tuple(roster), cursors=(0,) * shape["replicas"])

    work = tuple(Work(slot=lease.slot, lease=lease.lease, steps=1, newest_update="22" * 32) for lease in roster)
    # Each reader has its own client, because a client caches the records.
    readers = {worker: ChainClient.connect(net.network) for worker in (roster[0], None)}
    for cursor in range(1, _ROUNDS + 1):
        net.advance_time(10)
        previous = {worker: poll_job(chain, job_id, spec, previous=None) for worker, chain in readers.items()}
        cursors = (cursor,) * shape["replicas"]
        close_round(job_id, verifier, roster[0], 1, work=work, roster=tuple(roster), cursors=cursors)
    return [num_workers, *(count_poll(chain, spec, previous[worker], worker) for worker, chain in readers.items())]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", nargs="+", type=int, default=[16, 256], help="multiples of four")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, run_localnet(Path(folder)) as localnet:
        rows = (measure(localnet.deploy(), num_workers) for num_workers in arguments.workers)
        print_table(("workers", "bytes that a worker reads", "control: with all slots"), rows)


if __name__ == "__main__":
    main()
