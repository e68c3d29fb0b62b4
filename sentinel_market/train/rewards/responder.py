"""The `Responder` that runs the user's environment and rewards, in a local run and on a job's submitter."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from torch import Tensor

from sentinel_market.engine.config.metrics import EPISODE_ENDS
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.steps.episodes import NextParts, Responder, to_score_tensor
from sentinel_market.engine.values.completions import Episode, LiveEpisodes, Prompts, join_parts, repeat_each
from sentinel_market.train.rewards.batches import EpisodeEnvironment
from sentinel_market.train.rewards.decoding import read_completion
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.inputs import Completion, Message
from sentinel_market.train.rewards.replies import ReplyEncoder, render_opening, render_replies
from sentinel_market.utils.errors import RewardError


class EnvironmentResponder(Responder):
    """Answers the turns of a batch in the run's environment, if it has one, and grades the episodes.

    Args:
        group_size: The episodes of each prompt.
        graders: One grader for each of `sampling.rewards`, in order. It may be empty if no reward is a function.
        environment: The code of `sampling.environment`.

    Attributes:
        environments: The environments of all episodes, or None if the run has none.
        metrics: After `score`, why the episodes ended, and how often tools were called and failed.

    Raises:
        RewardError: In any method, the user's code has failed or is missing.
    """

    def __init__(
        self,
        prompts: Prompts,
        sampling: SamplingSection,
        group_size: int,
        *,
        graders: Sequence[Grader] = (),
        environment: LoadedEnvironment | None = None,
    ) -> None:
        self._prompts = prompts
        self._sampling = sampling
        self._graders = graders
        rows = map(RewardRow.from_bytes, prompts.reward_rows)
        self._rows = repeat_each(rows, group_size)
        self._prompt_ids = repeat_each(prompts.rows(), group_size)
        # The replies to each turn, by `(row, len(episode))` at that turn. It includes replies that were too long.
        self._replies: dict[tuple[int, int], list[Message]] = {}
        self.metrics: dict[str, float] = {}
        self.environments = None
        if sampling.environment and sampling.tool_format:
            self._format = sampling.tool_format
            vocabulary = prompts.vocabulary
            self._encoder = ReplyEncoder(vocabulary.tokenizer_json, vocabulary.size, max_tokens=sampling.max_tokens)
            if environment is None:
                raise RewardError("the code of the environment is missing; name it with --environment and --tool")
            self.environments = environment.start(self._rows, repeat_each(prompts.seeds, group_size))

    def reset(self) -> list[list[int]]:
        if self.environments is None:
            return [[] for _ in self._rows]
        openings = [self._encoder.encode(render_opening(text, self._format)) for text in self.environments.reset()]
        for row, opening in zip(self._rows, openings, strict=True):
            if len(opening) >= self._sampling.max_tokens:
                raise RewardError(
                    f"the text of the environment's reset for {row.location:.200} leaves no room for an answer in "
                    f"{self._sampling.max_tokens} tokens; shorten it, or raise --max-tokens"
                )
        return openings

    def reply(self, live: LiveEpisodes) -> NextParts:
        if self.environments is None:
            return {}
        messages = {}
        for row, episode in live.items():
            turn = self._read_turn(row, episode)
            # As in TRL, the calls of a turn that was cut off still run. But `respond` gets no half sentence.
            if turn.finished or "tool_calls" in turn.messages[0]:
                messages[row] = turn.messages[0]
        replies = self.environments.reply(messages)
        for row, episode in live.items():
            self._replies[row, len(episode)] = replies.get(row, [])
        return {row: self._encoder.encode(render_replies(reply, self._format)) for row, reply in replies.items()}

    def read(self, episodes: Sequence[Episode]) -> list[Completion]:
        """Return the finished episodes as rewards get them. The text and the answer are those of the last turn."""
        return [self._read(row, episode) for row, episode in enumerate(episodes)]

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        completions = self.read(episodes)
        state = self._prompts.trainer_state
        with closing(self):
            columns = [
                grader.score(self._rows, completions, environments=self.environments, trainer_state=state)
                for grader in self._graders or map(Grader, self._sampling.rewards)
            ]
            self.metrics = self.measure(episodes)
        return to_score_tensor(zip(*columns, strict=True))

    def measure(self, episodes: Sequence[Episode]) -> dict[str, float]:
        """Return the `metrics` of the finished episodes. Without an environment there are none."""
        if self.environments is None:
            return {}
        environments = self.environments.episodes
        ends = dict.fromkeys(EPISODE_ENDS, 0)
        for row, episode in enumerate(episodes):
            ends[self._explain_end(row, episode, environments[row])] += 1
        num_calls = sum(environment.num_calls for environment in environments)
        num_failures = sum(environment.num_failures for environment in environments)
        metrics = {f"episodes/{end}_ratio": count / len(episodes) for end, count in ends.items()}
        if environments[0].parameters:  # Without tools, these metrics would cause a misleading warning.
            metrics["tools/call_frequency"] = num_calls / len(episodes)
            metrics["tools/failure_frequency"] = num_failures / max(num_calls, 1)
        return metrics

    def close(self) -> None:
        """Close the environments. `score` does so too, and a second call does nothing."""
        if self.environments:
            self.environments.close()

    def _explain_end(self, row: int, episode: Episode, environment: EpisodeEnvironment) -> str:
        turn = self._read_turn(row, episode)
        if environment.is_done:
            return "done"
        if not turn.finished:
            return "token_limit"
        if (row, len(episode)) in self._replies:
            return "long_reply" if self._replies[row, len(episode)] else "answered"
        if not environment.can_reply(turn.messages[0]):
            return "answered"
        # An episode has two parts for each turn: the given tokens, and the sampled ones.
        return "turn_limit" if len(episode) == 2 * self._sampling.max_turns else "token_limit"

    def _read(self, row: int, episode: Episode) -> Completion:
        messages: list[Message] = []
        for end in range(2, len(episode), 2):
            messages += self._read_turn(row, episode[:end]).messages
            messages += self._replies.get((row, end), ())
        last = self._read_turn(row, episode)
        return replace(last, messages=(*messages, *last.messages), tokens=tuple(join_parts(episode[1:])))

    def _read_turn(self, row: int, episode: Episode) -> Completion:
        *_, given, turn = episode
        # The generation prompt tells whether the turn begins inside a thought. With an environment, the generation
        # prompt is at the end of `given`, and otherwise at the end of the prompt.
        return read_completion(self._prompts.vocabulary.decode, given or self._prompt_ids[row], turn, self._sampling)
