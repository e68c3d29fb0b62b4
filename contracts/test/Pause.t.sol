// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ActiveClock} from "../ActiveClock.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {ALL_AREAS, IMarketClock, PAY_AREA, STAKE_AREA} from "../interfaces/IMarketClock.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {CaseState, IViolationCourt} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Tells what reading the time costs a contract.
contract Reader is ActiveClock {
    constructor(address clock) ActiveClock(clock) {}

    function cost() external view returns (uint256 used) {
        _now();
        used = gasleft();
        _now();
        used -= gasleft();
    }
}

/// @notice A pause stops the clock and what it closes, ends by itself, and moves every deadline by the same span.
contract PauseTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function pause(uint8 areas, uint32 duration) internal {
        vm.prank(GUARDIAN);
        access.pause(areas, duration);
    }

    function closed(uint8 area, uint256 until) internal pure returns (bytes memory) {
        return abi.encodeWithSelector(IMarketClock.AreaPaused.selector, area, until);
    }

    // --- the clock

    /// @dev It is read several times in every transaction.
    function test_ReadingTheTimeAgainIsCheap() public {
        uint256 used = new Reader(address(access)).cost();
        if (used > 800) revert NotEqual("gas of a second look at the clock", used, 800);
    }

    function test_TimeStandsStillAndGoesOnByItself() public {
        eq(access.activeTime(), T0, "before any pause");
        pause(STAKE_AREA, 100);
        vm.warp(T0 + 99);
        eq(access.activeTime(), T0, "paused");
        (uint8 areas, uint64 until, uint64 behind) = access.pauseState();
        eq(areas, STAKE_AREA, "areas");
        eq(until, T0 + 100, "until");
        eq(behind, 99, "behind");
        vm.warp(T0 + 100);
        eq(access.activeTime(), T0, "the first second after it");
        vm.warp(T0 + 107);
        eq(access.activeTime(), T0 + 7, "after it");
        (areas, until, behind) = access.pauseState();
        eq(areas, 0, "open again");
        eq(behind, 100, "behind for ever");
    }

    function test_APauseIsNotRenewedAtOnce() public {
        pause(STAKE_AREA, 100);
        vm.warp(T0 + 199);
        vm.expectRevert(abi.encodeWithSelector(IMarketClock.PauseTooSoon.selector, T0 + 200, T0 + 199));
        vm.prank(GUARDIAN);
        access.pause(STAKE_AREA, 1);
        vm.warp(T0 + 200);
        pause(STAKE_AREA, 100);
        vm.warp(T0 + 210);
        vm.prank(GUARDIAN);
        access.unpause();
        eq(access.activeTime(), T0 + 100, "two pauses");
        vm.warp(T0 + 220);
        eq(access.activeTime(), T0 + 110, "ended early");
        pause(STAKE_AREA, 100); // as long after it as it was
    }

    function test_APauseIsBoundedAndOnlyGrowsInAreas() public {
        vm.expectRevert(abi.encodeWithSelector(IMarketClock.PauseTooLong.selector, LONGEST_PAUSE, LONGEST_PAUSE + 1));
        vm.prank(GUARDIAN);
        access.pause(STAKE_AREA, LONGEST_PAUSE + 1);
        vm.expectRevert(abi.encodeWithSelector(IMarketClock.UnknownAreas.selector, ALL_AREAS + 1));
        vm.prank(GUARDIAN);
        access.pause(ALL_AREAS + 1, 1);
        pause(STAKE_AREA, 10);
        vm.warp(T0 + 9);
        pause(PAY_AREA, LONGEST_PAUSE);
        (uint8 areas, uint64 until, ) = access.pauseState();
        eq(areas, ALL_AREAS, "both");
        eq(until, T0 + 10, "no longer than it was");
    }

    function test_ThereArePausesAndTheyEnd() public {
        uint32[2] memory wrong = [uint32(0), 14 days + 1];
        for (uint256 i = 0; i < 2; ++i) {
            vm.expectRevert(abi.encodeWithSelector(IMarketClock.PauseTooLong.selector, 14 days, wrong[i]));
            deployCode("MarketAccess", abi.encode(this, GOVERNOR, GUARDIAN, NOTICE, wrong[i]));
        }
    }

    function test_OnlyAGuardianPauses() public {
        address[3] memory others = [address(this), GOVERNOR, cold(1)];
        for (uint256 i = 0; i < 3; ++i) {
            vm.expectRevert(abi.encodeWithSelector(IMarketClock.NotGuardian.selector, others[i]));
            vm.prank(others[i]);
            access.pause(ALL_AREAS, 1);
        }
        vm.expectRevert(abi.encodeWithSelector(IMarketClock.NotPaused.selector));
        vm.prank(GUARDIAN);
        access.unpause();
    }

    /// @dev However a guardian goes about it, at most every other second is lost, but for one pause.
    function testFuzz_HalfOfTheTimeIsOpen(uint16[12] calldata waits, uint16[12] calldata lengths) public {
        uint256 last = access.activeTime();
        for (uint256 i = 0; i < 12; ++i) {
            vm.warp(block.timestamp + (waits[i] % 400));
            vm.prank(GUARDIAN);
            try access.pause(STAKE_AREA, 1 + (lengths[i] % LONGEST_PAUSE)) {} catch {}
            uint256 active = access.activeTime();
            yes(active >= last, "time never runs backwards");
            last = active;
            yes(2 * (active - T0) + LONGEST_PAUSE >= block.timestamp - T0, "half of the time is open");
        }
    }

    // --- deadlines

    /// @dev Invariant 22: whenever the pause comes and however long it is, an appeal is possible until the same active second.
    function testFuzz_EveryDeadlineMovesByThePause(uint8 moment, uint16 length) public {
        uint256 begins = moment % 4; // within the window of appeal
        uint32 lasts = 1 + (length % LONGEST_PAUSE);
        bytes32 caseId = quorate(a);
        vm.prank(cold(2));
        uint256 id = vault.requestUnbond(1 ether);
        (, uint64 maturesAt) = vault.getUnbond(cold(2), id);
        eq(court.getCase(caseId).appealUntil, T0 + 4, "the window of appeal");

        vm.warp(T0 + begins);
        pause(PAY_AREA, lasts);
        vm.warp(T0 + 3 + lasts);
        isState(caseId, CaseState.Appealable);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.TooEarly.selector, T0 + 4, T0 + 3));
        court.execute(caseId);
        vm.warp(T0 + 4 + lasts);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Upheld));
        vm.prank(cold(APPELLANT));
        court.appeal(caseId);
        court.execute(caseId);

        vm.warp(maturesAt + lasts - 1);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotMatured.selector, maturesAt, maturesAt - 1));
        vm.prank(cold(2));
        vault.withdraw(id);
        vm.warp(maturesAt + lasts);
        vm.prank(cold(2));
        vault.withdraw(id);
    }

    function testFuzz_AnAppealIsPossibleInTheLastSecond(uint8 moment, uint16 length) public {
        uint32 lasts = 1 + (length % LONGEST_PAUSE);
        bytes32 caseId = quorate(a);
        vm.warp(T0 + (moment % 4));
        pause(ALL_AREAS, lasts);
        vm.warp(T0 + 3 + lasts);
        appealBy(cold(APPELLANT), caseId);
        isState(caseId, CaseState.Arbitrating);
    }

    // --- areas

    function test_APauseClosesItsOwnAreaOnly() public {
        pause(PAY_AREA, 50);
        stake(cold(50), 1 ether);
        eq(bonded(cold(50)), 1 ether, "stake comes in");
        vm.warp(T0 + 100);
        pause(STAKE_AREA, 50);
        postRecord(cheque(jobId, 0, 1, 2));
        eq(escrow.stepsPosted(jobId), 1, "records come in");
    }

    function test_PausedStakeMovesNowhereButOut() public {
        bytes32 caseId = quorate(a);
        vm.prank(cold(2));
        uint256 id = vault.requestUnbond(1 ether);
        (, uint64 maturesAt) = vault.getUnbond(cold(2), id);
        vm.prank(cold(2));
        market.exitSlot(jobId, 3);
        vm.warp(maturesAt);
        pause(STAKE_AREA, 50);

        vm.expectRevert(closed(STAKE_AREA, maturesAt + 50));
        court.execute(caseId);
        vm.expectRevert(closed(STAKE_AREA, maturesAt + 50));
        claimSlot(jobId, 6, 2);
        vm.expectRevert(closed(STAKE_AREA, maturesAt + 50));
        market.releaseSlot(jobId, 3, 0);
        vm.expectRevert(closed(STAKE_AREA, maturesAt + 50));
        vault.deposit(1);

        vm.prank(cold(2));
        eq(vault.withdraw(id), 1 ether, "matured stake leaves");
        vm.warp(maturesAt + 50);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Upheld);
    }

    function test_PausedPayTakesNoRecordsAndPaysWhatIsPromised() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 6 ether, 4 ether));
        vm.warp(T0 + 52);
        pause(PAY_AREA, 50);
        eq(draw(c, 1), 4 ether, "claims go on");
        vm.expectRevert(closed(PAY_AREA, T0 + 102));
        postRecord(cheque(jobId, 2, 7 ether, 4 ether));
        vm.expectRevert(closed(PAY_AREA, T0 + 102));
        market.postJob(terms(), "");
    }
}
