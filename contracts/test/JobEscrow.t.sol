// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Cheque, IJobEscrow, Record, RecordState} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobState} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {MarketFixture} from "./MarketFixture.sol";

contract JobEscrowTest is MarketFixture {
    uint256 internal jobId;

    function setUp() public {
        deploy();
        jobId = running();
        vm.warp(T0 + 50); // 500 may have been promised by then
    }

    function test_ClaimPaysTheDifferenceOnce() public {
        Cheque memory first = postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        vm.warp(T0 + 52);
        eq(draw(first, 0), 60 ether, "first");
        eq(draw(first, 0), 0, "repeat pays nothing");
        Cheque memory second = postRecord(cheque(jobId, 2, 75 ether, 40 ether));
        vm.warp(T0 + 54);
        vm.expectEmit();
        emit IJobEscrow.PayClaimed(jobId, cold(1), 15 ether, 75 ether);
        eq(draw(second, 0), 15 ether, "the rest");
        eq(draw(first, 0), 0, "an older leaf pays nothing more");
        eq(draw(first, 1), 40 ether, "an older record still pays");
        eq(draw(second, 1), 0, "but not twice");
        eq(token.balanceOf(cold(1)), 75 ether, "worker 1");
        eq(token.balanceOf(cold(2)), 40 ether, "worker 2");
    }

    function test_RecordIsActiveAtTheEdge() public {
        Cheque memory c = postRecord(cheque(jobId, 1, 1, 2));
        vm.warp(T0 + 51);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.WrongRecordState.selector, idOf(c), RecordState.Waiting, T0 + 52));
        draw(c, 0);
        vm.warp(T0 + 52);
        eq(draw(c, 0), 1, "paid");
    }

    function isUnknown(Cheque memory c) internal {
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.WrongRecordState.selector, idOf(c), RecordState.None, 0));
        draw(c, 0);
    }

    function test_WrongLeavesAreRefused() public {
        postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        vm.warp(T0 + 52);
        isUnknown(cheque(jobId, 1, 61 ether, 40 ether));
        isUnknown(cheque(jobId, 1, cold(3), 60 ether, cold(2), 40 ether));
        isUnknown(cheque(jobId, 2, 60 ether, 40 ether));
        isUnknown(cheque(jobId + 1, 1, 60 ether, 40 ether));
    }

    function testFuzz_EveryLeafOfAnyTreeIsPaid(uint8 size, uint256 seed) public {
        Cheque memory c = Cheque(jobId, 7, 1, false, bytes32(seed), new uint256[](1 + (size % 17)));
        for (uint256 i = 0; i < c.leaves.length; ++i) c.leaves[i] = leafOf(cold(i), uint64(seed >> i));
        vm.expectEmit();
        emit IJobEscrow.RecordPosted(jobId, idOf(c), 7, digestOf(c), 7, uint64(T0 + 52), c.leaves);
        postRecord(c);
        vm.warp(T0 + 52);
        for (uint256 i = 0; i < c.leaves.length; ++i) eq(draw(c, i), uint64(seed >> i), "its leaf");
        (, uint256 paid, uint256 drawn, , , , ) = escrow.jobMoney(jobId);
        eq(paid, drawn, "the total is the sum of the leaves");
    }

    function test_AnAccountHasOneLeaf() public {
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.LeavesNotAscending.selector, cold(1), cold(1)));
        postRecord(cheque(jobId, 1, cold(1), 1, cold(1), 2));
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.LeavesNotAscending.selector, cold(2), cold(1)));
        postRecord(cheque(jobId, 1, cold(2), 1, cold(1), 2));
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.LeavesNotAscending.selector, 0, 0));
        postRecord(cheque(jobId, 1, address(0), 1, cold(1), 2));
    }

    /// @dev Two records contradict each other. A larger one that still waits adds nothing.
    function test_LeavesBeyondTheTotalAreNotPaid() public {
        Cheque memory first = postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        Cheque memory second = postRecord(cheque(jobId, 2, 60 ether - 1, 40 ether + 1));
        vm.warp(T0 + 52);
        postRecord(cheque(jobId, 3, 100 ether, 100 ether));
        draw(first, 0);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.TotalExceeded.selector, 100 ether, 100 ether + 1));
        draw(second, 1);
        eq(draw(first, 1), 40 ether, "up to the total");
    }

    function test_TotalIsBoundByPaceAndBudget() public {
        vm.warp(T0 + 10); // 2 x 600 x 10 / 120 = 100
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RateExceeded.selector, 100 ether, 100 ether + 1));
        postRecord(cheque(jobId, 1, 100 ether, 1));
        postRecord(cheque(jobId, 1, 100 ether, 0));
        vm.warp(T0 + 102);
        uint256 most = (uint256(BUDGET) * 10_000) / 10_200; // the budget less the fee
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RateExceeded.selector, most, most + 1));
        postRecord(cheque(jobId, 2, most, 1));
        postRecord(cheque(jobId, 2, most, 0));
    }

    function test_SignaturesCoverEveryMemberOfARecord() public {
        uint256 other = post();
        for (uint256 i = 101; i <= 104; ++i) seat(other, i);
        bytes[] memory signatures = seatSigns(digestOf(cheque(jobId, 1, 1, 2)), quorum());
        for (uint256 i = 0; i < 7; ++i) {
            Cheque memory c = cheque(jobId, 1, 1, 2);
            if (i == 0) c.jobId = other;
            else if (i == 1) c.step = 2;
            else if (i == 2) c.round = 1;
            else if (i == 3) c.last = true;
            else if (i == 4) c.rest = 0;
            else if (i == 5) c = cheque(jobId, 1, 2, 1);
            else vm.chainId(5);
            vm.expectPartialRevert(ISeatRegistry.BadSeatSignature.selector);
            escrow.postRecord(c, quorum(), signatures);
        }
    }

    function test_ARecordIsPostedAgainOnlyWithMoreSigners() public {
        Cheque memory c = postRecord(cheque(jobId, 1, 1, 2));
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RecordKnown.selector, idOf(c)));
        postRecord(c);
        vm.warp(T0 + 51);
        postRecord(c, seatsOf(14));
        (Record memory record, ) = escrow.getRecord(idOf(c));
        eq(record.signers, 15, "all four seats");
        eq(record.activeAt, T0 + 52, "its window does not begin again");
    }

    /// @dev Else a record that is posted in the last second of the evidence tail could hide a signer for good.
    function test_SignersAreAddedAfterTheEvidenceTail() public {
        finish(jobId, 2);
        vm.warp(T0 + 53);
        Cheque memory c = postRecord(cheque(jobId, 1, 1, 2));
        vm.warp(T0 + 54);
        postRecord(c, seatsOf(15));
        (Record memory record, ) = escrow.getRecord(idOf(c));
        eq(record.signers, 15, "all four seats");
    }

    function test_RecordsEndWithTheEvidenceTail() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(T0 + 53);
        postRecord(cheque(jobId, 1, 1, 2));
        vm.warp(T0 + 54);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 54, T0 + 54));
        postRecord(cheque(jobId, 2, 1, 2));
        vm.warp(T0 + 55);
        market.settleJob(jobId);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongJobState.selector, jobId, JobState.Settled));
        postRecord(cheque(jobId, 2, 1, 2));
    }

    /// @dev Posts a last record that pays. The job settles one evidence tail after T0 + 50.
    function endsEarly() internal {
        Cheque memory c = cheque(jobId, 1, 1, 2);
        c.last = true;
        postRecord(c);
        eq(market.getJob(jobId).closingAt, T0 + 50, "start of the evidence tail");
        vm.warp(T0 + 54);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), 0, "the seat's stake is free");
        eq(draw(c, 0) + draw(c, 1), 3, "the finished steps are paid");
    }

    function test_ALastRecordEndsAnActiveJobEarly() public {
        yes(T0 + 54 < market.getJob(jobId).activeAt + market.getJob(jobId).plannedSeconds, "before the planned end");
        endsEarly();
    }

    function test_ALastRecordDoesNotRestartTheTailOfAClosingJob() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(T0 + 52); // its objection window ends with the tail
        endsEarly();
    }

    function test_SettleWaitsForTheLastRecord() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(T0 + 53);
        postRecord(cheque(jobId, 1, 1, 2));
        vm.warp(T0 + 54);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RecordsWaiting.selector, T0 + 55, T0 + 54));
        market.settleJob(jobId);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.NothingToPay.selector));
        escrow.withdrawRefund(jobId);
    }

    function testFuzz_BudgetIsPaidPlusFeePlusRefund(uint128 total, uint128 share) public {
        vm.warp(T0 + 200);
        uint256 limit = escrow.allowance(jobId);
        total = uint128(total % (limit + 1));
        uint256 a = total == 0 ? 0 : share % total;
        Cheque memory c = postRecord(cheque(jobId, 1, a, total - a));
        finish(jobId, 2);
        vm.warp(T0 + 204);
        market.settleJob(jobId);
        (uint256 budget, uint256 paid, , uint256 fee, uint256 refund, , bool settled) = escrow.jobMoney(jobId);
        yes(settled, "settled");
        eq(budget, paid + fee + refund, "to the base unit");
        eq(budget, BUDGET, "the whole budget");
        eq(fee, (uint256(total) * 200 + 9_999) / 10_000, "fee, rounded up");
        draw(c, 0);
        draw(c, 1);
        if (refund > 0) escrow.withdrawRefund(jobId);
        if (fee > 0) escrow.withdrawFees(treasury);
        eq(token.balanceOf(address(escrow)), 0, "nothing stays");
        eq(escrow.owed(), 0, "nothing owed");
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.NothingToPay.selector));
        escrow.withdrawFees(treasury);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.NothingToPay.selector));
        escrow.withdrawRefund(jobId);
    }

    function test_OnlyTheMarketMovesBudgets() public {
        bytes memory refused = abi.encodeWithSelector(IJobEscrow.NotMarket.selector, address(this));
        vm.expectRevert(refused);
        escrow.fund(jobId);
        vm.expectRevert(refused);
        escrow.settle(jobId);
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Active), "untouched");
    }

    function test_OnlyTheCourtCapsPayAndHoldsRecords() public {
        bytes memory refused = abi.encodeWithSelector(IJobEscrow.NotCourt.selector, address(this));
        vm.expectRevert(refused);
        escrow.capPay(jobId, cold(1), 0);
        vm.expectRevert(refused);
        escrow.endCap(jobId, cold(1), true);
        vm.expectRevert(refused);
        escrow.holdRecords(jobId, 0);
        vm.expectRevert(refused);
        escrow.releaseRecords(jobId, 0);
        vm.expectRevert(refused);
        escrow.seatSlashed(jobId);
    }
}
