// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IAccessManaged} from "@openzeppelin/contracts/access/manager/IAccessManaged.sol";
import {IAccessManager} from "@openzeppelin/contracts/access/manager/IAccessManager.sol";
import {MarketAccess} from "../MarketAccess.sol";
import {IMarketAccess} from "../interfaces/IMarketAccess.sol";
import {PAY_AREA} from "../interfaces/IMarketClock.sol";
import {IMarketParams, Params} from "../interfaces/IMarketParams.sol";
import {Credit, Debit, IStakeVault} from "../interfaces/IStakeVault.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice What the governor can do, and when; what the guardian can stop; how much can be slashed at a time.
contract GovernanceTest is MarketFixture {
    uint64 internal constant ADMIN = 0;
    bytes internal newSet;

    function setUp() public {
        deploy();
        Params memory p = localParams();
        p.feeBps = 300;
        newSet = abi.encodeCall(params.add, (p));
        access.renounceRole(ADMIN, address(this));
    }

    function schedules(address target, bytes memory data) internal {
        vm.prank(GOVERNOR);
        access.schedule(target, data, 0);
    }

    function notReady(address target, bytes memory data) internal pure returns (bytes memory) {
        bytes32 id = keccak256(abi.encode(GOVERNOR, target, data));
        return abi.encodeWithSelector(IAccessManager.AccessManagerNotReady.selector, id);
    }

    function test_AfterTheSetUpTheDeployerIsNobody() public {
        Params memory p = localParams();
        vm.expectRevert(abi.encodeWithSelector(IAccessManaged.AccessManagedUnauthorized.selector, address(this)));
        params.add(p);
        vm.expectRevert(
            abi.encodeWithSelector(IAccessManager.AccessManagerUnauthorizedAccount.selector, address(this), ADMIN)
        );
        access.grantRole(ADMIN, address(this), 0);
        vm.expectRevert(
            abi.encodeWithSelector(IAccessManager.AccessManagerUnauthorizedAccount.selector, GOVERNOR, ADMIN)
        );
        vm.prank(GOVERNOR);
        access.setTargetClosed(address(vault), true);
    }

    function test_OnlyTheDeployerIsEverAdmin() public {
        yes(access.isWired(), "the deployer renounced");
        MarketAccess fresh = MarketAccess(deployCode("MarketAccess", abi.encode(this, GOVERNOR, GUARDIAN, NOTICE, LONGEST_PAUSE)));
        yes(!fresh.isWired(), "not yet");
        vm.expectRevert(abi.encodeWithSelector(IAccessManager.AccessManagerLockedRole.selector, ADMIN));
        fresh.grantRole(ADMIN, cold(1), 0);
    }

    function test_AParameterSetWaitsForTheNotice() public {
        Params memory p = localParams();
        vm.expectPartialRevert(IAccessManager.AccessManagerNotScheduled.selector);
        vm.prank(GOVERNOR);
        params.add(p);
        schedules(address(params), newSet);
        vm.warp(T0 + NOTICE - 1);
        vm.expectRevert(notReady(address(params), newSet));
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
        vm.warp(T0 + NOTICE);
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
        eq(params.get(2).feeBps, 300, "added");
        eq(params.get(1).feeBps, 200, "the old one stays");
    }

    function test_NotEvenTheGovernorAddsAController() public {
        bytes memory data = abi.encodeCall(vault.wire, (GOVERNOR, GOVERNOR));
        schedules(address(vault), data);
        vm.warp(T0 + NOTICE);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.AlreadyWired.selector));
        vm.prank(GOVERNOR);
        access.execute(address(vault), data);
    }

    function test_APauseMakesTheNoticeLonger() public {
        schedules(address(params), newSet);
        vm.prank(GUARDIAN);
        access.pause(PAY_AREA, 100);
        vm.warp(T0 + NOTICE + 99);
        vm.expectRevert(notReady(address(params), newSet));
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
        vm.warp(T0 + NOTICE + 100);
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
    }

    /// @dev With as many pauses as there can be, the notice of 1,000 s takes 2,200.
    function test_AnOperationOutlivesThePausesOfItsNotice() public {
        schedules(address(params), newSet);
        for (uint256 i = 0; i < 4; ++i) {
            vm.warp(T0 + 2 * LONGEST_PAUSE * i);
            vm.prank(GUARDIAN);
            access.pause(PAY_AREA, LONGEST_PAUSE);
        }
        vm.warp(T0 + 2_199);
        vm.expectRevert(notReady(address(params), newSet));
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
        vm.warp(T0 + 2_199 + 1 weeks);
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
    }

    function test_TheGuardianCancelsAllButItsOwnRemoval() public {
        schedules(address(params), newSet);
        vm.expectPartialRevert(IAccessManager.AccessManagerUnauthorizedCancel.selector);
        vm.prank(cold(1));
        access.cancel(GOVERNOR, address(params), newSet);
        vm.prank(GUARDIAN);
        access.cancel(GOVERNOR, address(params), newSet);

        bytes memory another = abi.encodeCall(access.grantRole, (access.GOVERNOR(), cold(9), NOTICE));
        schedules(address(access), another);
        vm.prank(GUARDIAN);
        access.cancel(GOVERNOR, address(access), another);

        bytes memory removal = abi.encodeCall(access.revokeRole, (access.GUARDIAN(), GUARDIAN));
        schedules(address(access), removal);
        vm.expectPartialRevert(IAccessManager.AccessManagerUnauthorizedCancel.selector);
        vm.prank(GUARDIAN);
        access.cancel(GOVERNOR, address(access), removal);
        vm.warp(T0 + NOTICE);
        vm.prank(GOVERNOR);
        access.execute(address(access), removal);
        (bool member, ) = access.hasRole(access.GUARDIAN(), GUARDIAN);
        yes(!member, "removed");
    }

    function test_AGovernorTakesBackWhatItScheduled() public {
        schedules(address(params), newSet);
        vm.prank(GOVERNOR);
        access.cancel(GOVERNOR, address(params), newSet);
        vm.warp(T0 + NOTICE);
        vm.expectPartialRevert(IAccessManager.AccessManagerNotScheduled.selector);
        vm.prank(GOVERNOR);
        access.execute(address(params), newSet);
    }

    function test_NoGovernorGetsLessNotice() public {
        uint64 role = access.GOVERNOR();
        bytes memory hasty = abi.encodeCall(access.grantRole, (role, cold(9), NOTICE - 1));
        schedules(address(access), hasty);
        vm.warp(T0 + NOTICE);
        vm.expectRevert(abi.encodeWithSelector(IMarketAccess.NoticeTooShort.selector, NOTICE, NOTICE - 1));
        vm.prank(GOVERNOR);
        access.execute(address(access), hasty);
    }

    function test_NoSetAsksForMoreUnbondingThanTheNotice() public {
        Params memory p = localParams();
        p.unbonding = 400 days;
        params.requireBounds(p);
        p.unbonding += 1;
        vm.expectPartialRevert(IMarketParams.OutOfBounds.selector);
        params.requireBounds(p);
    }

    /// @dev Invariant 33, and: whoever dislikes a set can have left before it comes.
    function testFuzz_WhatIsTakenKeepsTheTimes(uint32[6] calldata times) public view {
        Params memory p = localParams();
        (p.evidenceTail, p.standstill, p.appeal) = (times[0] % 400, times[1] % 400, times[2] % 400);
        (p.arbitration, p.margin, p.unbonding) = (times[3] % 400, times[4] % 100, times[5] % 1_500);
        bool taken = false;
        try params.requireBounds(p) {
            taken = true;
        } catch {}
        uint256 needed = uint256(p.evidenceTail) + p.appeal + p.arbitration + p.margin;
        bool positive = p.evidenceTail > 0 && p.standstill > 0 && p.appeal > 0 && p.arbitration > 0 && p.margin > 0;
        yes(taken == (positive && needed <= p.unbonding && p.unbonding <= params.maxUnbonding()), "taken iff the times hold");
    }
}

/// @notice The vault lets a tenth of all bonded stake be slashed in 100 seconds. This contract is its controller.
contract SlashRateTest is MarketFixture {
    IStakeVault internal v;
    uint256[4] internal locks;

    function setUp() public {
        deploy();
        v = IStakeVault(deployCode("StakeVault", abi.encode(access, token, params, 1_000, 100)));
        v.wire(address(this), address(court));
        for (uint256 i = 0; i < 4; ++i) {
            token.faucet(cold(i), 250 ether);
            vm.startPrank(cold(i));
            token.approve(address(v), 250 ether);
            v.deposit(250 ether);
            vm.stopPrank();
            locks[i] = v.lock(cold(i), 250 ether, 250 ether);
        }
    }

    function slashes(uint256 i, uint256 amount) internal {
        Debit[] memory debits = new Debit[](1);
        debits[0] = Debit(locks[i], amount);
        v.slash(debits, new Credit[](0), treasury);
    }

    function refused(uint256 amount, uint256 from) internal {
        vm.expectRevert(
            abi.encodeWithSelector(IStakeVault.SlashRateExceeded.selector, amount, from, block.timestamp)
        );
    }

    function test_WhatIsTooMuchNowIsPossibleLater() public {
        slashes(0, 50 ether); // half of the bucket
        slashes(1, 47.5 ether); // half of what it is now
        refused(10 ether, T0 + 11); // 10 of 902.5: 11 seconds
        slashes(2, 10 ether);
        vm.warp(T0 + 10);
        refused(10 ether, T0 + 11);
        slashes(2, 10 ether);
        vm.warp(T0 + 11);
        slashes(2, 10 ether);
        eq(v.getLock(locks[2]).amount, 240 ether, "whole, never a part");
    }

    function test_ASlashAboveTheShareWaitsForAnEmptyBucketOnly() public {
        slashes(0, 250 ether);
        refused(250 ether, T0 + 100);
        slashes(1, 250 ether);
        vm.warp(T0 + 100);
        slashes(1, 250 ether);
    }

    function test_ASlashOfNothingPassesInAnEmptyVault() public {
        for (uint256 i = 0; i < 4; ++i) {
            vm.warp(T0 + 100 * i);
            slashes(i, 250 ether);
        }
        slashes(0, 0);
        (uint256 all, , ) = v.totals();
        eq(all, 0, "nothing is bonded");
    }

    function test_AShareOutOfBoundsIsRefused() public {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.BadSlashRate.selector, 0, 100));
        deployCode("StakeVault", abi.encode(access, token, params, 0, 100));
    }
}
