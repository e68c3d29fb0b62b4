"""Train a model from Python: ``Client.quote``, ``tune``, ``follow``, ``result``. See docs/train.md."""

from sentinel_market.client.client import Client, Progress
from sentinel_market.client.offer import Offer
from sentinel_market.client.options import Options

__all__ = ["Client", "Offer", "Options", "Progress"]
