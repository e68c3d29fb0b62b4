"""The submitter, who pays a network to train. `sentinel_market.tune(network=...)` makes these calls in order:

1. `Client.quote` plans and prices a job with its `Options`, and returns a `Quote` (package `quoting`).
2. `Client.post` pays for it, uploads its data (`transfers`), waits for its acceptance, and returns a `JobHandle`.
3. `JobHandle.follow` yields its `JobProgress` (`progress`), which it reads from the job's `history`.
4. `JobHandle.result` downloads the model (`pull`, `download`), and adds a `receipt` that `verify` checks.
   `doubts` says which false updates the model has.

With the option `crowdfund`, `Client.open_pool` comes before `post`. It returns a `PoolHandle`, with which backers pay
(`backing`, `tokenizer`), and with which the organizer continues an interrupted run (`successor`, `approval`).
A client and its handles share one `connection`.

The classes below are imported on first use, because commands that only read a job need no torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sentinel_market.submitter.backing import PoolReview
    from sentinel_market.submitter.books import Books
    from sentinel_market.submitter.client import Client
    from sentinel_market.submitter.cost import Cost
    from sentinel_market.submitter.job_handle import JobHandle, JobRefusedError, NoSuccessError
    from sentinel_market.submitter.options import Options
    from sentinel_market.submitter.pool_handle import PoolHandle
    from sentinel_market.submitter.progress import JobProgress
    from sentinel_market.submitter.quoting.quote import EarlierJob, Quote
    from sentinel_market.submitter.successor import SuccessorPlan

__all__ = [
    "Books",
    "Client",
    "Cost",
    "EarlierJob",
    "JobHandle",
    "JobProgress",
    "JobRefusedError",
    "NoSuccessError",
    "Options",
    "PoolHandle",
    "PoolReview",
    "Quote",
    "SuccessorPlan",
]

_MODULES = {
    "Books": "books",
    "Client": "client",
    "Cost": "cost",
    "EarlierJob": "quoting.quote",
    "JobHandle": "job_handle",
    "JobProgress": "progress",
    "JobRefusedError": "job_handle",
    "NoSuccessError": "job_handle",
    "Options": "options",
    "PoolHandle": "pool_handle",
    "PoolReview": "backing",
    "Quote": "quoting.quote",
    "SuccessorPlan": "successor",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
