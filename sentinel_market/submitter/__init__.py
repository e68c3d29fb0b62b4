"""The Python API for training a model. Start with `Client`. A job goes through these steps:

1. `Options` holds the submitter's settings (module `options`).
2. `Client.quote` plans and prices the job, and returns a `Quote` (package `quoting`).
3. `Client.tune` pays for it, uploads its data (`transfers`), and waits for its verifiers to accept it. `Client.local`
   trains in this process instead (`local_run`).
4. `Client.follow` yields its `JobProgress` (`progress`), and `Client.watch` a line for each event.
5. `Client.result` writes the model, and returns a `ResultReceipt` (package `sentinel_market.train.output`).
6. `evaluate_result` answers held-out prompts with it, and computes task metrics (`comparison`).
"""

from sentinel_market.submitter.client import Client, DivergedError, JobRefusedError, LocalClient
from sentinel_market.submitter.progress import JobProgress
from sentinel_market.submitter.quoting.quote import EarlierJob, Quote
from sentinel_market.submitter.receipt import ResultReceipt
from sentinel_market.train.config.options import Options, read_options
from sentinel_market.train.evaluation.metrics import Evaluation, evaluate_result

__all__ = [
    "Client",
    "DivergedError",
    "EarlierJob",
    "Evaluation",
    "JobProgress",
    "JobRefusedError",
    "LocalClient",
    "Options",
    "Quote",
    "ResultReceipt",
    "evaluate_result",
    "read_options",
]
