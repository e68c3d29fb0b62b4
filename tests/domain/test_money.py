"""Quote, Merkle trees."""

from __future__ import annotations

import dataclasses
import hashlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sha3 import keccak_256

from lab.corpus import small_llama
from sentinel_market.domain import merkle
from sentinel_market.domain.job_spec import JobSpec, parse_job
from sentinel_market.domain.pay_math import fee_on, payable
from sentinel_market.domain.quote import (
    QuoteParams,
    check_budget,
    quote,
    require_budget,
    split_exactly,
    stage_flops,
    stage_prices,
)
from sentinel_market.errors import JobSpecError
from sentinel_market.models.layout import flat_size
from tests.support.models import job_file

PARAMS = QuoteParams(fee_bps=200, slash_bad_compute_bps=5000, evidence_tail=4)
SPEC = parse_job(job_file())


def keccak256(data: bytes) -> bytes:
    return keccak_256(data).digest()


def sha(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def address(number: int) -> str:
    return f"0x{number:040x}"


def with_market(spec: JobSpec, **changes: int) -> JobSpec:
    return dataclasses.replace(spec, market=dataclasses.replace(spec.market, **changes))


# --- quote


def test_stage_flops_are_about_six_a_parameter_and_token() -> None:
    """Forward and backward. The embedding takes no matrix product, so it is left out."""
    for stages, layers in ((1, 1), (4, 4), (3, 8), (2, 5)):
        sizes = {"dim": 256, "num_layers": layers, "num_heads": 4, "num_kv_heads": 2, "ffn_dim": 704, "seq_len": 2}
        config = small_llama(**sizes)
        found = stage_flops(config, stages)
        for stage, one in enumerate(found):
            parameters = flat_size(config, stage, stages) - (stage == 0) * 256 * config.dim
            assert 3 * one / 2 == pytest.approx(6 * parameters, rel=0.01)


@given(st.integers(0, 10**30), st.lists(st.integers(1, 10**15), min_size=1, max_size=40))
@settings(max_examples=100)
def test_parts_add_up_and_stay_within_one_of_their_share(total: int, weights: list[int]) -> None:
    parts = split_exactly(total, weights)
    assert sum(parts) == total
    assert all(
        0 <= part * sum(weights) - total * weight + sum(weights) <= 2 * sum(weights)
        for part, weight in zip(parts, weights, strict=True)
    )


@given(st.integers(1, 10**20))
@settings(max_examples=50)
def test_all_stages_together_cost_the_price(price: int) -> None:
    spec = with_market(SPEC, price_per_microbatch=price)
    assert sum(stage_prices(spec)) == price


def test_the_terms_of_a_quote() -> None:
    result = quote(SPEC, PARAMS)
    market = SPEC.market
    # 12 draws a step at a full share; 10 steps at 10 % and 590 at 1 % make 82.8, and a seat gets twice its part and 4.
    parts = [3600 * market.price_per_microbatch, 3600 * market.relay_price, 4 * 46 * market.audit_price]
    assert [term.amount for term in result.lines] == [*parts, fee_on(sum(parts), 200)]
    expected = sum(parts[:2]) + 828 * market.audit_price // 10
    assert result.expected == expected + fee_on(expected, 200)
    assert sum(term.amount for term in result.lines) == result.minimum
    assert [term.name for term in result.terms()[-3:]] == ["minimum budget", "budget", "surplus"]
    assert all(check.holds for check in result.checks)


def test_a_verifier_refuses_a_posted_job_that_cannot_pay_all_its_steps() -> None:
    minimum = quote(SPEC, PARAMS).minimum
    require_budget(with_market(SPEC, budget=minimum), 200)
    with pytest.raises(JobSpecError, match="choose another job"):
        require_budget(with_market(SPEC, budget=minimum - 1), 200)


def test_a_budget_below_its_plan_names_each_term() -> None:
    result = quote(SPEC, PARAMS)
    check_budget(with_market(SPEC, budget=result.minimum), PARAMS)
    with pytest.raises(JobSpecError) as caught:
        check_budget(with_market(SPEC, budget=result.minimum - 1), PARAMS)
    (problem,) = caught.value.problems
    for term in result.lines:
        assert term.name in problem
    assert "raise market.budget by 0.000000000000000001" in problem


def test_stakes_that_do_not_deter_are_refused() -> None:
    params = dataclasses.replace(PARAMS, min_seat_stake=10**24, evidence_tail=3 * 86_400)
    with pytest.raises(JobSpecError) as caught:
        check_budget(with_market(SPEC, slot_stake=10**18), params)
    found = "\n".join(caught.value.problems)
    assert "raise market.seat_stake" in found
    assert "slash for BAD_COMPUTE" in found
    assert "pay within the evidence tail" in found


def test_the_slash_rule_is_checked_at_the_dearest_stage() -> None:
    needed = next(check.needed for check in quote(SPEC, PARAMS).checks if check.name.startswith("slash"))
    assert needed == -(-4 * max(stage_prices(SPEC)) * 10**6 // (2 * 10_000))


@given(st.integers(0, 10**40), st.integers(0, 10_000))
@settings(max_examples=100)
def test_payable_is_the_largest_amount_whose_fee_fits(budget: int, fee_bps: int) -> None:
    most = payable(budget, fee_bps)
    assert most + fee_on(most, fee_bps) <= budget < most + 1 + fee_on(most + 1, fee_bps)


# --- Merkle trees


def test_a_known_root_of_the_standard_tree() -> None:
    """Worked out by hand for three leaves: nodes [r, a, l0, l1, l2] with the accounts ascending from the end."""
    amounts = {address(1): 5, address(2): 7, address(3): 9}
    hashed = [merkle.pay_leaf(1, account, amount, keccak256) for account, amount in amounts.items()]
    inner = keccak256(b"".join(sorted((hashed[1], hashed[0]))))
    assert merkle.pay_tree(1, amounts, keccak256).root == keccak256(b"".join(sorted((inner, hashed[2]))))


def test_the_leaf_is_abi_encoding_hashed_twice() -> None:
    encoded = (7).to_bytes(32, "big") + bytes(12) + bytes.fromhex("11" * 20) + (10**18).to_bytes(32, "big")
    assert merkle.pay_leaf(7, "0x" + "11" * 20, 10**18, keccak256) == keccak256(keccak256(encoded))


@given(st.dictionaries(st.integers(0, 2**160 - 1).map(address), st.integers(0, 2**128), max_size=20), st.integers(0, 9))
@settings(max_examples=60)
def test_every_proof_verifies_and_no_other_amount_does(amounts: dict[str, int], job_id: int) -> None:
    tree = merkle.pay_tree(job_id, amounts, sha)
    assert tree.total == sum(amounts.values())
    for leaf in tree.leaves:
        assert amounts[leaf.account] == leaf.cumulative
        node = merkle.pay_leaf(job_id, leaf.account, leaf.cumulative, sha)
        assert proves(tree.root, node, leaf.proof)
        for other in ((job_id + 1, leaf.account, leaf.cumulative), (job_id, leaf.account, leaf.cumulative + 1)):
            assert not proves(tree.root, merkle.pay_leaf(*other, sha), leaf.proof)
    shuffled = dict(reversed(amounts.items()))
    assert merkle.pay_tree(job_id, shuffled, sha) == tree


def test_small_trees() -> None:
    assert merkle.pay_tree(1, {}, sha).root == merkle.EMPTY_ROOT
    single = merkle.pay_tree(1, {address(1): 3}, sha)
    assert single.root == merkle.pay_leaf(1, address(1), 3, sha) and single.leaves[0].proof == ()
    assert single.leaf(address(1).upper().replace("0X", "0x")) is single.leaves[0]
    assert single.leaf(address(2)) is None
    with pytest.raises(ValueError, match="twice"):
        merkle.pay_tree(1, {"0x" + "ab" * 20: 1, "0x" + "AB" * 20: 2}, sha)
    for bad in ("0x12", "11" * 21, "0x" + "zz" * 20):
        with pytest.raises(ValueError, match="not an address"):
            merkle.pay_tree(1, {bad: 1}, sha)


def proves(root: bytes, node: bytes, proof: tuple[bytes, ...]) -> bool:
    """As ``MerkleProof.verify`` in the contracts."""
    for sibling in proof:
        node = merkle.hash_pair(node, sibling, sha)
    return node == root
