"""The plot of a metric of the EMA check."""

import pytest

from sentinel_market.coordinator.page.views.case import build_ema_view
from sentinel_market.protocol.messages import EmaHistory


@pytest.mark.parametrize(
    ("metric", "thresholds", "drawn"),
    [
        ("sign_flips", (-650_000, 1_200_000), (0.0, 1.0)),
        ("input_cosine", (200_000, 1_200_000), (0.2, 1.0)),
        ("token_cosine", (200_000, None), (0.2, 1.0)),
        ("token_cosine", (None, None), (None, None)),
        ("l1", (-650_000, 1_200_000), (-0.65, 1.2)),
    ],
)
def test_the_band_stays_in_the_range_of_its_metric(
    metric: str, thresholds: tuple[int | None, int | None], drawn: tuple[float | None, float | None]
) -> None:
    history = EmaHistory(stage=1, tensor="activation", metric=metric, points=((2, 500_000, *thresholds),))
    view = build_ema_view(history, replica=1, num_replicas=4)
    assert view.points == [(10, 0.5, *drawn)]
    assert view.flagged == []
