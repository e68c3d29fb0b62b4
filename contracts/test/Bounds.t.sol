// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobMarket, JobTerms} from "../interfaces/IJobMarket.sol";
import {IMarketParams, Params} from "../interfaces/IMarketParams.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice Every bound of a parameter set and of a job's terms, at its edge and one beyond.
contract BoundsTest is MarketFixture {
    uint256 internal constant YEAR = 365 days;

    function setUp() public {
        deploy();
    }

    function refused(Params memory p, string memory name, uint256 low, uint256 high, uint256 had) internal {
        vm.expectRevert(abi.encodeWithSelector(IMarketParams.OutOfBounds.selector, name, low, high, had));
        params.add(p);
    }

    function test_TimesAreAtLeastASecondAndAtMostAYear() public {
        Params memory p = localParams();
        p.evidenceTail = 0;
        refused(p, "evidenceTail", 1, YEAR, 0);
        (p.evidenceTail, p.standstill) = (1, uint32(YEAR + 1));
        refused(p, "standstill", 1, YEAR, YEAR + 1);
        (p.standstill, p.appeal) = (1, 0);
        refused(p, "appeal", 1, YEAR, 0);
        (p.appeal, p.arbitration) = (1, 0);
        refused(p, "arbitration", 1, YEAR, 0);
        (p.arbitration, p.margin) = (1, 0);
        refused(p, "margin", 1, YEAR, 0);
        (p.margin, p.objectionWindow) = (1, 0);
        refused(p, "objectionWindow", 1, YEAR, 0);
        (p.objectionWindow, p.exitNotice) = (1, uint32(YEAR + 1));
        refused(p, "exitNotice", 0, YEAR, YEAR + 1);
        (p.exitNotice, p.unbonding) = (0, 5);
        params.add(p);
    }

    function test_ADrawHasTimeAndOldStakeCannotHaveLeft() public {
        Params memory p = localParams();
        p.stakeAge = 0;
        refused(p, "stakeAge", 1, 17, 0);
        p.stakeAge = 18;
        refused(p, "stakeAge", 1, 17, 18);
        (p.stakeAge, p.candidacy) = (17, 0);
        refused(p, "candidacy", 1, 7 days, 0);
        (p.candidacy, p.drawWindow) = (7 days, 7 days + 1);
        refused(p, "drawWindow", 1, 7 days, 7 days + 1);
        p.drawWindow = 7 days;
        params.add(p);
    }

    /// @dev Unbonding is longer than each window in which the stake may still be wanted, and all of them together.
    function test_UnbondingOutlastsEveryWindow() public {
        Params memory p = localParams();
        (p.evidenceTail, p.appeal, p.arbitration, p.margin) = (210, 3_000, 40_000, 500_000);
        p.unbonding = 543_209;
        vm.expectRevert(abi.encodeWithSelector(IMarketParams.UnbondingTooShort.selector, 543_210, 543_209));
        params.add(p);
        p.unbonding = 543_210;
        params.add(p);
    }

    function test_SharesOfASlashLeaveTheTreasuryItsFloor() public {
        Params memory p = localParams();
        p.submitterShareBps = 4_001;
        refused(p, "submitterShareBps", 0, 4_000, 4_001);
        (p.submitterShareBps, p.verifierShareBps) = (0, 7_001);
        refused(p, "verifierShareBps", 0, 7_000, 7_001);
        (p.submitterShareBps, p.verifierShareBps) = (4_000, 3_001);
        refused(p, "verifierShareBps + submitterShareBps", 0, 7_000, 7_001);
        (p.treasuryFloorBps, p.verifierShareBps) = (2_999, 3_000);
        refused(p, "treasuryFloorBps", 3_000, 10_000, 2_999);
        (p.submitterShareBps, p.verifierShareBps, p.treasuryFloorBps) = (4_000, 3_000, 3_000);
        params.add(p);
    }

    function test_EveryOffenceCostsSomethingAndNoMoreThanTheLock() public {
        Params memory p = localParams();
        p.slashBadComputeBps = 0;
        refused(p, "slashBadComputeBps", 1, 9_090, 0);
        (p.slashBadComputeBps, p.slashBadAggregateBps) = (1, 0);
        refused(p, "slashBadAggregateBps", 1, 9_090, 0);
    }

    /// @dev Nine tenths of a lock and an appeal that risks a tenth of them come to 99 %: the fee has to fit, too.
    function test_ASlashLeavesRoomForAnAppeal() public {
        Params memory p = localParams();
        p.slashBadComputeBps = 9_091;
        refused(p, "slashBadComputeBps", 1, 9_090, 9_091);
        (p.slashBadComputeBps, p.slashBadAggregateBps) = (9_090, 9_091);
        refused(p, "slashBadAggregateBps", 1, 9_090, 9_091);
        p.slashBadAggregateBps = 9_090;
        params.add(p);
    }

    /// @dev A fee of 6 and the appeal's tenth of the slash: 0.45 L >= 6 is not enough, the reporter's and the treasury's 60 %
    /// of the slash must pay it, too: 0.3 L >= 6.
    function test_AStakeCarriesAFairCase() public {
        Params memory p = localParams();
        (p.arbitrationFee, p.minSlotStake, p.minSeatStake) = (6 ether, 1, 1);
        JobTerms memory t = terms();
        (t.paramsVersion, t.slotStake, t.budget) = (params.add(p), 20 ether, 1);
        refused(t, "slotStake", 20 ether + 10, type(uint96).max, 20 ether);
        (t.slotStake, t.seatStake) = (20 ether + 10, 20 ether + 9);
        refused(t, "seatStake", 20 ether + 10, type(uint96).max, 20 ether + 9);
        t.seatStake = 20 ether + 10;
        params.requireTerms(t, uint64(T0));
    }

    function test_SharesOfBondsAndFees() public {
        Params memory p = localParams();
        p.feeBps = 2_001;
        refused(p, "feeBps", 0, 2_000, 2_001);
        (p.feeBps, p.gammaBps) = (2_000, 9_999);
        refused(p, "gammaBps", 10_000, 50_000, 9_999);
        (p.gammaBps, p.kappaBps) = (10_000, 50_001);
        refused(p, "kappaBps", 0, 50_000, 50_001);
        (p.kappaBps, p.appealShareBps) = (0, 0);
        refused(p, "appealShareBps", 1, 10_000, 0);
        p.appealShareBps = 1;
        params.add(p);
    }

    function test_SomebodyIsPaidAndSomethingIsAtStake() public {
        Params memory p = localParams();
        p.treasury = address(0);
        refused(p, "treasury", 1, type(uint160).max, 0);
        (p.treasury, p.arbitrator) = (treasury, address(0));
        refused(p, "arbitrator", 1, type(uint160).max, 0);
        (p.arbitrator, p.arbitrationFee) = (address(arbitrator), 0);
        refused(p, "arbitrationFee", 1, type(uint96).max, 0);
        (p.arbitrationFee, p.minBond) = (1, 0);
        refused(p, "minBond", 1, type(uint96).max, 0);
        (p.minBond, p.minSlotStake) = (1, 0);
        refused(p, "minSlotStake", 1, type(uint96).max, 0);
        (p.minSlotStake, p.minSeatStake) = (1, 0);
        refused(p, "minSeatStake", 1, type(uint96).max, 0);
    }

    function test_VersionsRunFromOne() public {
        vm.expectRevert(abi.encodeWithSelector(IMarketParams.UnknownVersion.selector, 0, 1));
        params.get(0);
        vm.expectRevert(abi.encodeWithSelector(IMarketParams.UnknownVersion.selector, 2, 1));
        params.get(2);
    }

    // --- a job's terms

    function refused(JobTerms memory t, string memory name, uint256 low, uint256 high, uint256 had) internal {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.BadTerm.selector, name, low, high, had));
        params.requireTerms(t, uint64(T0));
    }

    function test_TermsOfAJobAtTheirEdges() public {
        JobTerms memory t = terms();
        t.stages = 0;
        refused(t, "stages", 1, 128, 0);
        (t.stages, t.replicas, t.numSeats) = (1, 257, 15);
        refused(t, "replicas", 1, 256, 257);
        (t.stages, t.replicas, t.numSeats, t.quorum) = (128, 1, 33, 33);
        refused(t, "numSeats", 1, 32, 33);
        (t.numSeats, t.quorum) = (30, 20);
        refused(t, "quorum", 21, 30, 20); // exactly two thirds
        (t.quorum, t.budget) = (21, 0);
        refused(t, "budget", 1, type(uint96).max, 0);
        (t.budget, t.plannedSeconds) = (BUDGET, 0);
        refused(t, "plannedSeconds", 1, 90 days, 0);
        (t.plannedSeconds, t.claimDeadline) = (200, uint64(T0 + 5));
        refused(t, "claimDeadline", T0 + 6, T0 + 30 days, T0 + 5); // a draw takes 2 + 2 + 2
        t.claimDeadline = uint64(T0 + 6);
        params.requireTerms(t, uint64(T0));
    }

    /// @dev A slot is paid at most 2 x 500 x 4 / 100 = 40 within an evidence tail, all slots together; five times that
    /// over 7 slots is 28.57..., rounded up.
    function test_ASlotStakesMoreThanItCanBePaidInATail() public {
        Params memory p = localParams();
        p.kappaBps = 50_000;
        JobTerms memory t = terms();
        (t.paramsVersion, t.stages, t.replicas) = (params.add(p), 7, 1);
        (t.budget, t.plannedSeconds) = (500 ether, 100);
        uint256 least = uint256(200 ether) / 7 + 1;
        t.slotStake = uint128(least - 1);
        refused(t, "slotStake", least, type(uint96).max, least - 1);
        t.slotStake = uint128(least);
        params.requireTerms(t, uint64(T0));
    }

    function test_AQuorumStakesTheWholeBudget() public {
        JobTerms memory t = terms();
        (t.budget, t.seatStake) = (600 ether + 1, 200 ether);
        refused(t, "seatStake", 200 ether + 1, type(uint96).max, 200 ether);
        t.budget = 600 ether;
        params.requireTerms(t, uint64(T0));
    }
}
