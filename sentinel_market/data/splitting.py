"""Step 5 of the data pipeline: keep the held-out data out of training. A conversation is never split.

`data.prepare` calls `split_held_out` if the data has no held-out part of its own, and `remove_overlap` if it has one.
Both work on *groups*: the tokenized examples of one row, or one piece of a long text. A chat's group has one
*fingerprint* for each answer, which is a hash of the conversation up to there. Any other group has a single one. So the
last fingerprint identifies a group, and the earlier ones show which shorter chats it continues.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from blake3 import blake3

from sentinel_market.config.job import PPM
from sentinel_market.data.tokenization.documents import DocumentGroup

_MAX_BRANCHES: Final = 4
"""A beginning that goes on in more ways than this is a greeting, and does not identify a conversation."""


def split_held_out(
    groups: Sequence[DocumentGroup], ppm: int, seed: int
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Return the training part and the held-out part, which has about `ppm` millionths of the tokens.

    Copies form a cluster, which stays together. So do rows that continue each other, such as the turns of a chat.
    The held-out part is empty if all groups have to stay together.
    """
    complete = {group.fingerprints[-1] for group in groups} - _find_greetings(groups)
    clusters: dict[bytes, list[DocumentGroup]] = {}
    for group in groups:
        # A cluster's key comes from the shortest group that is a prefix of `group`. The seed shuffles the keys.
        shortest = next((start for start in group.fingerprints if start in complete), group.fingerprints[-1])
        clusters.setdefault(blake3(f"{seed}:".encode() + shortest).digest(), []).append(group)
    # `missing` is the number of tokens still to hold out, multiplied by PPM so that it stays an integer.
    missing = sum(group.num_tokens for group in groups) * ppm

    def excess(key: bytes) -> int:
        """Return a sort key that puts a cluster last if it has several groups and exceeds the whole held-out part."""
        size = sum(group.num_tokens for group in clusters[key]) * PPM
        return size if len(clusters[key]) > 1 and size > missing else 0

    held_out: list[DocumentGroup] = []
    for key in sorted(clusters, key=lambda key: (excess(key), key))[:-1]:  # One cluster always stays in training.
        cluster = clusters.pop(key)
        held_out += cluster
        missing -= sum(group.num_tokens for group in cluster) * PPM
        if missing <= 0:
            break
    return [group for cluster in clusters.values() for group in cluster], held_out


def _find_greetings(groups: Sequence[DocumentGroup]) -> set[bytes]:
    """Return the beginnings that go on in many ways. Chats that share only such a beginning are different ones."""
    branches: dict[bytes, set[bytes]] = {}
    for group in groups:
        for beginning, continued in pairwise(group.fingerprints):
            branches.setdefault(beginning, set()).add(continued)
    return {beginning for beginning, continuations in branches.items() if len(continuations) > _MAX_BRANCHES}


def remove_overlap(
    train: Sequence[DocumentGroup], held_out: Sequence[DocumentGroup]
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Return the training groups that stay, and those that copy, begin or continue a held-out one."""
    beginnings = {fingerprint for group in held_out for fingerprint in group.fingerprints}
    complete = {group.fingerprints[-1] for group in held_out} - _find_greetings([*train, *held_out])
    kept: list[DocumentGroup] = []
    removed: list[DocumentGroup] = []
    for group in train:
        overlaps = group.fingerprints[-1] in beginnings or not complete.isdisjoint(group.fingerprints)
        if overlaps:
            removed.append(group)
        else:
            kept.append(group)
    return kept, removed
