"""The checkpoint that the page names before a job's first failed pay period."""

import pytest

from sentinel_market.coordinator.page.views.doubts import find_last_kept, select_trusted
from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.settlement import Payroll
from testbed.small_job import DIGEST, make_spec

RECORDED_STEPS = (0, 4, 8, 12, 16, 20)


@pytest.mark.parametrize(
    ("save_steps", "keep_history", "best_steps", "expected"),
    [(0, False, 16, 0), (0, False, 4, 4), (7, False, 4, 8), (7, False, 12, 12), (15, False, 20, 0), (0, True, 20, 12)],
)
def test_the_last_kept_checkpoint_is_the_start_a_saved_one_the_best_or_any_of_a_kept_history(
    save_steps: int, keep_history: bool, best_steps: int, expected: int
) -> None:
    spec = make_spec(save_steps=save_steps, rounds=RoundsSection(steps=4, keep_history=keep_history))
    trusted = select_trusted(Payroll(false_updates=1, first_suspect_round=5), RECORDED_STEPS)
    points = [ValidationPoint(steps, DIGEST, loss=1.0 if steps == best_steps else 2.0) for steps in RECORDED_STEPS]

    assert find_last_kept(spec, trusted, points) == expected
