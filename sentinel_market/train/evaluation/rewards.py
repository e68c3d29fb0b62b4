"""What a submitter sees of GRPO while it trains: sample completions, and a warning when nothing is learned.

A step states 1 minus its mean reward as its loss, because the loss of GRPO itself says nothing about progress.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.pull import download_completions
from sentinel_market.train.config.graders import MAX_REWARD
from sentinel_market.train.engine.completions import Completions, Prompts
from sentinel_market.train.engine.inputs import job_batch, read_corpus
from sentinel_market.utils.errors import MalformedError, RecoverableError

_NUM_SAMPLES: Final = 5
"""A job shows about this many samples. On a network each costs the download of an update."""
_FLAT_STEPS: Final = 5
"""A reward that is the same in this many steps gets a warning."""


@dataclass(frozen=True, kw_only=True)
class SampledGroup:
    """The best and the worst completion of one prompt in a step, each with its reward from 0 to 1.

    Attributes:
        prompt: The prompt in its chat template, without special tokens.
        flat_groups: How many of the step's `num_groups` have equal rewards, and so no gradient.
    """

    step: int
    prompt: str
    reference: str
    best: tuple[str, float]
    worst: tuple[str, float]
    flat_groups: int
    num_groups: int


class SampleReader:
    """Downloads the completions of a few steps of a job on a network. They may not have been verified yet.

    Args:
        read_data: Returns the job's data by its digest, or None if this machine lacks it. Then there are no samples.
    """

    def __init__(self, read_data: Callable[[str], bytes | None]) -> None:
        self._read_data = read_data
        self._sample: SampledGroup | None = None
        self._tried_step = 0

    def read(self, history: JobHistory) -> SampledGroup | None:
        """Return the newest sample of a refreshed history."""
        spec, update, step = history.spec, history.newest_update, history.steps_seen
        if spec.training.sampling is None or update is None or not is_sample_due(spec, step, self._tried_step):
            return self._sample
        self._tried_step = step
        if update.replica >= spec.parallelism.replicas:
            return self._sample
        with suppress(RecoverableError, MalformedError):  # A sample is not worth an interruption.
            if (data := self._read_data(spec.data.digest)) and (completions := download_completions(history, update)):
                prompts = job_batch(spec, read_corpus(spec, data), update.replica, update.cursor).prompts
                assert prompts is not None
                self._sample = choose_group(
                    prompts, completions, step=spec.start.steps + step, stop_tokens=spec.training.sampling.stop_tokens
                )
        return self._sample


def is_sample_due(spec: JobSpec, step: int, last_step: int) -> bool:
    """Return whether a step gets a sample. Steps count within the job, and `last_step` had the last sample, or is 0."""
    return step > last_step and (last_step == 0 or (step - last_step) * _NUM_SAMPLES >= spec.training.steps)


def choose_group(
    prompts: Prompts, completions: Completions, *, step: int, stop_tokens: Collection[int]
) -> SampledGroup:
    """Return the group of a step whose rewards differ most."""
    rewards = completions.rewards.view(len(prompts.tokens), -1)
    spreads = rewards.amax(dim=1) - rewards.amin(dim=1)
    group = int(spreads.argmax())

    def describe(member: int) -> tuple[str, float]:
        tokens = completions.rows()[group * rewards.shape[1] + member]
        text = prompts.vocabulary.decode(token for token in tokens if token not in stop_tokens)
        return text, int(rewards[group, member]) / MAX_REWARD

    return SampledGroup(
        step=step,
        prompt=prompts.vocabulary.decode(prompts.rows()[group]),
        reference=prompts.references.decode([group]),
        best=describe(int(rewards[group].argmax())),
        worst=describe(int(rewards[group].argmin())),
        flat_groups=int((spreads == 0).sum()),
        num_groups=len(spreads),
    )


def warn_of_flat_rewards(losses: Mapping[int, float], *, steps_before: int) -> list[str]:
    """Return a warning for each reward at which training has stood still. Later steps only add to the list.

    Args:
        losses: The loss of each step, by the number of this job's steps before it.
    """
    warnings: dict[float, str] = {}
    for loss, run in groupby(sorted(losses), key=losses.__getitem__):
        positions = list(run)
        if len(positions) >= _FLAT_STEPS and loss not in warnings:
            first, last = (steps_before + positions[index] + 1 for index in (0, _FLAT_STEPS - 1))
            warnings[loss] = f"Steps {first} to {last} all had the reward {1 - loss:.3g}. {_advise(1 - loss)}"
    return list(warnings.values())


def _advise(reward: float) -> str:
    if reward >= 1:
        return "The task is solved, so further steps will add little; stop the job, or use harder prompts."
    if reward <= 0:
        return (
            "Zero rewards give no learning signal; raise --max-tokens, add a grader that is easier to satisfy, or "
            "fine-tune on example answers first."
        )
    return "Equal rewards within a group give no learning signal; check the graders, or raise --temperature."
