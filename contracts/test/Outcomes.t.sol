// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobState, SlotState} from "../interfaces/IJobMarket.sol";
import {Params} from "../interfaces/IMarketParams.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {CaseState, IViolationCourt} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Where every base unit goes, outcome by outcome.
contract OutcomesTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function fees(bytes32 caseId, uint8 signers) internal {
        for (uint8 i = 0; i < signers; ++i) arbitrator.settleFee(caseId, i);
        eq(credits(address(arbitrator)), 0, "the arbitrator keeps nothing");
    }

    // --- Upheld

    function test_UpheldAfterAnAppealOfSomebodyElse() public {
        bytes32 caseId = appealed();
        rules(caseId, Ruling.Upheld);
        isState(caseId, CaseState.Upheld);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Upheld);
        eq(uint8(court.getCase(caseId).ruling), uint8(Ruling.Upheld), "ruling");
        settles(caseId);
        fees(caseId, 2);
        eq(bonded(cold(1)), STAKE - ASK, "slashed");
        yes(vault.isBanned(cold(1)), "banned");
        eq(bonded(cold(APPELLANT)), STAKE - APPEAL_BOND, "the appellant lost its bond");
        eq(locked(cold(APPELLANT)), 0, "and nothing is locked");
        eq(credits(cold(101)), 5 ether + 2 ether, "slash and bond, a third each");
        eq(credits(cold(102)), 5 ether + 2 ether, "slash and bond, a third each");
        eq(credits(panel()[0]), FEE / 2, "panel");
        eq(credits(panel()[1]), FEE / 2, "panel");
        eq(credits(treasury), 35 ether, "treasury");
        eq(court.getCase(caseId).slashed, ASK, "the slash alone");
        nothingStays();
    }

    function test_UpheldAfterAnAppealFromTheLock() public {
        strip();
        bytes32 caseId = quorate(a);
        appealBy(cold(1), caseId);
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        settles(caseId);
        fees(caseId, 2);
        eq(bonded(cold(1)), SLOT_STAKE - ASK - APPEAL_BOND, "slash and bond out of one lock");
        eq(locked(cold(1)), 0, "the rest is free");
        eq(credits(cold(101)), 7 ether, "reward");
        eq(credits(treasury), 35 ether, "treasury");
        eq(credits(panel()[0]), FEE / 2, "panel");
        eq(court.getCase(caseId).slashed, ASK, "severity alone");
        nothingStays();
    }

    function test_DustGoesToTheTreasury() public {
        deploy();
        Params memory p = longParams();
        (p.appealShareBps, p.arbitrationFee) = (1_000, 2 ether); // three cannot share 5, nor 2
        begin(p);
        bytes32 caseId = appealed();
        arbitrator.submitRuling(caseId, Ruling.Upheld, verdicts(caseId, Ruling.Upheld, 3));
        court.execute(caseId);
        settles(caseId);
        fees(caseId, 3);
        eq(credits(cold(101)), 5 ether + 5 ether / uint256(3), "a third each");
        eq(credits(panel()[2]), 2 ether / uint256(3), "a third each");
        eq(credits(treasury), 35 ether + 4, "two base units of each division");
        nothingStays();
    }

    function test_UpheldAfterAComplaintPaysItsPartyTheWholeReward() public {
        bytes32 caseId = complained();
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Upheld);
        settles(caseId);
        fees(caseId, 2);
        eq(bonded(cold(1)), STAKE - ASK, "slashed");
        eq(bonded(cold(101)), STAKE, "whole");
        eq(seatPledged(0), 0, "the bond is back");
        eq(credits(cold(101)), 15 ether, "the whole reporters' share");
        eq(credits(treasury), 35 ether - FEE, "the accused paid the fee");
        nothingStays();
    }

    /// @dev Another case may have taken the lock: then the fee comes from what the reporter brought for it.
    function test_FeeOfAComplaintWhenTheLockIsEmpty() public {
        bytes32 earlier = equivocation(0, 1);
        bytes32 caseId = complained();
        court.execute(earlier);
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        eq(court.getCase(caseId).slashed, 0, "nothing left");
        eq(credits(address(arbitrator)), FEE, "the fee all the same");
        eq(bonded(cold(101)), STAKE - FEE, "from the reporter");
        settles(caseId);
        settles(earlier);
        nothingStays();
    }

    function test_FeeOfAComplaintFromSlashAndBond() public {
        deploy();
        Params memory p = longParams();
        p.submitterShareBps = 0;
        p.arbitrationFee = 40 ether; // above what the treasury gets of 50
        begin(p);
        bytes32 caseId = complained();
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        settles(caseId);
        eq(credits(address(arbitrator)), 40 ether, "whole");
        eq(credits(treasury), 0, "its part first");
        eq(bonded(cold(101)), STAKE - 5 ether, "then the reporter");
        nothingStays();
    }

    // --- Overturned

    function test_OverturnedRestoresTheAccused() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        vm.warp(T0 + 52);
        bytes32 caseId = appealed();
        rules(caseId, Ruling.Overturned);
        isState(caseId, CaseState.Overturned);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Overturned);
        eq(bonded(cold(1)), STAKE, "stake untouched");
        eq(locked(cold(1)), SLOT_STAKE, "and at work");
        eq(held(jobId, 0).account, cold(1), "the slot is its own");
        yes(!vault.isBanned(cold(1)), "not banned");
        eq(bonded(cold(APPELLANT)), STAKE, "the appellant has its bond back");
        eq(locked(cold(APPELLANT)), 0, "whole");
        eq(draw(c, 0), 5 ether, "the cap on its pay is gone");
        eq(credits(cold(1)), 0, "compensation comes with the bonds");
        court.settleBond(caseId, 1);
        eq(credits(cold(1)), 10 ether, "half of the first bond");
        arbitrator.settleFee(caseId, 0);
        eq(credits(panel()[0]), 0.5 ether, "a member may draw in parts");
        settles(caseId);
        fees(caseId, 2);
        eq(credits(cold(1)), 30 ether, "half of the pot");
        eq(credits(panel()[0]), FEE / 2, "panel");
        eq(credits(panel()[1]), FEE / 2, "panel");
        eq(credits(treasury), 27 ether, "the rest");
        eq(bonded(cold(101)), STAKE - REPORT_BOND, "lost");
        eq(bonded(cold(102)), STAKE - REPORT_BOND, "lost");
        eq(credits(cold(101)), 0, "no reward");
        nothingStays();
    }

    function test_OverturnedAfterAnAppealFromTheLock() public {
        strip();
        bytes32 caseId = quorate(a);
        appealBy(cold(1), caseId);
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        settles(caseId);
        fees(caseId, 2);
        eq(bonded(cold(1)), SLOT_STAKE, "stake untouched");
        eq(credits(cold(1)), 30 ether, "compensated");
        eq(credits(treasury), 27 ether, "the rest");
        nothingStays();
    }

    function test_OverturnedAfterAComplaint() public {
        bytes32 caseId = complained();
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        settles(caseId);
        fees(caseId, 2);
        eq(bonded(cold(101)), STAKE - ASK - FEE, "all that it risked");
        eq(credits(cold(1)), 26.5 ether, "half of the bond of 53");
        eq(credits(treasury), 23.5 ether, "the rest");
        eq(bonded(cold(1)), STAKE, "stake untouched");
        eq(held(jobId, 0).account, cold(1), "the slot is its own");
        nothingStays();
    }

    function test_UnservedEndsLikeOverturned() public {
        bytes32 caseId = appealed();
        vm.warp(T0 + 2);
        rules(caseId, Ruling.Unserved);
        isState(caseId, CaseState.Overturned);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Overturned);
        eq(uint8(court.getCase(caseId).ruling), uint8(Ruling.Unserved), "ruling");
        settles(caseId);
        fees(caseId, 2);
        eq(credits(cold(1)), 30 ether, "compensated");
        nothingStays();
    }

    function test_TheFeeComesBeforeTheAccused() public {
        deploy();
        Params memory p = longParams();
        (p.appealShareBps, p.submitterShareBps) = (100, 0);
        p.arbitrationFee = 48 ether; // 16 of each bond of 20
        begin(p);
        bytes32 caseId = appealed();
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        settles(caseId);
        fees(caseId, 2);
        eq(credits(cold(1)), 12 ether, "what the fee leaves");
        eq(credits(panel()[0]), 24 ether, "panel");
        eq(credits(treasury), 0, "nothing");
        nothingStays();
    }

    // --- Inconclusive

    function test_InconclusiveAfterAQuorumCostsNoStake() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        vm.warp(T0 + 52);
        bytes32 caseId = appealed();
        vm.warp(T0 + 60);
        isState(caseId, CaseState.Inconclusive);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Inconclusive);
        settles(caseId);
        eq(bonded(cold(1)), STAKE, "stake");
        eq(locked(cold(1)), 0, "its lock is free");
        yes(!vault.isBanned(cold(1)), "not banned");
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Vacant), "terminated");
        eq(held(jobId, 0).nonce, 1, "next nonce");
        for (uint256 i = 101; i <= 103; ++i) eq(bonded(cold(i)), STAKE, "bonds return whole");
        eq(bonded(cold(APPELLANT)), STAKE, "the appeal bond too");
        eq(credits(treasury) + credits(address(arbitrator)) + credits(cold(1)), 0, "nobody gets anything");
        eq(draw(c, 0), 0, "the cap on its pay stays");
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.Expelled.selector, jobId, cold(1)));
        claimSlot(jobId, 0, 1); // it would work without pay
        nothingStays();
    }

    function test_InconclusiveAfterAComplaintChangesNothing() public {
        bytes32 caseId = complained();
        vm.warp(T0 + 8);
        court.execute(caseId); // times out by itself
        isOutcome(caseId, CaseState.Inconclusive);
        settles(caseId);
        eq(held(jobId, 0).account, cold(1), "the slot is its own");
        eq(bonded(cold(101)), STAKE, "whole");
        eq(seatPledged(0), 0, "free");
        eq(bonded(cold(1)), STAKE, "stake");
        nothingStays();
    }

    function test_InconclusiveReturnsAPledge() public {
        strip();
        bytes32 caseId = quorate(a);
        appealBy(cold(1), caseId);
        vm.warp(T0 + 8);
        court.execute(caseId);
        settles(caseId);
        eq(bonded(cold(1)), SLOT_STAKE, "whole");
        eq(locked(cold(1)), 0, "free");
        nothingStays();
    }

    function test_TimeOutAtTheEdge() public {
        bytes32 caseId = appealed();
        vm.warp(T0 + 7);
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        court.execute(caseId);
        vm.warp(T0 + 8);
        isState(caseId, CaseState.Inconclusive);
        court.execute(caseId);
    }

    // --- once, and whatever else happens

    function test_EachCallWorksOnce() public {
        Ruling[3] memory rulings = [Ruling.Overturned, Ruling.Upheld, Ruling.None];
        for (uint32 i = 0; i < 3; ++i) {
            a = accuse(jobId, 0, i < 2 ? 0 : 1, i);
            if (i == 2) {
                join(3);
                claimSlot(jobId, 0, 3);
                a = accuse(jobId, 0, 1, i);
            }
            bytes32 caseId = appealed();
            if (rulings[i] == Ruling.None) vm.warp(block.timestamp + 8);
            else rules(caseId, rulings[i]);
            vm.expectPartialRevert(IViolationCourt.WrongCaseState.selector);
            court.settleBond(caseId, 0);
            court.execute(caseId);
            vm.expectRevert(
                abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Executed)
            );
            court.execute(caseId);
            settles(caseId);
            vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NoBond.selector, caseId, 0));
            court.settleBond(caseId, 0);
        }
        nothingStays();
    }

    function test_ACaseEndsWhileALaterOneIsInArbitration() public {
        bytes32 earlier = upheldComplaint(2);
        bytes32 later = appealed();
        vm.warp(T0 + 4);
        court.execute(earlier); // the slot is terminated, the account banned
        join(3);
        claimSlot(jobId, 0, 3);
        rules(later, Ruling.Overturned);
        court.execute(later);
        settles(later);
        eq(bonded(cold(1)), STAKE - ASK, "the earlier alone");
        eq(credits(cold(1)), 30 ether, "compensated for the later");
        eq(locked(cold(1)), 0, "free");
        eq(held(jobId, 0).account, cold(3), "the successor is untouched");
        eq(market.getJob(jobId).openCases, 0, "no open case");
        nothingStays();
    }

    function test_AnExitWaitsForTheArbitration() public {
        vm.prank(cold(1));
        market.exitSlot(jobId, 0);
        bytes32 caseId = appealed();
        vm.warp(T0 + 7);
        vm.expectPartialRevert(bytes4(keccak256("LockOnHold(uint256,uint256)")));
        market.releaseSlot(jobId, 0, 0);
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        market.releaseSlot(jobId, 0, 0);
        eq(locked(cold(1)), 0, "gone");
    }

    function test_ASeatIsReleasedAfterItsBondsAreSettled() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        bytes32 caseId = appealed();
        vm.warp(T0 + 4);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CasesOpen.selector, jobId, 1));
        market.settleJob(jobId);
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Terminated), "for good");
        market.settleJob(jobId);
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Settled), "settled");
        vm.expectPartialRevert(IStakeVault.LockPledged.selector);
        registry.releaseSeat(jobId, 0);
        settles(caseId);
        for (uint8 i = 0; i < 4; ++i) registry.releaseSeat(jobId, i);
        fees(caseId, 2);
        eq(credits(cold(101)), 7 ether, "reward");
        nothingStays();
    }

    function bans(address who) internal {
        vm.prank(address(court));
        vault.ban(who);
    }

    /// @dev Whatever parties do meanwhile, and whatever happens to them elsewhere, the end comes.
    function test_NothingThatPartiesDoStopsTheEnd() public {
        Ruling[3] memory rulings = [Ruling.Upheld, Ruling.Overturned, Ruling.None];
        for (uint256 i = 0; i < 6; ++i) {
            deploy();
            begin(longParams());
            bool lone = i > 2;
            bytes32 caseId = lone ? complained() : appealed();
            if (rulings[i % 3] != Ruling.None) rules(caseId, rulings[i % 3]);
            address[4] memory parties = [cold(1), cold(101), cold(102), cold(APPELLANT)];
            vm.prank(cold(1));
            market.exitSlot(jobId, 0);
            for (uint256 j = 0; j < 4; ++j) {
                (, , uint256 free, , , ) = vault.stakeOf(parties[j]);
                vm.startPrank(parties[j]);
                vault.requestUnbond(free);
                vault.revokeSigner();
                vm.stopPrank();
                bans(parties[j]);
            }
            vm.warp(block.timestamp + 8);
            court.execute(caseId);
            settles(caseId);
            isOutcome(
                caseId,
                i % 3 == 0 ? CaseState.Upheld : i % 3 == 1 ? CaseState.Overturned : CaseState.Inconclusive
            );
            if (rulings[i % 3] != Ruling.None) fees(caseId, 2);
            nothingStays();
        }
    }

    function test_AnAcquittalLeavesTheCapOfAnotherCase() public {
        claimSlot(jobId, 6, 1);
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 9 ether, 7 ether));
        bytes32 first = reported(a, 4 ether);
        bytes32 second = reported(accuse(jobId, 6, 0, 2), 6 ether);
        appealBy(cold(1), second);
        vm.warp(T0 + 54);
        court.execute(first);
        decided(second, Ruling.Overturned);
        eq(draw(c, 0), 4 ether, "what it had earned before the offence");
    }

    /// @dev All that the parties lose is what the others get, whatever the numbers.
    function testFuzz_EveryOutcomeAddsUp(
        uint96 feeSeed,
        uint16 share,
        uint16 severity,
        uint8 dice,
        bool lone
    ) public {
        deploy();
        Params memory p = longParams();
        p.appealShareBps = 1 + (share % 10_000);
        p.slashBadComputeBps = 1 + (severity % 4_999);
        p.slashBadAggregateBps = p.slashBadComputeBps; // so that the seats' stakes can carry it too
        // As much as the slot's stake can carry.
        uint256 ask = (SLOT_STAKE * p.slashBadComputeBps) / 10_000;
        uint256 room = SLOT_STAKE - ask - (ask * p.appealShareBps) / 10_000;
        p.arbitrationFee = uint128(1 + (feeSeed % ((room < (ask * 6) / 10 ? room : (ask * 6) / 10) - 10)));
        p.gammaBps = 10_001;
        begin(p);
        uint256 before = everything();
        bytes32 caseId;
        if (lone) caseId = complained();
        else if (dice & 1 == 0) caseId = appealed();
        else {
            caseId = reportBy(a, 15);
            appealBy(cold(APPELLANT), caseId);
        }
        Ruling ruling = dice & 2 == 0 ? Ruling.Upheld : Ruling.Overturned;
        uint8 signers = dice & 4 == 0 ? 2 : 3;
        if (dice & 24 == 0) vm.warp(block.timestamp + 8);
        else arbitrator.submitRuling(caseId, ruling, verdicts(caseId, ruling, signers));
        court.execute(caseId);
        settles(caseId);
        if (court.getArbitration(caseId).paid != 0) fees(caseId, signers);
        eq(everything(), before, "nothing is lost, nothing made");
        if (court.getCase(caseId).outcome != CaseState.Upheld) yes(bonded(cold(1)) == STAKE, "stake");
        yes(court.getCase(caseId).slashed <= court.getCase(caseId).slashAsk, "slash <= severity");
        nothingStays();
    }

    function everything() internal view returns (uint256 sum) {
        address[11] memory who = [
            cold(1),
            cold(101),
            cold(102),
            cold(103),
            cold(104),
            cold(APPELLANT),
            treasury,
            submitter,
            panel()[0],
            panel()[1],
            panel()[2]
        ];
        for (uint256 i = 0; i < who.length; ++i) sum += bonded(who[i]) + credits(who[i]);
    }
}
