// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {LeaseId, Outcome, PayrollTotals, PayState, Position, Settlement, StepTotals} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

/// @notice Each test starts with the held pay for ten steps of one stage.
abstract contract HeldPay is Fixture {
    uint128 internal constant PAY = 10 * PRICE;
    uint128 internal constant VERIFIER_PAY = 5 * VERIFIER_PRICE;
    // The costs of these steps with the fee of 2.5 %: without the worker's pay, and with it.
    uint128 internal constant AUDIT_COST = VERIFIER_PAY + 12;
    uint128 internal constant WHOLE_COST = PAY + VERIFIER_PAY + 762;

    LeaseId internal lease;

    function setUp() public override {
        super.setUp();
        lease = claim(WORKER, 0);
        closeRound(payRecord(lease, 10));
    }

    function endAndRefund() internal {
        closeRound(lastRecord());
        market.refundJob(jobId);
    }
}

contract SettlementsTest is HeldPay {
    function test_APassReleasesThePay() public {
        wait(5);
        vm.expectEmit();
        emit IMarket.PaySettled(jobId, WORKER, 1, Outcome.Passed, PAY);
        vm.expectEmit();
        emit IMarket.PayMoved(jobId, WORKER, PayState.Held, PayState.Released, 10, PAY);
        settle(WORKER, 10, Outcome.Passed);
        assertSteps(WORKER, StepTotals(0, 10, 0, 0, 0));
        assertEq(balanceOf(WORKER), PAY, "worker");
        assertEq(balanceOf(verifier), VERIFIER_PAY, "verifier");
        assertEq(getJob().paid, PAY + VERIFIER_PAY, "paid");
        assertEq(vault.escrow(), BUDGET - WHOLE_COST, "escrow");
        assertEq(getJob().payroll.settledAt, START + 5, "settled at");
    }

    function test_AFailureFreezesThePayAndGainsTheSubmitterNothing() public {
        settle(WORKER, 10, Outcome.Failed);
        assertEq(vault.escrow(), BUDGET - AUDIT_COST, "the verifier is paid");
        settle(WORKER, 10, Outcome.Passed);
        assertSteps(WORKER, StepTotals(0, 0, 10, 0, 0));
        endAndRefund();
        assertEq(balanceOf(SUBMITTER), BUDGET - WHOLE_COST, "refund");
        assertTrue(!getJob().refunded && !getJob().payroll.damaged, "neither final nor damaged");
    }

    function test_DamageFreezesThePayButLocksNoStake() public {
        closeRound(lastRecord());
        settle(WORKER, 10, Outcome.Damaged);
        assertSteps(WORKER, StepTotals(0, 0, 10, 0, 0));
        assertTrue(getJob().payroll.damaged, "damaged");
        assertStake(WORKER, BONDED, 0);
    }

    function test_SpoiledPayIsBurnt() public {
        settle(WORKER, 10, Outcome.Spoiled);
        assertSteps(WORKER, StepTotals(0, 0, 0, 10, 0));
        assertEq(vault.burnt(), PAY, "burnt");
        assertEq(vault.escrow(), BUDGET - WHOLE_COST, "escrow");
    }

    function test_OnlyTheJobsVerifierOrItsPresentHotKeySettles() public {
        setHotKey(judge, STRANGER, 0);
        address[6] memory others = [judge, STRANGER, OWNER, SUBMITTER, WORKER, HOT_KEY];
        for (uint256 i = 0; i < others.length; ++i) _expectRefusedSender(others[i], IStakeVault.NotAuthorized.selector);
        setHotKey(verifier, HOT_KEY, 0);
        vm.prank(HOT_KEY);
        market.settle(jobId, only(makeSettlement(WORKER, 4, Outcome.Passed)));
        assertEq(balanceOf(verifier), 2 * VERIFIER_PRICE, "the account earns, and not its key");
        setHotKey(verifier, address(0), 0);
        _expectRefusedSender(HOT_KEY, IStakeVault.NotAuthorized.selector);
    }

    function test_ARemovedVerifierSettlesNothing() public {
        setHotKey(verifier, HOT_KEY, 0);
        remove(verifier);
        _expectRefusedSender(verifier, IVerifierRegistry.NotAdmitted.selector);
        _expectRefusedSender(HOT_KEY, IVerifierRegistry.NotAdmitted.selector);
    }

    function test_ANumberAppliesOnceInAJob() public {
        settle(only(Settlement(7, WORKER, 4, Outcome.Passed, 0)));
        _expectAlreadySettled(only(Settlement(7, WORKER, 4, Outcome.Passed, 0)), 7);
        _expectAlreadySettled(only(Settlement(7, RIVAL, 0, Outcome.Damaged, 0)), 7);
        assertSteps(WORKER, StepTotals(6, 4, 0, 0, 0));
        jobId = post(defaultTerms());
        assertTrue(!market.hasSettlement(jobId, 7), "another job");
        settle(only(Settlement(7, WORKER, 4, Outcome.Passed, 0)));
    }

    function test_ANumberAppliesOnceInABatch() public {
        Settlement[] memory batch = new Settlement[](3);
        batch[0] = batch[2] = Settlement(1, WORKER, 2, Outcome.Passed, 0);
        batch[1] = Settlement(2, WORKER, 3, Outcome.Passed, 0);
        _expectAlreadySettled(batch, 1);
    }

    function test_NumbersApplyInAnyOrder() public {
        uint32[4] memory numbers = [uint32(257), 2, type(uint32).max, 1];
        uint32[4] memory highest = [uint32(257), 257, type(uint32).max, type(uint32).max];
        for (uint256 i = 0; i < 4; ++i) {
            assertTrue(!market.hasSettlement(jobId, numbers[i]), "before");
            settle(only(Settlement(numbers[i], WORKER, 2, Outcome.Passed, 0)));
            assertTrue(market.hasSettlement(jobId, numbers[i]), "after");
            assertEq(getJob().payroll.highestSettlement, highest[i], "the highest number");
        }
        assertSteps(WORKER, StepTotals(2, 8, 0, 0, 0));
    }

    function test_ABatchPaysTheVerifierForAllItsSteps() public {
        closeRound(payRecord(claim(RIVAL, 1), 10));
        Settlement[] memory batch = new Settlement[](3);
        batch[0] = makeSettlement(WORKER, 3, Outcome.Passed);
        batch[1] = makeSettlement(RIVAL, 10, Outcome.Spoiled);
        batch[2] = makeSettlement(WORKER, 10, Outcome.Failed);
        settle(batch);
        assertEq(balanceOf(WORKER), 3 * PRICE, "worker");
        assertEq(getPosition(WORKER).steps.frozen, 7, "what the first settlement has left");
        assertEq(balanceOf(verifier), 2 * VERIFIER_PAY, "verifier");
        assertEq(balanceOf(COORDINATOR), (13 * PRICE + 2 * VERIFIER_PAY) / 40, "coordinator");
    }

    function test_ASettlementMovesAtMostTheAccountsHeldSteps() public {
        closeRound(payRecord(claim(RIVAL, 1), 50));
        vm.expectEmit();
        emit IMarket.PaySettled(jobId, WORKER, 1, Outcome.Passed, PAY);
        settle(WORKER, 11, Outcome.Passed);
        assertEq(balanceOf(WORKER), PAY, "worker");
        assertEq(balanceOf(verifier), VERIFIER_PAY, "verifier");
        assertEq(getJob().payroll.steps.held, 50, "the other account's steps");
    }

    function test_ASettlementWithoutStepsUsesItsNumberAndRestartsNoTime() public {
        wait(5);
        vm.expectEmit();
        emit IMarket.PaySettled(jobId, WORKER, 1, Outcome.Passed, 0);
        settle(WORKER, 0, Outcome.Passed);
        settle(RIVAL, 10, Outcome.Passed);
        assertTrue(market.hasSettlement(jobId, 1) && market.hasSettlement(jobId, 2), "used");
        assertEq(getJob().payroll.settledAt, 0, "settled at");
        assertEq(getPosition(WORKER).heldSince, START, "held since");
        assertEq(getPosition(WORKER).passes + getPosition(RIVAL).passes, 0, "passes");
        assertEq(vault.escrow(), BUDGET, "escrow");
    }

    function test_HeldPayHasNoDeadline() public {
        wait(1000 days);
        settle(WORKER, 10, Outcome.Passed);
        assertEq(balanceOf(WORKER), PAY, "pay");
    }

    function test_TheVerifiersPayIsRoundedOnTheTotal() public {
        settle(WORKER, 3, Outcome.Passed);
        settle(WORKER, 7, Outcome.Passed);
        assertEq(balanceOf(verifier), VERIFIER_PAY, "as for one settlement");
    }

    function _expectRefusedSender(address sender, bytes4 selector) private {
        vm.expectPartialRevert(selector);
        vm.prank(sender);
        market.settle(jobId, only(makeSettlement(WORKER, 1, Outcome.Passed)));
    }

    function _expectAlreadySettled(Settlement[] memory settlements, uint32 number) private {
        vm.expectRevert(abi.encodeWithSelector(IMarket.AlreadySettled.selector, number));
        settle(settlements);
    }
}

contract CountsTest is HeldPay {
    function test_OnlyAFailureOfMergedStepsIsAFalseUpdate() public {
        settle(only(Settlement(1, WORKER, 1, Outcome.Passed, 2)));
        settle(only(Settlement(2, WORKER, 1, Outcome.Spoiled, 2)));
        settle(only(Settlement(3, WORKER, 1, Outcome.Failed, 0)));
        _assertDoubts(0, 0);
        settle(only(Settlement(4, WORKER, 1, Outcome.Damaged, 9)));
        _assertDoubts(0, 9);
        settle(only(Settlement(5, WORKER, 1, Outcome.Failed, 8)));
        _assertDoubts(1, 8);
    }

    function test_TheFirstSuspectRoundIsTheLowestInAnyOrder() public {
        settle(only(Settlement(1, WORKER, 1, Outcome.Failed, 5)));
        settle(only(Settlement(2, WORKER, 1, Outcome.Failed, 7)));
        _assertDoubts(2, 5);
        settle(only(Settlement(3, WORKER, 1, Outcome.Failed, 3)));
        settle(only(Settlement(4, WORKER, 1, Outcome.Failed, 0)));
        _assertDoubts(3, 3);
    }

    function test_ASlashThatComesFirstHidesNoFalseUpdateAndNoDamage() public {
        slash(lease);
        endAndRefund();
        settle(only(Settlement(9, WORKER, 10, Outcome.Failed, 2)));
        _assertDoubts(1, 2);
        settle(WORKER, 0, Outcome.Damaged);
        settle(WORKER, 0, Outcome.Passed);
        assertTrue(getJob().payroll.damaged, "damaged");
        assertSteps(WORKER, StepTotals(0, 0, 0, 0, 10));
    }

    function test_PassesCountOnlyTheVerifiersReleases() public {
        settle(WORKER, 2, Outcome.Passed);
        settle(WORKER, 1, Outcome.Failed);
        settle(WORKER, 1, Outcome.Spoiled);
        settle(WORKER, 1, Outcome.Damaged);
        settle(WORKER, 3, Outcome.Passed);
        closeRound(lastRecord());
        wait(SLASHABLE);
        resolveHeld(WORKER, true);
        assertEq(getPosition(WORKER).passes, 2, "passes");
    }

    function test_HeldPayCountsFromItsStartOrFromItsLastSettlement() public {
        wait(5);
        closeRound(payRecord(lease, 1));
        assertEq(getPosition(WORKER).heldSince, START, "after more work");
        wait(5);
        settle(WORKER, 10, Outcome.Passed);
        assertEq(getPosition(WORKER).heldSince, START + 10, "after a settlement in part");
        settle(WORKER, 1, Outcome.Passed);
        wait(5);
        closeRound(payRecord(lease, 0));
        assertEq(getPosition(WORKER).heldSince, 0, "without held pay");
        closeRound(payRecord(lease, 1));
        assertEq(getPosition(WORKER).heldSince, START + 15, "after new work");
    }

    function test_AJobListsEachAccountOnceInTheOrderOfTheFirstClaims() public {
        closeRound(dropRecord(claim(RIVAL, 1)));
        claim(SUBMITTER, 2);
        claim(RIVAL, 1);
        claim(WORKER, 3);
        Position[] memory positions = lens.listJobPositions(jobId, 0, type(uint256).max);
        address[3] memory workers = [WORKER, RIVAL, SUBMITTER];
        assertEq(positions.length, 3, "accounts");
        for (uint256 i = 0; i < 3; ++i) {
            assertEq(keccak256(abi.encode(positions[i])), keccak256(abi.encode(getPosition(workers[i]))), "position");
        }
        positions = lens.listJobPositions(jobId, 1, 2);
        assertTrue(positions.length == 1 && positions[0].worker == RIVAL, "the second page");
        assertEq(lens.listJobPositions(jobId, 5, 9).length, 0, "a page past the end");
    }

    function _assertDoubts(uint256 falseUpdates, uint256 firstSuspectRound) private view {
        PayrollTotals memory payroll = getJob().payroll;
        assertEq(payroll.falseUpdates, falseUpdates, "false updates");
        assertEq(payroll.firstSuspectRound, firstSuspectRound, "the first suspect round");
    }
}

contract ReturnsTest is HeldPay {
    function test_ASlashReturnsHeldFrozenAndLaterPayButNotReleasedPay() public {
        settle(WORKER, 10, Outcome.Passed);
        closeRound(payRecord(lease, 26));
        settle(WORKER, 12, Outcome.Failed);
        slash(lease);
        closeRound(payRecord(lease, 2));
        settle(WORKER, 14, Outcome.Passed);
        assertSteps(WORKER, StepTotals(0, 10, 0, 0, 28));
        assertEq(balanceOf(verifier) - SLASH / 10, 19 * VERIFIER_PRICE, "each step earns the verifier's price once");
        endAndRefund();
        assertEq(vault.escrow(), 0, "escrow");
    }

    function test_ASlashCountsAsTheLastSettlementOnlyIfItReturnsPay() public {
        wait(5);
        slash(lease);
        assertEq(getJob().payroll.settledAt, START + 5, "with held pay");
        wait(5);
        slash(claim(RIVAL, 1));
        assertEq(getJob().payroll.settledAt, START + 5, "without any pay");
    }

    function test_ASlashLeavesThePayOfOtherJobsAlone() public {
        bytes32 first = jobId;
        jobId = post(defaultTerms());
        slash(claim(WORKER, 0));
        jobId = first;
        settle(WORKER, 10, Outcome.Passed);
        assertEq(balanceOf(WORKER), PAY, "pay");
    }

    function test_ARefundLeavesExactlyWhatHeldPayCanCost() public {
        endAndRefund();
        market.refundJob(jobId);
        assertEq(getJob().refund, BUDGET - WHOLE_COST, "refund");
        assertEq(market.listJobs(0, 9).length, 1, "still listed");
        settle(WORKER, 10, Outcome.Passed);
        assertEq(vault.escrow(), 0, "escrow");
        vm.expectEmit();
        emit IMarket.JobRefunded(jobId, 0, true);
        market.refundJob(jobId);
        assertEq(market.listJobs(0, 9).length, 0, "no longer listed");
    }

    function test_ARefundIsRepeatedAfterASlash() public {
        endAndRefund();
        slash(lease);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET - AUDIT_COST, "both refunds");
    }

    function test_OnlyTheOwnerResolvesAndOnlyAfterTheSlashablePeriod() public {
        remove(verifier);
        wait(SLASHABLE - 1);
        vm.expectPartialRevert(IMarket.TooEarlyToResolve.selector);
        resolveHeld(WORKER, true);
        wait(1);
        vm.expectPartialRevert(IMarket.NotOwner.selector);
        market.resolvePay(jobId, WORKER, false, true);
        vm.expectEmit();
        emit IMarket.PayResolved(jobId, WORKER, true, PAY);
        resolveHeld(WORKER, true);
        assertEq(balanceOf(WORKER), PAY, "pay");
        assertEq(balanceOf(COORDINATOR), PAY / 40, "coordinator");
        assertEq(balanceOf(verifier), 0, "the verifier earns nothing");
        assertEq(getJob().payroll.settledAt, START + SLASHABLE, "settled at");
        assertStake(WORKER, BONDED, 0);
        vm.expectPartialRevert(IMarket.NothingToResolve.selector);
        resolveHeld(WORKER, true);
    }

    function test_TheOwnerDecidesHeldAndFrozenPayApart() public {
        settle(WORKER, 4, Outcome.Failed);
        endAndRefund();
        wait(SLASHABLE);
        resolveFrozen(WORKER, true);
        assertSteps(WORKER, StepTotals(6, 4, 0, 0, 0));
        settle(WORKER, 1, Outcome.Failed);
        resolveHeld(WORKER, false);
        settle(WORKER, 5, Outcome.Passed);
        assertSteps(WORKER, StepTotals(0, 4, 1, 0, 5));
        resolveFrozen(WORKER, false);
        market.refundJob(jobId);
        assertEq(vault.escrow(), 0, "escrow");
    }

    function test_TheOwnerReturnsFrozenPay() public {
        settle(WORKER, 10, Outcome.Failed);
        endAndRefund();
        wait(SLASHABLE);
        resolveFrozen(WORKER, false);
        assertSteps(WORKER, StepTotals(0, 0, 0, 0, 10));
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET - AUDIT_COST, "both refunds");
    }
}
