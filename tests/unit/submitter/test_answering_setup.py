"""What a GRPO job needs before it is answered: the trial of its code, its private data, and its answering folder."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from sentinel_market.submitter import answering_folder
from sentinel_market.submitter.answering_folder import AnsweringFolder
from sentinel_market.submitter.quoting import trial
from sentinel_market.submitter.quoting.quote import quote_continuation
from sentinel_market.submitter.store import JobStore
from sentinel_market.utils.errors import ConfigError, RewardError
from testbed.agents import Guess, write_agent
from tests.unit.submitter.support import NETWORK, continue_from, interrupt, summary_text, write_rows
from tests.unit.submitter.test_grpo_quote import LENGTHS, ROWS, base, quote, write_reward

__all__ = ["base"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("score", ["1 / len(text)", "float(text or 0)"])
def test_a_reward_that_fails_on_junk_or_an_empty_text_gets_no_quote(base, tmp_path, score):
    reward = write_reward(tmp_path, f"return [{score} for text in completions]")
    with pytest.raises(RewardError, match=r"rewards.py, line 2.*row \d"):
        quote(base, rewards=[reward], reply_seconds=5)


def test_the_wait_follows_the_code_the_batch_and_the_replicas_but_not_the_first_call(base, monkeypatch):
    seconds = []
    monkeypatch.setattr(trial, "monotonic", lambda: sum(seconds))

    def judge(completions, **kwargs):
        seconds.append(len(completions) if seconds else 1000)
        return [0] * len(completions)

    def wait(**options):
        return quote(base, rewards=[judge], **options).spec.rounds.reply_seconds

    assert wait() == 2 * 32 + 2
    assert wait(batch_size=64) == 2 * 64 + 2
    assert wait(replicas=2) == 2 * 64 + 2
    assert wait(reply_seconds=7) == 7


def test_tools_need_a_choice_of_workers_and_the_quote_never_calls_one(tmp_path):
    calls = []

    def erase() -> None:
        """Erase everything."""
        calls.append(1)

    agent = write_agent(tmp_path / "agent")
    code = {"environment_factory": Guess, "tools": [erase]}
    with pytest.raises(ConfigError, match="--open-tools"):
        quote(agent, max_tokens=32, **code)
    workers = [listing.account for listing in NETWORK.list_online("worker")]
    quote(agent, max_tokens=32, allowed_workers=workers, **code)
    first = quote(agent, max_tokens=32, open_tools=True, **code)
    assert "tools are called with" in summary_text(first)
    assert not calls
    with pytest.raises(ConfigError, match="--environment"):
        continue_from(first, open_tools=True)
    with pytest.raises(ConfigError, match="--open-tools"):
        continue_from(first, **code)
    assert continue_from(first, open_tools=True, **code).request.sampling.rewards == first.request.sampling.rewards


def test_other_private_columns_make_another_job_and_corrected_code_does_not(base, tmp_path):
    def quote_with(body, hint):
        rows = [ROWS[0] | {"hint": hint}]
        return quote(base, rows, rewards=[write_reward(tmp_path, body)], validation=0)

    first, other = quote_with(LENGTHS, "a"), quote_with(LENGTHS, "b")
    assert first.data == other.data
    assert first.fingerprint != other.fingerprint
    assert first.fingerprint == quote_with("return [1] * len(answer)", "a").fingerprint


def test_a_continued_job_asks_for_its_functions_and_inherits_its_built_in_rewards(base, tmp_path):
    reward = write_reward(tmp_path, LENGTHS)
    first = quote(base, rewards=["length weight=2", reward, "number"])
    with pytest.raises(ConfigError, match=r"rewards.py:f.*--reward"):
        continue_from(first)
    assert continue_from(first, rewards=[reward]).request.sampling.rewards == first.request.sampling.rewards


def test_another_machine_continues_only_with_the_same_private_data(base, tmp_path):
    path = Path(write_rows(tmp_path / "sums.jsonl", ROWS[:1]))
    first = quote(base, path, validation=0, steps=4)
    earlier = replace(interrupt(first), reward_data=None)
    (tmp_path / "moved").mkdir()
    moved = path.rename(tmp_path / "moved" / path.name)
    with pytest.raises(ConfigError, match="--data"):
        quote_continuation(earlier, {}, NETWORK)
    second = quote_continuation(earlier, {"data": (str(moved),)}, NETWORK)
    assert second.reward_data == first.reward_data
    assert second.spec.start.sequences == earlier.start.sequences
    write_rows(moved, [ROWS[0] | {"answer": "9"}])
    with pytest.raises(ConfigError, match="has changed"):
        quote_continuation(interrupt(first), {"data": moved}, NETWORK)


@pytest.fixture
def posted(base, tmp_path, monkeypatch):
    """Return a job's folder, a function that starts to answer it, and the mock of `Answerer`."""
    monkeypatch.chdir(tmp_path)
    Path("r.py").write_text("def f(answer, **_): return [0] * len(answer)\ndef g(answer, **_): return f(answer)\n")
    quoted, store = quote(base, rewards=["r.py:f", "length", "r.py:g weight=2"]), JobStore(tmp_path / "store")
    spec = replace(quoted.spec, answering_key=AnsweringFolder.create(store, quoted))
    assert AnsweringFolder.create(store, quoted) != spec.answering_key
    folder = AnsweringFolder(store.answering_folder(spec.answering_key))
    monkeypatch.chdir(store.folder)
    monkeypatch.setattr(answering_folder, "connect_coordinator", MagicMock())
    monkeypatch.setattr(answering_folder, "Answerer", Mock())
    with ExitStack() as cleanup:
        yield (
            folder.folder,
            lambda **code: folder.start_answering(Mock(), Mock(number=1), spec, code=code, cleanup=cleanup),
            answering_folder.Answerer,
        )


def test_one_process_answers_with_the_saved_paths_and_a_second_only_watches(posted, caplog):
    folder, start, answerer = posted
    assert (folder / "key").stat().st_mode & 0o777 == 0o600
    start()(0)
    start()(0)
    answerer.return_value.serve.assert_called_once()
    assert answerer.call_args.kwargs["corpus"].train.reward_rows
    assert "only watches" in caplog.text


def test_swapped_rewards_are_refused(posted):
    _, start, _ = posted
    with pytest.raises(ConfigError, match="order"):
        start(rewards=["../r.py:g", "../r.py:f"])


@pytest.mark.parametrize("secret", [b"short", b"k" * 32])
def test_a_damaged_or_foreign_key_is_refused(posted, secret):
    folder, start, _ = posted
    (folder / "key").write_bytes(secret)
    with pytest.raises(ConfigError, match=folder.name):
        start()
