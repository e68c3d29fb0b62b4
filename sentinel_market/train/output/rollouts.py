"""Saves a sample of GRPO's training episodes, in which people can look for reward hacking."""

from __future__ import annotations

import logging
from pathlib import Path
from shutil import copytree, ignore_patterns
from typing import Final

from pydantic_core import to_json

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.steps.episodes import decode_episode
from sentinel_market.engine.values.completions import Completions, Prompts
from sentinel_market.utils.files import write_atomically

log = logging.getLogger(__name__)

ROLLOUTS_FOLDER: Final = "rollouts"
_MAX_EPISODES: Final = 64


def save_rollouts(
    path: Path, prompts: Prompts, completions: Completions, *, sampling: SamplingSection, step: int
) -> None:
    """Write the first episodes of a step as JSON Lines. A full disk only gives a warning."""
    prompt_ids = prompts.rows()
    rewards = completions.rewards(sampling)
    lines = b""
    for row, episode in enumerate(completions.episodes()[:_MAX_EPISODES]):
        rollout = {
            "step": step,
            "prompt": prompts.vocabulary.decode(prompt_ids[row // sampling.group_size]),
            "episode": decode_episode(prompts.vocabulary, episode),
            "scores": completions.scores[row].tolist(),
            "reward": rewards[row],
        }
        lines += to_json(rollout, inf_nan_mode="null") + b"\n"
    try:
        write_atomically(path, lines)
    except OSError as error:
        log.warning("The rollouts could not be saved (%s).", error)


def copy_rollouts(folder: Path | None, result: Path) -> None:
    """Copy a run's folder of rollouts into its result, if it has one."""
    if folder and folder.exists():
        # A process that is killed while it saves leaves a hidden, partial file.
        copytree(folder, result / ROLLOUTS_FOLDER, ignore=ignore_patterns(".*"))
