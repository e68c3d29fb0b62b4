"""The folder with all that a machine needs to answer a GRPO job, apart from the user's code. It holds no wallet."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pydantic import TypeAdapter

from sentinel_market.engine.config.rewards import as_reward
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.submitter.answering import Answerer
from sentinel_market.submitter.store import JobStore
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.plan import TrainPlan
from sentinel_market.train.planning.sampling import reload_code
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.errors import ConfigError, RewardError
from sentinel_market.utils.files import expand_path, lock_file, write_atomically

log = logging.getLogger(__name__)

_CODE: Final = TypeAdapter(dict[str, Any])


class AnsweringFolder(JobStore):
    """A store with one job's data and reward data, its answering `key`, and in `code.json` the paths of its code."""

    @classmethod
    def create(cls, store: JobStore, plan: TrainPlan) -> str:
        """Write the folder of a job that is about to be posted, and return the address of its new key."""
        secret = secrets.token_bytes(32)
        address = SigningKey(secret).address
        created = cls(store.answering_folder(address))
        created.save(plan.spec, plan.source, plan.data, reward_data=plan.reward_data)
        created._save_code(plan.request.options)
        write_atomically(created.folder / "key", secret)
        return address

    def _save_code(self, options: TrainOptions) -> None:
        """Save the absolute path of each `FILE.py:NAME`. Functions that were given in Python are left out."""
        rewards = [reward for reward in map(as_reward, options.rewards) if reward.file and not reward.is_get_reward]
        factory = options.environment_factory
        code = {
            "rewards": [str(replace(reward, file=_absolute(reward.file))) for reward in rewards],
            "environment_factory": _absolute(factory) if isinstance(factory, str) else None,
            "tools": [_absolute(tool) for tool in options.tools if isinstance(tool, str)],
        }
        write_atomically(self.folder / "code.json", _CODE.dump_json(code, indent=1))

    def read_key(self) -> SigningKey:
        """Return the answering key. Raises ConfigError."""
        try:
            return SigningKey((self.folder / "key").read_bytes())
        except (OSError, ValueError):
            raise ConfigError(f"{self.folder} has no answering key; name the folder that `tune` printed") from None

    def start_answering(
        self, chain: ChainClient, job: Job, spec: JobSpec, *, code: Mapping[str, Any], cleanup: ExitStack
    ) -> Callable[[float], object]:
        """Return `Answerer.serve`. If the folder is absent, or another process answers, warn and return `time.sleep`.

        Args:
            code: Any of `rewards`, `environment_factory` and `tools`, in place of the saved paths.
            cleanup: Holds the lock and the environments.

        Raises:
            ConfigError: The folder is damaged, or the code cannot be loaded or is not the job's.
        """
        if not self.folder.is_dir():
            log.warning("This command only watches: the job's answering folder is elsewhere (see --answer-from).")
            return time.sleep
        try:
            cleanup.enter_context(lock_file(self.folder / "lock", refusal=BlockingIOError))
        except BlockingIOError as holder:
            log.warning("This command only watches: process %s is running the job's rewards.", holder)
            return time.sleep

        key = self.read_key()
        data, reward_data = map(self.read, (spec.data.digest, spec.data.reward_digest))
        if key.address != spec.answering_key or data is None or reward_data is None:
            raise ConfigError(f"{self.folder} lacks the key or the data of job {job.number}; copy its folder again")
        answerer = Answerer(
            chain,
            job.id,
            spec,
            coordinator=cleanup.enter_context(connect_coordinator(chain, key)),
            key=key,
            corpus=read_corpus(spec, data).with_reward_data(reward_data),
            make_responder=self._load_code(spec, code),
        )
        cleanup.callback(answerer.close)
        log.warning(
            "Job %d trains only while this command runs. If you stop it, the job waits up to a day.", job.number
        )

        def serve(seconds: float) -> None:
            try:
                answerer.serve(seconds)
            except RewardError as error:
                way_out = "correct the code, and run the same command again within a day"
                raise RewardError(f"{error}. Job {job.number} keeps its steps, and waits; {way_out}") from error

        return serve

    def _load_code(self, spec: JobSpec, code: Mapping[str, Any]) -> partial[EnvironmentResponder]:
        sampling = spec.training.sampling
        assert sampling is not None
        try:
            saved = _CODE.validate_json((self.folder / "code.json").read_bytes())
        except (OSError, ValueError):
            saved = {}  # `reload_code` then asks for the code.
        given = {name: value for name, value in code.items() if value}
        graders, environment = reload_code(sampling, **(saved | given))
        # Scores are matched with the job file's reward weights by position, so the order must not change.
        if [grader.reward.name for grader in graders] != [reward.name for reward in sampling.rewards]:
            raise ConfigError(
                f"the job's rewards are {', '.join(map(str, sampling.rewards))}; keep their names and order"
            )
        return partial(EnvironmentResponder, graders=graders, environment=environment)


def _absolute(path: str) -> str:
    return str(expand_path(path).absolute())
