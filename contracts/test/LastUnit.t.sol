// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobEscrow} from "../interfaces/IJobEscrow.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice No base unit of a budget stays in the escrow for good: what accounts cannot or do not draw is the submitter's.
contract LastUnitTest is MarketFixture {
    uint256 internal constant PERIOD = 180 days;
    uint256 internal jobId;
    uint256 internal endedAt;

    function setUp() public {
        deploy();
        jobId = running();
        vm.warp(T0 + 50);
        postRecord(cheque(jobId, 1, 60 ether, 40 ether));
    }

    function closes() internal {
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(block.timestamp + 4);
    }

    /// @dev Settled, and the refund drawn that is due at once.
    function settles() internal {
        endedAt = block.timestamp;
        market.settleJob(jobId);
        eq(escrow.claimsUntil(jobId), endedAt + PERIOD, "kept until");
        escrow.withdrawRefund(jobId);
        nothingMore();
    }

    function nothingMore() internal {
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.NothingToPay.selector));
        escrow.withdrawRefund(jobId);
    }

    function claims(uint256 id) internal returns (uint256) {
        return draw(cheque(jobId, 1, 60 ether, 40 ether), id - 1);
    }

    /// @dev The books add up to the budget, and nothing is left.
    function empty(uint256 paid, uint256 fee) internal {
        escrow.withdrawFees(treasury);
        (uint256 budget, uint256 said, uint256 drawn, uint256 charged, uint256 refund, uint256 refunded, ) = escrow
            .jobMoney(jobId);
        eq(said, paid, "paid");
        eq(drawn, paid, "all of it drawn");
        eq(charged, fee, "the fee is that of the division");
        eq(refunded, refund, "refunded");
        eq(paid + fee + refund, budget, "to the base unit");
        eq(token.balanceOf(submitter), refund, "the submitter");
        eq(token.balanceOf(address(escrow)), 0, "the escrow is empty");
        eq(escrow.owed(), 0, "and owes nothing");
    }

    function test_WhatNobodyDrawsGoesBackAtTheEdge() public {
        eq(escrow.claimsUntil(jobId), 0, "the job goes on");
        closes();
        settles();
        claims(2);
        vm.warp(endedAt + PERIOD - 1);
        nothingMore();
        vm.warp(endedAt + PERIOD);
        eq(escrow.withdrawRefund(jobId), 60 ether, "the leaf of worker 1");
        nothingMore();
        empty(40 ether, 2 ether);
    }

    /// @dev The convict's leaf is shown only after the job has settled.
    function test_WhatAConvictCannotDrawGoesBack() public {
        convicted(jobId, 0, 0, 1);
        closes();
        settles();
        eq(claims(1), 0, "the convict keeps nothing");
        eq(escrow.withdrawRefund(jobId), 60 ether, "its leaf");
        claims(1);
        nothingMore();
        eq(claims(2), 40 ether, "the other");
        empty(40 ether, 2 ether);
    }

    function test_PayWaitsUntilTheSubmitterAsksForIt() public {
        closes();
        settles();
        vm.warp(endedAt + PERIOD);
        eq(claims(1), 60 ether, "late, but nobody has asked");
        (, uint256 paid, , , , , ) = escrow.jobMoney(jobId);
        eq(paid, 60 ether, "what else was promised is the submitter's");
        escrow.withdrawRefund(jobId);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.TotalExceeded.selector, 100 ether, 140 ether));
        claims(2);
        empty(60 ether, 2 ether);
    }
}
