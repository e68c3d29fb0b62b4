"""Packed chats and small settings, for the tests of training and verification."""

from functools import cache
from typing import Any

from sentinel_market.engine.config.training import TrainingConfig
from testbed.models import chats
from testbed.workloads import make_training_config

corpus = cache(chats)


def make_config(**settings: Any) -> TrainingConfig:
    defaults = {"learning_rate": 0.003, "steps": 20, "batch_size": 4, "microbatch_size": 2}
    return make_training_config(**(defaults | settings))
