// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Cheque, IJobEscrow} from "../interfaces/IJobEscrow.sol";
import {Credit, Debit, IStakeVault} from "../interfaces/IStakeVault.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice Sums are those of their parts after each step, and what was drawn once is not drawn again.
contract ConservationTest is MarketFixture {
    address internal controller;

    function setUp() public {
        deploy();
        controller = address(court);
        join(1);
    }

    function sums(uint256 bonded_, uint256 unbonding, uint256 credits_) internal view {
        (uint256 b, uint256 u, uint256 c) = vault.totals();
        eq(b, bonded_, "bonded");
        eq(u, unbonding, "unbonding");
        eq(c, credits_, "credits");
        eq(token.balanceOf(address(vault)), b + u + c, "the vault holds what it owes");
    }

    function slash(uint256 lockId, address to, uint256 amount) internal {
        Debit[] memory debits = new Debit[](1);
        debits[0] = Debit(lockId, amount);
        vm.prank(controller);
        vault.slash(debits, new Credit[](0), to);
    }

    function test_TheVaultsSumsFollowEveryStep() public {
        sums(STAKE, 0, 0);
        vm.startPrank(cold(1));
        uint256 id = vault.requestUnbond(100 ether);
        sums(900 ether, 100 ether, 0);
        vault.cancelUnbond(id);
        sums(STAKE, 0, 0);
        id = vault.requestUnbond(100 ether);
        vm.warp(T0 + 17);
        vault.withdraw(id);
        vm.stopPrank();
        sums(900 ether, 0, 0);
        vm.prank(controller);
        uint256 lockId = vault.lock(cold(1), 50 ether, 50 ether);
        slash(lockId, treasury, 10 ether);
        slash(lockId, treasury, 5 ether);
        sums(885 ether, 0, 15 ether);
        eq(credits(treasury), 15 ether, "both slashes");
        vm.prank(treasury);
        vault.withdrawCredits();
        sums(885 ether, 0, 0);
    }

    function test_CreditsAreDrawnOnce() public {
        vm.prank(controller);
        uint256 lockId = vault.lock(cold(1), 50 ether, 50 ether);
        slash(lockId, treasury, 10 ether);
        vm.startPrank(treasury);
        vault.withdrawCredits();
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.ZeroAmount.selector));
        vault.withdrawCredits();
        vm.stopPrank();
    }

    function test_CreditsAreHandedOverOnce() public {
        vm.prank(controller);
        uint256 lockId = vault.lock(cold(1), 50 ether, 50 ether);
        slash(lockId, treasury, 10 ether);
        vm.startPrank(treasury);
        vault.transferCredit(submitter, 4 ether);
        eq(credits(treasury), 6 ether, "less");
        eq(credits(submitter), 4 ether, "more");
        bytes memory refused = abi.encodeWithSelector(
            IStakeVault.InsufficientCredit.selector,
            treasury,
            6 ether + 1,
            6 ether
        );
        vm.expectRevert(refused);
        vault.transferCredit(submitter, 6 ether + 1);
        vault.transferCredit(treasury, 6 ether);
        vm.stopPrank();
        eq(credits(treasury), 6 ether, "to itself: nothing is made");
    }

    function test_OnlyControllersBan() public {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotController.selector, cold(2)));
        vm.prank(cold(2));
        vault.ban(cold(1));
    }

    function test_AnAccountIsNotItsOwnHotKey() public {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.SignerIsAccount.selector, cold(1)));
        vm.prank(cold(1));
        vault.registerSigner(cold(1), uint64(T0 + 1), "");
    }

    function test_AGrantWorksOnce() public {
        (address signer, uint64 deadline) = (hot(2), uint64(T0 + 10));
        bytes memory grant_ = signed(hotKey(2), vault.grantDigest(cold(1), signer, 1, deadline));
        vm.startPrank(cold(1));
        vault.registerSigner(signer, deadline, grant_);
        vault.revokeSigner();
        vm.expectPartialRevert(IStakeVault.BadGrantSignature.selector);
        vault.registerSigner(signer, deadline, grant_);
        vm.stopPrank();
    }

    function test_EveryClaimPaysWhatIsNewInItsRecord() public {
        uint256 jobId = running();
        uint256 drawn = 0;
        for (uint64 step = 1; step <= 3; ++step) {
            vm.warp(block.timestamp + 2);
            uint256 cumulative = uint256(step) * 7 ether;
            Cheque memory c = postRecord(cheque(jobId, step, cumulative, 1));
            vm.warp(block.timestamp + 2);
            drawn += draw(c, 0);
            eq(drawn, cumulative, "what the record says");
            eq(escrow.claimed(jobId, cold(1)), cumulative, "and the books");
        }
    }

    function test_FeesAreDrawnOnce() public {
        uint256 jobId = running();
        vm.warp(T0 + 50);
        postRecord(cheque(jobId, 1, 60 ether, 40 ether));
        finish(jobId, 2);
        vm.warp(T0 + 54);
        market.settleJob(jobId);
        eq(escrow.withdrawFees(treasury), 2 ether, "two per cent");
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.NothingToPay.selector));
        escrow.withdrawFees(treasury);
        eq(escrow.owed(), BUDGET - 2 ether, "the rest is still owed");
    }
}
