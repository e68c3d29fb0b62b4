"""Step 5 of the data pipeline: split off a validation set without leakage. A conversation is never split.

`data.prepare` calls `split_held_out` if the data has no held-out part of its own, and `remove_overlap` if it has one.
Both work on *groups*: the tokenized examples of one row, or one piece of a long text. A chat's group has one
*fingerprint* for each answer, which is a hash of the conversation up to that answer. Any other group has a single
fingerprint. So the last fingerprint identifies a group, and the earlier ones show which shorter chats it continues.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from blake3 import blake3

from sentinel_market.train.config.spec import PPM
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.utils.errors import ConfigError

DEFAULT_HELD_OUT_PPM: Final = 50_000
# A split misses its target if it is over this many times too large or too small.
_FAR_FACTOR: Final = 3
_NUMBER: Final = re.compile(r"-?(\d+\.?\d*|\.\d+)(e-?\d+)? ?%?", re.ASCII)
_MAX_BRANCHES: Final = 4
"""A prefix with more continuations than this is generic, like a greeting, and does not identify a conversation."""


def parse_share(held_out: object) -> int | None:
    """Parse a `--held-out` such as `0.1`, `10%` or `0` into parts per million. Return None if it names data.

    Raises:
        ConfigError: The value is a number outside [0, 1).
    """
    is_number = isinstance(held_out, int | float) and not isinstance(held_out, bool)
    is_numeric_text = isinstance(held_out, str) and _NUMBER.fullmatch(held_out)
    if not (is_number or is_numeric_text):
        return None
    text = str(held_out)
    share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    if not 0 <= share < 1:
        raise ConfigError(f"--held-out {text} is not a valid fraction; pass a value such as 0.1 or 0, or a file")
    return max(1, round(share * PPM)) if share else 0


def split_held_out(
    groups: Sequence[DocumentGroup], ppm: int, seed: int
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Return the training part and the held-out part, which has about `ppm` millionths of the tokens.

    Copies form a cluster, which stays together. So do rows that continue each other, such as the turns of a chat.
    A long text is divided between the parts only if whole rows miss the share by far.
    The held-out part is empty if `ppm` is 0, or if all groups have to stay together.
    """
    if not ppm:
        return list(groups), []
    wanted = max(1, count_tokens(groups) * ppm // PPM)
    train, held_out = _split_clusters(groups, wanted, seed)
    if is_far_from(count_tokens(held_out), wanted):
        return _split_clusters([piece for group in groups for piece in divide_text(group)], wanted, seed)
    return train, held_out


def count_tokens(groups: Sequence[DocumentGroup]) -> int:
    """Return the positions that the groups fill."""
    return sum(group.num_tokens for group in groups)


def is_far_from(size: int, wanted: int) -> bool:
    """Return whether a split's size is off its target by more than `_FAR_FACTOR`."""
    return size > _FAR_FACTOR * wanted or wanted > _FAR_FACTOR * size


def _split_clusters(
    groups: Sequence[DocumentGroup], wanted: int, seed: int
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Hold out, in random order, each cluster that brings the held-out part closer to `wanted` tokens."""
    complete = {group.fingerprints[-1] for group in groups} - _find_common_prefixes(groups)
    clusters: dict[bytes, list[DocumentGroup]] = {}
    for group in groups:
        # A cluster's key comes from the shortest group that is a prefix of `group`. The seed shuffles the keys.
        shortest = next((start for start in group.fingerprints if start in complete), group.fingerprints[-1])
        clusters.setdefault(blake3(f"{seed}:".encode() + shortest).digest(), []).append(group)
    sizes = {key: count_tokens(clusters[key]) for key in sorted(clusters)}
    chosen = []
    missing = wanted
    for key, size in sizes.items():
        # This holds exactly if adding the cluster reduces the distance to the target.
        if size < 2 * missing:
            chosen.append(key)
            missing -= size
    chosen = chosen or [min(sizes, key=sizes.__getitem__)]
    chosen = chosen[: len(sizes) - 1]  # Keep at least one cluster for training.
    held_out = [group for key in chosen for group in clusters.pop(key)]
    return [group for cluster in clusters.values() for group in cluster], held_out


def divide_text(group: DocumentGroup) -> list[DocumentGroup]:
    """Return a group for each piece of a text. The pieces of two copies of a text still form clusters."""
    if len(group.documents) == 1 or any(document.has_prompt for document in group.documents):
        return [group]
    return [
        DocumentGroup([piece], (group.fingerprints[-1] + index.to_bytes(4),), f"a piece of {group.location}")
        for index, piece in enumerate(group.documents)
    ]


def _find_common_prefixes(groups: Sequence[DocumentGroup]) -> set[bytes]:
    """Return the prefixes with many continuations. Chats that share only such a prefix are not duplicates."""
    branches: dict[bytes, set[bytes]] = {}
    for group in groups:
        for beginning, continued in pairwise(group.fingerprints):
            branches.setdefault(beginning, set()).add(continued)
    return {beginning for beginning, continuations in branches.items() if len(continuations) > _MAX_BRANCHES}


def remove_overlap(
    train: Sequence[DocumentGroup], held_out: Sequence[DocumentGroup]
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Return the kept and the removed training groups.

    A group is removed if it is a copy, a prefix or a continuation of a held-out group.
    """
    beginnings = {fingerprint for group in held_out for fingerprint in group.fingerprints}
    complete = {group.fingerprints[-1] for group in held_out} - _find_common_prefixes([*train, *held_out])
    kept: list[DocumentGroup] = []
    removed: list[DocumentGroup] = []
    for group in train:
        overlaps = group.fingerprints[-1] in beginnings or not complete.isdisjoint(group.fingerprints)
        if overlaps:
            removed.append(group)
        else:
            kept.append(group)
    return kept, removed
