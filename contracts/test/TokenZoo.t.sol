// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20Errors} from "@openzeppelin/contracts/interfaces/draft-IERC6093.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {Cheque, IJobEscrow} from "../interfaces/IJobEscrow.sol";
import {JobState, JobTerms} from "../interfaces/IJobMarket.sol";
import {Params} from "../interfaces/IMarketParams.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Accusation} from "../interfaces/IViolationCourt.sol";
import {MarketFixture} from "./MarketFixture.sol";
import {OddToken} from "./OddToken.sol";

/// @notice The market over tokens of any decimals, and over tokens with bad habits.
contract TokenZooTest is MarketFixture {
    OddToken internal odd;
    uint256 internal unit;

    function setUp() public {
        begin(18);
    }

    function begin(uint8 decimals) internal {
        odd = new OddToken(decimals);
        deploy(odd);
        unit = 10 ** decimals;
    }

    /// @dev All four seats vote, so their reward of 15 tokens does not divide without decimals.
    function convictsWorker1(uint256 jobId, uint256 keep) internal {
        Accusation memory a = accuse(jobId, 0, 0, 1);
        bytes32 caseId = court.report(a, uint96(keep), votesOf(a, uint96(keep), seatsOf(15)));
        vm.warp(block.timestamp + 4);
        court.execute(caseId);
        for (uint8 i = 0; i < 4; ++i) court.settleBond(caseId, i);
    }

    // --- decimals

    /// @dev The amounts of the fixture in another unit.
    function scaled(uint256 amount) internal view returns (uint128) {
        return uint128((amount / 1 ether) * unit);
    }

    function enter(uint256 id) internal {
        stake(cold(id), scaled(STAKE));
        grant(id);
    }

    function departs(address account) internal {
        vm.startPrank(account);
        if (credits(account) > 0) vault.withdrawCredits();
        if (bonded(account) == 0) return vm.stopPrank();
        uint256 id = vault.requestUnbond(bonded(account));
        vm.warp(block.timestamp + 17);
        vault.withdraw(id);
        vm.stopPrank();
    }

    function postScaled() internal returns (uint256) {
        Params memory p = localParams();
        (p.minBond, p.minSlotStake) = (scaled(p.minBond), scaled(p.minSlotStake));
        (p.minSeatStake, p.arbitrationFee) = (scaled(p.minSeatStake), scaled(p.arbitrationFee));
        JobTerms memory t = terms();
        t.paramsVersion = params.add(p);
        (t.slotStake, t.seatStake, t.budget) = (scaled(t.slotStake), scaled(t.seatStake), scaled(t.budget));
        return post(t);
    }

    /// @dev Two workers, four seats, one conviction, one record: everybody leaves, nothing stays behind.
    function moneyPath(uint8 decimals) internal {
        begin(decimals);
        for (uint256 i = 101; i <= 104; ++i) enter(i);
        enter(1);
        enter(2);
        uint256 jobId = postScaled();
        for (uint256 i = 101; i <= 104; ++i) seat(jobId, i);
        claimSlot(jobId, 0, 1);
        claimSlot(jobId, 3, 2);
        vm.warp(T0 + 50);
        convictsWorker1(jobId, 48 * unit);
        uint256 total = 125 * unit;
        Cheque memory c = postRecord(cheque(jobId, 1, 48 * unit, 77 * unit));
        finish(jobId, 2);
        vm.warp(block.timestamp + 4);
        market.settleJob(jobId);
        market.releaseSlot(jobId, 3, 0);
        for (uint8 i = 0; i < 4; ++i) registry.releaseSeat(jobId, i);
        draw(c, 0);
        draw(c, 1);
        escrow.withdrawRefund(jobId);
        escrow.withdrawFees(treasury);
        for (uint256 i = 101; i <= 104; ++i) departs(cold(i));
        departs(cold(1));
        departs(cold(2));
        departs(treasury);
        eq(token.balanceOf(address(escrow)), 0, "escrow empty");
        eq(token.balanceOf(address(vault)), 0, "vault empty");
        uint256 each = (15 * unit) / 4; // of a slash of 50; what does not divide is the treasury's
        uint256 fee = (total * 200 + 9_999) / 10_000;
        eq(token.balanceOf(cold(101)), 1_000 * unit + each, "a reporter");
        eq(token.balanceOf(cold(1)), 998 * unit, "the convict: less its slash, with its clean pay");
        eq(token.balanceOf(cold(2)), 1_077 * unit, "an honest worker");
        eq(token.balanceOf(submitter), 475 * unit - fee, "the submitter");
        eq(token.balanceOf(treasury), fee + 50 * unit - 4 * each, "the treasury has the dust");
    }

    function test_MoneyPathWith0Decimals() public {
        moneyPath(0);
    }

    function test_MoneyPathWith6Decimals() public {
        moneyPath(6);
    }

    function test_MoneyPathWith18Decimals() public {
        moneyPath(18);
    }

    // --- bad habits

    function approved(uint256 amount) internal {
        odd.faucet(submitter, amount);
        vm.startPrank(submitter);
        odd.approve(address(vault), amount);
        odd.approve(address(escrow), amount);
        vm.stopPrank();
    }

    function test_FeeOnTransferIsRefused() public {
        approved(BUDGET);
        odd.keep(true);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.InexactTransfer.selector, 100 ether, 99 ether));
        vm.prank(submitter);
        vault.deposit(100 ether);
        JobTerms memory t = terms();
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.InexactTransfer.selector, BUDGET, (BUDGET * 99) / 100));
        vm.prank(submitter);
        market.postJob(t, "");
    }

    /// @dev A transfer that says false did not happen: nothing is credited, and nothing that is owed is forgotten.
    function test_FalseReturningIsRefused() public {
        join(1);
        vm.prank(cold(1));
        uint256 id = vault.requestUnbond(STAKE);
        vm.warp(T0 + 17);
        approved(BUDGET);
        odd.lie(true);
        bytes memory refusal = abi.encodeWithSelector(SafeERC20.SafeERC20FailedOperation.selector, address(odd));
        vm.expectRevert(refusal);
        vm.prank(submitter);
        vault.deposit(1 ether);
        JobTerms memory t = terms();
        vm.expectRevert(refusal);
        vm.prank(submitter);
        market.postJob(t, "");
        vm.expectRevert(refusal);
        vm.prank(cold(1));
        vault.withdraw(id);
        odd.lie(false);
        vm.prank(cold(1));
        eq(vault.withdraw(id), STAKE, "still owed");
    }

    /// @dev What a rebase adds belongs to nobody. What it takes is missing for who comes last, whose claim stands until the
    /// balance is back: no account is paid from another's books.
    function test_RebasingLeavesTheBooksAlone() public {
        join(1);
        join(2);
        odd.rebase(address(vault), 3 * STAKE);
        (uint256 all, , ) = vault.totals();
        eq(all, 2 * STAKE, "the books do not follow a rebase up");
        vm.prank(cold(1));
        uint256 one = vault.requestUnbond(STAKE);
        vm.prank(cold(2));
        uint256 two = vault.requestUnbond(STAKE);
        vm.warp(T0 + 17);
        odd.rebase(address(vault), STAKE + 1);
        vm.prank(cold(1));
        eq(vault.withdraw(one), STAKE, "the first is paid what it is owed");
        vm.expectRevert(
            abi.encodeWithSelector(IERC20Errors.ERC20InsufficientBalance.selector, address(vault), 1, STAKE)
        );
        vm.prank(cold(2));
        vault.withdraw(two);
        odd.rebase(address(vault), STAKE);
        vm.prank(cold(2));
        eq(vault.withdraw(two), STAKE, "the second when it is there");
    }

    function wasRefused(string memory what) internal view {
        eq(
            keccak256(odd.answer()),
            keccak256(abi.encodeWithSelector(ReentrancyGuardTransient.ReentrancyGuardReentrantCall.selector)),
            what
        );
    }

    /// @dev The token is an account of the vault itself here, so it calls as the one that is being paid.
    function test_ReentrantTokenIsPaidOnce() public {
        join(1);
        stake(address(odd), 100 ether);
        vm.prank(address(odd));
        uint256 id = vault.requestUnbond(60 ether);
        vm.warp(T0 + 17);
        odd.callBack(address(vault), abi.encodeCall(vault.withdraw, (id)));
        vm.prank(address(odd));
        vault.withdraw(id);
        wasRefused("withdraw in withdraw");
        eq(odd.balanceOf(address(odd)), 60 ether, "once");
        odd.callBack(address(vault), abi.encodeCall(vault.withdrawCredits, ()));
        stake(cold(1), 1 ether);
        wasRefused("credits in a deposit");
    }

    function test_ReentrantTokenClaimsOnce() public {
        uint256 jobId = running();
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        vm.warp(T0 + 52);
        bytes32[] memory proof = proofOf(c, 0);
        odd.callBack(address(escrow), abi.encodeCall(escrow.claim, (jobId, 1, cold(1), 60 ether, proof)));
        escrow.claim(jobId, 1, cold(1), 60 ether, proof);
        wasRefused("claim in claim");
        eq(odd.balanceOf(cold(1)), 60 ether, "once");
        odd.callBack(address(escrow), abi.encodeCall(escrow.withdrawRefund, (jobId)));
        post();
        wasRefused("refund while a budget comes in");
    }

    /// @dev Nobody is paid by somebody else's transaction that could fail: a token that refuses the accused, the
    /// submitter, the treasury and a reporter does not stop the case, the job or anybody else's money.
    function test_PushGriefingStopsNobody() public {
        uint256 jobId = running();
        vm.warp(T0 + 50);
        address[4] memory refused = [cold(1), submitter, treasury, cold(101)];
        for (uint256 i = 0; i < 4; ++i) odd.refuse(refused[i]);
        convictsWorker1(jobId, 60 ether);
        Cheque memory c = postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        finish(jobId, 2);
        vm.warp(block.timestamp + 4);
        market.settleJob(jobId);
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Settled), "settled");
        bytes32[] memory proof = proofOf(c, 0);
        vm.expectRevert(abi.encodeWithSelector(OddToken.BlockedAccount.selector, cold(1)));
        escrow.claim(jobId, 1, cold(1), 60 ether, proof);
        eq(draw(c, 1), 40 ether, "the others draw");
        vm.prank(cold(102));
        eq(vault.withdrawCredits(), 3.75 ether, "and another reporter");
    }
}
