"""Draw the figure of the paper's experiment: the three loss curves, and what has become of each worker."""

from collections.abc import Mapping

from matplotlib.axes import Axes

from lab.bench.paper_jobs import BATCH_SIZE, SEQ_LEN, Run
from lab.harness.figures import BLUE, GREY, LIGHT_GREY, RED, figure_style, make_panels, set_titles, to_svg


@figure_style
def draw_losses(*, clean: Mapping[int, float], undefended: Run, defended: Run) -> str:
    """Return the figure of three finished jobs as an SVG file. `clean` is a result of `train_clean`."""
    figure, left, right = make_panels(left_share=0.62)
    _draw_curves(left, clean=clean, undefended=undefended, defended=defended)
    _draw_mesh(right, defended)
    return to_svg(figure, "Training with cheats, with and without the checks")


def _draw_curves(axes: Axes, *, clean: Mapping[int, float], undefended: Run, defended: Run) -> None:
    setup = defended.setup
    title = f"{len(defended.cheats) // setup.stages} of {setup.replicas} workers in each stage cheat"
    set_titles(axes, title, "Validation loss of a tiny Llama, without random replays")
    kilotokens_per_step = BATCH_SIZE * SEQ_LEN / 1000
    under_attack = []
    for curve, name, color, width in (
        (clean, "No cheats", LIGHT_GREY, 6),
        (undefended.losses, "No defense", RED, 2),
        (defended.losses, "Defended", BLUE, 2),
    ):
        kilotokens = [steps * kilotokens_per_step for steps in curve]
        label = f"{curve[max(curve)]:.3f} {name}"
        axes.plot(kilotokens, list(curve.values()), color=color, linewidth=width, label=label)
        under_attack += [loss for steps, loss in curve.items() if steps >= defended.onset]
    axes.axvline(defended.onset * kilotokens_per_step, color=GREY, linestyle=":", label="The attacks begin")
    # The steep start would flatten the rest, so the axis ends a little above the losses under attack.
    axes.set(xlabel="merged tokens, in thousands", ylim=(min(under_attack) - 0.05, max(under_attack) + 0.25))
    axes.legend()


def _draw_mesh(axes: Axes, run: Run) -> None:
    """Draw each replica as a row of workers. A caught cheat shows the number of rounds in which it has lied."""
    setup = run.setup
    found = {run.identify(finding.accused) for finding in run.job.findings}
    caught = found & run.cheats.keys()
    wronged = found.union(map(run.identify, run.job.dropped)) - run.cheats.keys()
    title = f"{len(caught)} of {len(run.cheats)} are caught"
    set_titles(axes, title, f"Honest workers accused or dropped: {len(wronged)}")
    for slots, face, edge, label in (
        (range(setup.replicas * setup.stages), LIGHT_GREY, LIGHT_GREY, None),
        ([worker.slot for worker in caught], RED, RED, "cheat, out after these rounds of lies"),
        ([worker.slot for worker in run.cheats.keys() - caught], "white", RED, "cheat, left to random replays"),
    ):
        if slots:
            stages, replicas = [slot % setup.stages for slot in slots], [slot // setup.stages for slot in slots]
            axes.scatter(stages, replicas, s=240, facecolors=face, edgecolors=edge, label=label)
    for worker in caught:
        replica, stage = divmod(worker.slot, setup.stages)
        axes.text(
            stage, replica, str(run.lies[worker]), color="white", weight="bold", ha="center", va="center_baseline"
        )
    axes.set(xlabel="stage", xticks=range(setup.stages), xlim=(-0.5, setup.stages - 0.5), frame_on=False)
    axes.set(ylabel="replica", yticks=range(setup.replicas), ylim=(setup.replicas - 0.5, -0.5))
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2), markerscale=0.7, frameon=False)
