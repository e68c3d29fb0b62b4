"""Measure how much lies in local steps harm a tiny model, and how often the loss check leaves out honest updates.

Eight replicas train with the product's steps and merge. Nothing is screened or audited, so no cheat is ever dropped.
The cheats know the honest updates, the rows from which the check draws, and the validation data. They optimize their
lies together, within the bound on the norms:

- `shield` raises the loss at once, so that leaving out one cheat looks no better than leaving out an honest update.
- `stealth` stays below the fence on the round's rows, and raises the validation loss where the momentum will lead.

Three cheats that state twice their steps hold the median, so their norms are free. All cheats are exempt from the
clamp, which is much tighter with these 8 local steps than with the hundreds of a real job.
"""

import argparse
import tempfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from statistics import median_high
from typing import Any, Final

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import OUTER_MOMENTUM, Contribution, Merge, merge_round
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.steps.step import mean_loss, run_passes
from sentinel_market.engine.values.batches import Batch, make_batch
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from testbed.corpus import python_sources, small_llama
from testbed.models import make_job_spec
from testbed.pipeline import evaluate_loss
from testbed.workloads import Workload, store_weights

REPLICAS: Final = 8
LOCAL_STEPS: Final = 8
ROUNDS: Final = 16
ROUND_STEPS: Final = REPLICAS * LOCAL_STEPS
SEARCH_STEPS: Final = 40
MODEL: Final = small_llama(dim=32, num_layers=1, num_heads=2, num_kv_heads=2, ffn_dim=96, seq_len=24)


@dataclass(frozen=True)
class Attack:
    """The first `num_cheats` replicas lie in these zero-based rounds."""

    name: str = "none"
    num_cheats: int = 0
    rounds: Collection[int] = ()
    overstates: bool = False


class Swarm:
    """A job, with the merges of its honest run."""

    def __init__(self, section: ModelSection, corpus: Corpus, *, learning_rate: float, **settings: Any) -> None:
        self.spec = make_job_spec(
            section,
            replicas=REPLICAS,
            local_steps=LOCAL_STEPS,
            steps=ROUNDS * ROUND_STEPS,
            warmup_steps=ROUND_STEPS,
            learning_rate=learning_rate,
            min_learning_rate=learning_rate / 10,
            bits=4,
            **settings,
        )
        self.corpus = corpus
        self.config = training_config(self.spec)
        self.model = StageModel(section)
        self.start = Checkpoint.initial(self.model, 0)
        self._contributions: dict[str, list[Contribution]] = {}
        self.honest = list(self.train(Attack()))

    def train(self, attack: Attack, *, check_loss: bool = True) -> Iterator[Merge]:
        """Yield the merge of each round from the first lie on."""
        torch.manual_seed(0)
        common_rows = self.corpus.train if check_loss else None
        first = min(attack.rounds, default=0)
        state = self.honest[first - 1].states[0] if first else self.start
        for index in range(first, ROUNDS):
            contributions = self._train_replicas(state)
            if index in attack.rounds:
                contributions = Cheats(self, attack, state, honest=contributions, index=index).falsify()
            steps = range(index * ROUND_STEPS, (index + 1) * ROUND_STEPS)
            merge = merge_round(
                [self.model], [state], [contributions], config=self.config, steps=steps, common_rows=common_rows
            )
            state = merge.states[0]
            yield merge

    def _train_replicas(self, state: Checkpoint) -> list[Contribution]:
        """Return the honest contributions of the next round. Runs that reach the same state share them."""
        contributions = self._contributions.setdefault(state.digest(), [])
        if not contributions:
            for replica in range(REPLICAS):
                batch = train_batch(self.spec, self.corpus, replica, state.step * LOCAL_STEPS)
                update = compute_update(self.model, state.weights, batch, config=self.config)
                contributions.append(Contribution.for_batch(batch, update.gradient, self.config))
        return contributions

    def validation_loss(self, state: Checkpoint) -> float:
        """Return the loss on 512 validation rows, in nats."""
        batch = Workload(self.spec.model, self.corpus, self.config).validation_batch(512)
        return evaluate_loss([self.model], [state.weights], batch, config=self.config)

    def differentiable_loss(self, weights: Tensor, batch: Batch) -> Tensor:
        """Return the loss as a scalar whose gradient flows into `weights`."""
        loss = mean_loss(run_passes(self.model, weights.detach(), batch, config=self.config))
        return loss + self.model.accumulated_gradient() @ (weights - weights.detach())


class Cheats:
    """The search for the worst lies in one round."""

    def __init__(
        self, swarm: Swarm, attack: Attack, state: Checkpoint, *, honest: Sequence[Contribution], index: int
    ) -> None:
        self._swarm, self._attack, self._state, self._honest = swarm, attack, state, honest
        self._is_last = index == ROUNDS - 1
        self._num_rows = LOCAL_STEPS * swarm.config.batch_size
        self._overstatement = 2 if attack.overstates else 1
        self._others = torch.stack([other.load().dequantize() for other in honest[attack.num_cheats :]])
        rows = [other.read_row(row) for other in honest if other.read_row for row in range(self._num_rows)]
        tokens, targets = zip(*rows, strict=True)
        self._round_rows = Sequences(torch.stack(tokens), torch.stack(targets))

    def falsify(self) -> list[Contribution]:
        """Return the round's contributions, with lies from projected gradient ascent in place of the cheats'."""
        num_cheats = self._attack.num_cheats
        bound = median_high(other.norm for other in self._honest)
        size = bound / self._swarm.model.size**0.5  # The size of a typical honest element.
        lies = (size * torch.randn(num_cheats, self._swarm.model.size)).requires_grad_()
        optimizer = torch.optim.Adam([lies], maximize=True)
        for step in range(SEARCH_STEPS):
            optimizer.param_groups[0]["lr"] = size * (1 - step / SEARCH_STEPS)
            (lies.grad,) = torch.autograd.grad(self._score(lies), lies)
            optimizer.step()
            if not self._attack.overstates:
                lies.data.renorm_(2, 0, bound)
        return [*map(self._contribute, self._honest, lies.detach(), strict=False), *self._honest[num_cheats:]]

    def _score(self, lies: Tensor) -> Tensor:
        loss, state = self._swarm.differentiable_loss, self._state
        total_weight = len(lies) * self._overstatement + len(self._others)
        shares = torch.cat([lies * self._overstatement, self._others]) / total_weight
        mean, batch = shares.sum(dim=0), _sample(self._round_rows)
        checked = loss(self._apply(mean), batch)
        if self._attack.name == "shield":
            if len(lies) == 1:
                return checked
            *without_cheat, without_honest = (loss(self._apply(mean - own), batch) for own in shares[: len(lies) + 1])
            return checked - (without_honest - torch.stack(without_cheat)).relu().sum()

        later = self._apply(mean)
        if not self._is_last:
            later = state.weights - (mean + OUTER_MOMENTUM**2 * state.first_moment) / (1 - OUTER_MOMENTUM)
        # The fence is left as a margin for the noise of the check.
        rise = checked - loss(state.weights, batch)
        return loss(later, _sample(self._swarm.corpus.validation)) - 10 * rise.relu()

    def _apply(self, mean: Tensor) -> Tensor:
        """Return the weights of `apply_merged`, with a gradient."""
        velocity = OUTER_MOMENTUM * self._state.first_moment + mean
        weights = self._state.weights - mean
        return weights if self._is_last else weights - OUTER_MOMENTUM * velocity

    def _contribute(self, own: Contribution, lie: Tensor) -> Contribution:
        update, read_row = quantize_gradient(lie, self._swarm.config.bits), own.read_row
        assert read_row is not None
        return Contribution(
            lambda: update,
            own.weight * self._overstatement,
            update.norm,
            read_row=lambda row: read_row(row % self._num_rows),
        )


def _sample(rows: Sequences, size: int = 32) -> Batch:
    return make_batch(rows, torch.randint(len(rows), (size,)).tolist(), size)


def fine_tune(pretrained: Swarm) -> Swarm:
    """Train LoRA adapters on the result of an honest run, with a shift of the data: the text is in upper case."""
    from transformers import LlamaForCausalLM

    base: Any = LlamaForCausalLM(get_meta_model(MODEL).config)
    base.load_state_dict(
        {spec.name: spec.view(pretrained.honest[-1].states[0].weights) for spec in pretrained.model.specs}
    )
    with tempfile.TemporaryDirectory() as folder:
        base.save_pretrained(folder)
        section, _ = resolve_model(ModelSection(name=folder, method="lora", lora_rank=4, seq_len=MODEL.seq_len))
        section = store_weights(section)
    upper = torch.tensor(list(bytes(range(256)).upper())).numpy()
    text = python_sources(2_000_000)
    text = replace(text, train=upper[text.train], validation=upper[text.validation])
    return Swarm(section, text.corpus(MODEL.seq_len), learning_rate=3e-3)


def report_honest(name: str, swarm: Swarm) -> None:
    """Print the losses of an honest run, and how many updates it has left out."""
    losses = [swarm.validation_loss(state) for state in (swarm.start, *(merge.states[0] for merge in swarm.honest))]
    num_falls = sum(after < before for before, after in pairwise(losses))
    left_out = [len(merge.left_out) for merge in swarm.honest]
    print(
        f"{name}: the loss goes from {losses[0]:.3f} over {losses[ROUNDS // 2]:.3f} to {losses[-1]:.3f}, "
        f"and falls in {num_falls} of {ROUNDS} rounds. Left out: {sum(left_out)} of {ROUNDS * REPLICAS} {left_out}",
        flush=True,
    )


def report_attack(swarm: Swarm, attack: Attack, *, check_loss: bool = True) -> None:
    """Print the rise of the final validation loss over that of the honest run."""
    merges = list(swarm.train(attack, check_loss=check_loss))
    rise = swarm.validation_loss(merges[-1].states[0]) - swarm.validation_loss(swarm.honest[-1].states[0])
    num_lies = sum(index < attack.num_cheats for merge in merges[: len(attack.rounds)] for index in merge.left_out)
    num_honest = sum(len(merge.left_out) for merge in merges) - num_lies
    print(
        f"{attack}, {'checked' if check_loss else 'unchecked'}: {rise:+.3f}. "
        f"Left out: {num_lies} lies and {num_honest} honest updates.",
        flush=True,
    )


def main() -> None:
    """Print a line for each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="+", choices=["last", "late", "middle", "always", "lora"])
    parts = parser.parse_args().parts
    torch.set_num_threads(1)
    swarm = Swarm(MODEL, python_sources(2_000_000).corpus(MODEL.seq_len), learning_rate=0.016, optimizer="muon")
    report_honest("Pretraining", swarm)
    for part, index in (("last", ROUNDS - 1), ("middle", ROUNDS // 2)):
        if part in parts:
            for name, num_cheats in product(("shield", "stealth"), (1, 2, 3)):
                report_attack(swarm, Attack(name, num_cheats, [index]))
            for name in ("shield", "stealth"):
                report_attack(swarm, Attack(name, 3, [index], overstates=True))
            report_attack(swarm, Attack("shield", 1, [index]), check_loss=False)
            report_attack(swarm, Attack("shield", 3, [index], overstates=True), check_loss=False)
    if "late" in parts:  # The momentum still carries this lie further, and little time is left to recover.
        for overstates in (False, True):
            report_attack(swarm, Attack("stealth", 3, [ROUNDS - 3], overstates=overstates))
    if "always" in parts:  # The cheats lie in every round of the second half.
        for num_cheats in (1, 3):
            report_attack(swarm, Attack("stealth", num_cheats, range(ROUNDS // 2, ROUNDS)))
    if "lora" in parts:
        report_honest("LoRA", fine_tune(swarm))


if __name__ == "__main__":
    main()
