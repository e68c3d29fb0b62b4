"""Train a model from Python: `Client.quote`, `tune`, `follow` and `result`."""

from sentinel_market.client.client import Client
from sentinel_market.client.options import Options, read_options
from sentinel_market.client.progress import Progress
from sentinel_market.client.quote import Quote

__all__ = ["Client", "Options", "Progress", "Quote", "read_options"]
