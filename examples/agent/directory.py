"""An environment with one tool, and its reward. Both have the interface of TRL's `GRPOTrainer`.

To answer "Where is the boss of Anna?", the model must look up Anna, read her boss's name, and look up that name.
Each task has a new random directory, so no answer can be learned by heart.
"""

import random
from typing import Any

ROLES = ["boss", "friend", "assistant"]
COLLEAGUES = ["Adam", "Alice", "Ben", "Carl", "Emma", "Eric", "Jane", "Leo", "Lucy", "Max", "Rose", "Sam"]


class Directory:
    """A company's staff directory."""

    def reset(self, person: str, **_columns: Any) -> None:
        """Draw the rooms and the colleagues. All episodes of a group get the same random numbers."""
        names = [person, *COLLEAGUES]
        self.rooms = dict(zip(names, random.sample(range(10, 100), len(names)), strict=True))
        self.colleagues = {}
        for name in names:
            others = [other for other in COLLEAGUES if other != name]
            roles = random.sample(ROLES, len(ROLES))  # The boss has no fixed place in a reply.
            self.colleagues[name] = dict(zip(roles, random.sample(others, len(ROLES)), strict=True))
        self.answer = f"Room {self.rooms[self.colleagues[person]['boss']]}."

    def find(self, name: str) -> str:
        """Look up a person.

        Args:
            name: The person's first name.
        """
        if name not in self.rooms:
            return "unknown name"
        colleagues = [f"{role}: {other}" for role, other in self.colleagues[name].items()]
        return ", ".join([f"room: {self.rooms[name]}", *colleagues])


def success(completions: list[list[dict[str, Any]]], environments: list[Directory], **_kwargs: Any) -> list[float]:
    """Score 1 for each episode whose last message is the right room."""
    episodes = zip(completions, environments, strict=True)
    return [float(chat[-1]["content"].strip() == directory.answer) for chat, directory in episodes]
