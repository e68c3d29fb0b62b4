// The chart of one metric of the EMA check with its thresholds, which a worker and a case both show.

import { chart } from "./chart.js";
import { capitalize, formatFigure } from "./format.js";

const METRIC_NAMES = new Map([
  ["l1", "L1 distance to the EMA"],
  ["l2", "normalized L2 distance to the EMA"],
  ["sign_flips", "sign flip ratio against the EMA"],
  ["sliced_wasserstein", "sliced Wasserstein distance to the EMA"],
  ["input_cosine", "cosine with the tensor received"],
  ["ema_cosine", "cosine with the EMA"],
  ["token_cosine", "token cosine"],
  ["target_cosine", "target cosine"],
  ["target_token_cosine", "token cosine by target"],
  ["added_cosine", "cosine of what the stage has added"],
  ["added_norm", "relative size of what the stage has added"],
  ["top_gain", "largest gain of a row"],
  ["common_share", "share that the rows have in common"],
  ["headroom", "headroom below a wrong prediction's gradient"],
  ["mean_shift", "shift of the mean unit row"],
]);

export const metricName = ({ metric }) => capitalize(METRIC_NAMES.get(metric) ?? metric.replaceAll("_", " "));
export const tensorName = ({ stage, tensor }) => `Stage ${stage}, ${tensor.replace("_", " ")}`;

/** Return the chart of an `EmaView`. */
export function emaChart(ema, height) {
  const scale = ema.is_logarithm ? Math.LOG10E : 1;
  const column = (points, index) => points.map((point) => [point[0], point[index] && scale * point[index]]);
  const format = (value) => formatFigure(ema.is_logarithm ? 10 ** value : value);
  // A gradient may shrink a thousandfold, so the lower threshold of a size would flatten the curve.
  const mayBeCut = ema.is_logarithm;
  return chart(`${tensorName(ema)}: ${metricName(ema)}`, {
    height,
    band: [0, 1],
    isLog10: ema.is_logarithm,
    formatValue: format,
    formatTick: format,
    series: [
      { label: "Upper threshold", color: "good", dashed: true, points: column(ema.points, 3) },
      { label: "Lower threshold", color: "good", dashed: true, mayBeCut, points: column(ema.points, 2) },
      { label: metricName(ema), color: "accent", dots: 5, points: column(ema.points, 1) },
      { label: "Flagged", color: "bad", dots: 9, isScatter: true, points: column(ema.flagged, 1) },
    ],
  });
}
