// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Cheque, IJobEscrow} from "../interfaces/IJobEscrow.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice The whole money path once, until everybody has taken its money out and the contracts are empty.
contract MoneyPathTest is MarketFixture {
    function setUp() public {
        deploy();
    }

    function departs(address account) internal {
        uint256 all = bonded(account);
        vm.startPrank(account);
        uint256 id = vault.requestUnbond(all);
        if (credits(account) > 0) vault.withdrawCredits();
        vm.stopPrank();
        vm.warp(block.timestamp + 17);
        vm.prank(account);
        vault.withdraw(id);
    }

    function test_EverybodyGetsItsMoneyOutToTheBaseUnit() public {
        uint256 jobId = running();
        vm.warp(T0 + 50);
        bytes32 caseId = reported(accuse(jobId, 0, 0, 1), 11 ether + 1);
        vm.warp(T0 + 54);
        court.execute(caseId);
        join(3);
        claimSlot(jobId, 0, 3);
        vm.warp(T0 + 100);
        // Worker 1 was caught and is paid for its clean work; workers 2 and 3 for theirs; a seat's pay in odd units.
        Cheque memory c = Cheque(jobId, 4, 0, true, 0, new uint256[](4));
        (c.leaves[0], c.leaves[1]) = (leafOf(cold(1), 13 ether), leafOf(cold(2), 77 ether + 3));
        (c.leaves[2], c.leaves[3]) = (leafOf(cold(3), 30 ether), leafOf(cold(101), 7 ether + 7));
        uint128 total = 125 ether + 11;
        postRecord(c);
        vm.warp(T0 + 104);
        for (uint256 i = 0; i < 4; ++i) draw(c, i);
        market.settleJob(jobId);
        for (uint32 i = 0; i < 12; i += 3) if (held(jobId, i).account != address(0)) market.releaseSlot(jobId, i, held(jobId, i).nonce);
        for (uint8 i = 0; i < 3; ++i) court.settleBond(caseId, i);
        for (uint8 i = 0; i < 4; ++i) registry.releaseSeat(jobId, i);
        escrow.withdrawRefund(jobId);
        escrow.withdrawFees(treasury);
        uint256 fee = (uint256(total) * 200 + 9_999) / 10_000;
        eq(token.balanceOf(treasury), fee, "fee");
        eq(token.balanceOf(submitter), BUDGET - total - fee, "refund");
        eq(token.balanceOf(address(escrow)), 0, "escrow empty");
        for (uint256 i = 1; i <= 3; ++i) departs(cold(i));
        for (uint256 i = 101; i <= 104; ++i) departs(cold(i));
        vm.prank(treasury);
        vault.withdrawCredits();
        eq(token.balanceOf(address(vault)), 0, "vault empty");
        eq(token.balanceOf(cold(1)), STAKE - 50 ether + 11 ether + 1, "the offender lost its slash, kept clean pay");
        eq(token.balanceOf(cold(2)), STAKE + 77 ether + 3, "an honest worker");
        eq(token.balanceOf(cold(101)), STAKE + 5 ether + 7 ether + 7, "a seat");
        eq(token.balanceOf(treasury), fee + 35 ether, "the treasury");
    }

    /// @dev A node hashes 64 bytes and a leaf 32. So the children of a node, given as account and amount, prove nothing.
    function testFuzz_InnerNodeIsNoLeaf(uint64 a, uint64 b) public {
        uint256 jobId = running();
        vm.warp(T0 + 50);
        bytes32[] memory nodes = treeOf(postRecord(cheque(jobId, 1, a, b)));
        eq(escrow.leaf(jobId, cold(1), a), nodes[3], "a leaf is hashed twice");
        vm.warp(T0 + 52);
        vm.expectPartialRevert(IJobEscrow.WrongRecordState.selector);
        escrow.claim(jobId, 1, address(uint160(uint256(nodes[2]))), uint256(nodes[3]), new bytes32[](0));
    }
}
