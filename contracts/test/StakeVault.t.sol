// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Credit, Debit, IStakeVault, LockState} from "../interfaces/IStakeVault.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";
import {MarketFixture} from "./MarketFixture.sol";

contract StakeVaultTest is MarketFixture {
    address internal controller;

    function setUp() public {
        deploy();
        controller = address(market);
        join(1);
    }

    function lockOf(uint256 amount) internal returns (uint256 lockId) {
        vm.prank(controller);
        return vault.lock(cold(1), amount, amount);
    }

    function slashes(uint256 lockId, uint256 amount, uint256 toSubmitter) internal {
        (Debit[] memory debits, Credit[] memory parts) = (new Debit[](1), new Credit[](1));
        (debits[0], parts[0]) = (Debit(lockId, amount), Credit(submitter, toSubmitter));
        vault.slash(debits, parts, treasury);
    }

    function test_DepositIsFree() public view {
        (uint256 all, uint256 locked_, uint256 free, , , ) = vault.stakeOf(cold(1));
        eq(all, STAKE, "bonded");
        eq(locked_, 0, "locked");
        eq(free, STAKE, "free");
    }

    function test_LockedStakeCannotBeUnbonded() public {
        lockOf(900 ether);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.InsufficientFreeStake.selector, cold(1), 101 ether, 100 ether));
        vm.prank(cold(1));
        vault.requestUnbond(101 ether);
    }

    function test_UnbondMaturesAtTheEdge() public {
        vm.prank(cold(1));
        uint256 id = vault.requestUnbond(400 ether);
        vm.warp(T0 + 16);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotMatured.selector, T0 + 17, T0 + 16));
        vm.prank(cold(1));
        vault.withdraw(id);
        vm.warp(T0 + 17);
        vm.prank(cold(1));
        eq(vault.withdraw(id), 400 ether, "paid");
        eq(token.balanceOf(cold(1)), 400 ether, "in the wallet");
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.UnknownUnbond.selector, cold(1), id));
        vm.prank(cold(1));
        vault.withdraw(id);
    }

    function test_UnbondCanBeCancelledOnce() public {
        vm.startPrank(cold(1));
        uint256 id = vault.requestUnbond(400 ether);
        vault.cancelUnbond(id);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.UnknownUnbond.selector, cold(1), id));
        vault.cancelUnbond(id);
        vm.stopPrank();
        eq(bonded(cold(1)), STAKE, "back");
    }

    function test_OnlyAControllerTouchesALock() public {
        uint256 lockId = lockOf(10 ether);
        bytes memory refused = abi.encodeWithSelector(IStakeVault.NotController.selector, address(this));
        vm.expectRevert(refused);
        vault.lock(cold(1), 1, 1);
        vm.expectRevert(refused);
        vault.hold(lockId);
        vm.expectRevert(refused);
        vault.unhold(lockId);
        vm.expectRevert(refused);
        vault.pledge(lockId, 1, 0);
        vm.expectRevert(refused);
        vault.unpledge(lockId, 0);
        vm.expectRevert(refused);
        vault.release(lockId);
        vm.expectRevert(refused);
        slashes(lockId, 1, 0);
        vm.expectRevert(refused);
        vault.ban(cold(1));
    }

    function test_APledgeFitsInTheLockAndNoSlashTakesIt() public {
        uint256 lockId = lockOf(10);
        vm.startPrank(controller);
        yes(vault.pledge(lockId, 3, 6), "the first");
        yes(!vault.pledge(lockId, 2, 6), "one too many");
        yes(vault.pledge(lockId, 1, 6), "to the last unit");
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.SlashExceedsLock.selector, lockId, 7, 6));
        slashes(lockId, 7, 0);
        slashes(lockId, 6, 0);
    }

    function test_NobodyGivesMoreCreditThanItHas() public {
        uint256 lockId = lockOf(10);
        vm.prank(controller);
        slashes(lockId, 10, 4);
        vm.startPrank(submitter);
        vault.transferCredit(cold(2), 3);
        eq(credits(cold(2)), 3, "given");
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.InsufficientCredit.selector, submitter, 2, 1));
        vault.transferCredit(cold(2), 2);
    }

    function test_ReleaseNeedsNoHoldAndNoPledge() public {
        uint256 lockId = lockOf(10 ether);
        vm.startPrank(controller);
        vault.hold(lockId);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.LockOnHold.selector, lockId, 1));
        vault.release(lockId);
        vault.unhold(lockId);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NoHold.selector, lockId));
        vault.unhold(lockId);
        vault.pledge(lockId, 1, 0);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.LockPledged.selector, lockId, 1));
        vault.release(lockId);
        vault.unpledge(lockId, 1);
        eq(vault.release(lockId), 10 ether, "released");
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.LockNotLive.selector, lockId));
        vault.release(lockId);
        vm.stopPrank();
        eq(locked(cold(1)), 0, "nothing locked");
    }

    function testFuzz_SlashIsWithinTheLockAndConserves(uint96 lockAmount, uint72 a, uint64 b) public {
        uint256 amount = 1 + (uint256(lockAmount) % STAKE);
        uint256 lockId = lockOf(amount);
        uint256 sum = uint256(a) + b;
        vm.startPrank(controller);
        if (sum > amount) {
            vm.expectRevert(abi.encodeWithSelector(IStakeVault.SlashExceedsLock.selector, lockId, sum, amount));
            slashes(lockId, sum, b);
        } else {
            slashes(lockId, sum, b);
            eq(credits(submitter), b, "credited");
            eq(credits(treasury), a, "the treasury gets the rest");
            eq(bonded(cold(1)), STAKE - sum, "bonded");
            eq(locked(cold(1)), amount - sum, "locked");
            eq(vault.release(lockId), amount - sum, "rest released");
        }
        vm.stopPrank();
        eq(uint8(vault.getLock(lockId).state), uint8(sum > amount ? LockState.Live : LockState.Released), "state");
    }

    function test_BannedCannotLockNorRegisterButCanLeave() public {
        vm.prank(controller);
        vault.ban(cold(1));
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(1)));
        vm.prank(controller);
        vault.lock(cold(1), 1 ether, 1 ether);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(1)));
        vm.prank(cold(1));
        vault.registerSigner(address(5), uint64(T0 + 1), "");
        vm.prank(cold(1));
        uint256 id = vault.requestUnbond(STAKE);
        vm.warp(T0 + 17);
        vm.prank(cold(1));
        eq(vault.withdraw(id), STAKE, "left");
    }

    function test_HotKeyNeedsProofOfPossession() public {
        uint64 deadline = uint64(T0 + 10);
        address signer = hot(2);
        bytes memory forged = signed(hotKey(3), vault.grantDigest(cold(1), signer, 1, deadline));
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.BadGrantSignature.selector, signer, hot(3)));
        vm.prank(cold(1));
        vault.registerSigner(signer, deadline, forged);
        bytes memory good = signed(hotKey(2), vault.grantDigest(cold(1), signer, 1, deadline));
        vm.warp(T0 + 10);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.GrantExpired.selector, T0 + 10, T0 + 10));
        vm.prank(cold(1));
        vault.registerSigner(signer, deadline, good);
        vm.warp(T0 + 9);
        vm.prank(cold(1));
        vault.registerSigner(signer, deadline, good);
        eq(vault.accountOf(signer), cold(1), "new key");
        eq(vault.accountOf(hot(1)), address(0), "old key");
        // The old key stays the account's own: nobody else can take it.
        bytes memory stolen = signed(hotKey(1), vault.grantDigest(cold(2), hot(1), 0, deadline));
        address old = hot(1);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.SignerTaken.selector, old, cold(1)));
        vm.prank(cold(2));
        vault.registerSigner(old, deadline, stolen);
        // Nor does an old grant work twice.
        vm.expectPartialRevert(IStakeVault.BadGrantSignature.selector);
        vm.prank(cold(1));
        vault.registerSigner(signer, deadline, good);
    }

    function test_RevokedKeyActsForNobody() public {
        vm.prank(cold(1));
        vault.revokeSigner();
        eq(vault.accountOf(hot(1)), address(0), "revoked");
        eq(vault.hotKeyOf(cold(1)), address(0), "none");
    }

    function test_AnAccountIsNotItsOwnHotKey() public {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.SignerIsAccount.selector, cold(1)));
        vm.prank(cold(1));
        vault.registerSigner(cold(1), uint64(T0 + 1), "");
    }

    function test_ControllersAreNamedOnce() public {
        vm.expectPartialRevert(bytes4(keccak256("AccessManagedUnauthorized(address)")));
        vm.prank(cold(1));
        vault.wire(cold(1), cold(1));
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.AlreadyWired.selector));
        vault.wire(cold(1), cold(1));
    }
}

/// @notice A hot key locks and loses no more than its account allows. Worker 1 has 100 locked in the job.
contract HotKeyLimitsTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function limits(uint256 id, uint256 perJob, uint256 total) internal {
        vm.prank(cold(id));
        vault.setLimits(uint128(perJob), uint128(total));
    }

    function overJobLimit(uint256 id, uint256 needed, uint256 limit) internal {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.JobLimitExceeded.selector, cold(id), needed, limit));
    }

    function overTotalLimit(uint256 id, uint256 needed, uint256 limit) internal {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.TotalLimitExceeded.selector, cold(id), needed, limit));
    }

    function test_LimitsBeginAtZeroAndTheHotKeyCannotRaiseThem() public {
        stake(cold(3), STAKE);
        bytes memory consent = signed(hotKey(3), vault.grantDigest(cold(3), hot(3), 0, uint64(T0 + 1)));
        vm.prank(cold(3));
        vault.registerSigner(hot(3), uint64(T0 + 1), consent);
        vm.prank(hot(3));
        vault.setLimits(type(uint128).max, type(uint128).max);
        overJobLimit(3, SLOT_STAKE, 0);
        claimSlot(jobId, 6, 3);
    }

    function test_TheJobLimitCountsAllLocksOfOneJob() public {
        limits(1, 200 ether - 1, STAKE);
        overJobLimit(1, 200 ether, 200 ether - 1);
        claimSlot(jobId, 6, 1);
        claimSlot(post(), 0, 1);
        limits(1, 200 ether, STAKE);
        claimSlot(jobId, 6, 1);
        overJobLimit(1, 200 ether + COMPLAINT_BOND, 200 ether);
        complainBy(hot(1), accuse(jobId, 3, 0, 1));
    }

    function test_TheTotalLimitCountsAllJobs() public {
        uint256 other = post();
        limits(1, STAKE, 200 ether - 1);
        overTotalLimit(1, 200 ether, 200 ether - 1);
        claimSlot(other, 0, 1);
        limits(1, STAKE, 200 ether);
        claimSlot(other, 0, 1);
    }

    function test_ASeatCountsWithItsReserve() public {
        uint256 other = post();
        limits(1, SEAT_LOCK - 1, STAKE);
        vm.warp(T0 + 1);
        vm.startPrank(hot(1));
        registry.applySeat(other);
        vm.warp(T0 + 3);
        overJobLimit(1, SEAT_LOCK, SEAT_LOCK - 1);
        registry.takeSeat(other);
    }

    function test_AReleasedLockMakesRoomAgain() public {
        limits(1, SLOT_STAKE, SLOT_STAKE);
        vm.prank(hot(1));
        market.exitSlot(jobId, 0);
        vm.warp(T0 + 5);
        market.releaseSlot(jobId, 0, 0);
        claimSlot(jobId, 6, 1);
        eq(locked(cold(1)), SLOT_STAKE, "the new lock");
    }

    function test_ALostBondCountsAgainstBothLimits() public {
        uint256 other = post();
        limits(1, 200 ether, 200 ether);
        decided(complainBy(hot(1), accuse(jobId, 3, 0, 1)), Ruling.Overturned);
        overJobLimit(1, 200 ether + COMPLAINT_BOND, 200 ether);
        claimSlot(jobId, 6, 1);
        overTotalLimit(1, 200 ether, 200 ether - COMPLAINT_BOND);
        claimSlot(other, 0, 1);
    }

    function test_AnAccountWithoutAHotKeyNeedsNoLimits() public {
        stake(submitter, COMPLAINT_BOND);
        complainBy(submitter, a);
        eq(locked(submitter), COMPLAINT_BOND, "its bond");
    }
}
