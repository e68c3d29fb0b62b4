"""The choice of the best checkpoint."""

from sentinel_market.engine.config.metrics import ValidationPoint, find_best


def test_the_lowest_loss_is_best_and_the_later_point_wins_a_tie() -> None:
    points = [ValidationPoint(steps, "", loss) for steps, loss in enumerate([2.0, 0.0, 0.0, 1.0, None])]
    assert find_best(points) is points[2]
    assert find_best(points[-1:]) is None
