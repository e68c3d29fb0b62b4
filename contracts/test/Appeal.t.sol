// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobTerms} from "../interfaces/IJobMarket.sol";
import {Params} from "../interfaces/IMarketParams.sol";
import {IStakeVault, Lock, LockState} from "../interfaces/IStakeVault.sol";
import {Accusation, Arbitration, CaseState, IViolationCourt} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Who can appeal, when, and what with.
contract AppealTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function test_AnAppealLocksItsBondAndSuspendsTheVerdict() public {
        bytes32 caseId = quorate(a);
        (uint256 bond, uint256 fee) = court.quoteAppeal(jobId, a.kind);
        eq(bond, APPEAL_BOND, "bond");
        eq(fee, FEE, "fee");
        vm.warp(T0 + 1);
        appealBy(cold(APPELLANT), caseId);
        isState(caseId, CaseState.Arbitrating);
        eq(locked(cold(APPELLANT)), APPEAL_BOND, "locked");
        Arbitration memory d = court.getArbitration(caseId);
        eq(d.party, cold(APPELLANT), "appellant");
        eq(d.arbitrator, address(arbitrator), "arbitrator");
        eq(vault.getLock(d.bondLockId).amount, APPEAL_BOND, "bond lock");
        yes(d.bondOnly && d.signers == 0 && d.paid == 0, "nothing ruled yet");
        eq(d.bond, APPEAL_BOND, "bond");
        eq(d.fee, FEE, "fee");
        eq(d.since, T0 + 1, "since");
        eq(d.until, T0 + 9, "until");
        (uint256 job, address accused, address party) = court.partiesOf(caseId);
        eq(job, jobId, "job");
        eq(accused, cold(1), "accused");
        eq(party, cold(APPELLANT), "party");
        vm.warp(T0 + 4);
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        court.execute(caseId);
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        court.settleBond(caseId, 0);
    }

    function test_AppealInItsFirstSecond() public {
        appealBy(cold(APPELLANT), quorate(a));
    }

    function test_AppealInItsLastSecond() public {
        bytes32 caseId = quorate(a);
        vm.warp(T0 + 3);
        appealBy(cold(APPELLANT), caseId);
    }

    function test_NoAppealAfterItsWindow() public {
        bytes32 caseId = quorate(a);
        for (uint256 time = T0 + 4; time < T0 + 6; ++time) {
            vm.warp(time);
            vm.expectRevert(wrongState(caseId, CaseState.Upheld));
            appealBy(cold(APPELLANT), caseId);
        }
        isState(caseId, CaseState.Upheld);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Upheld);
        eq(uint8(court.getCase(caseId).ruling), uint8(Ruling.None), "no ruling");
    }

    function test_AppealNeedsAVerdictAndComesOnce() public {
        bytes32 caseId = court.caseIdOf(a);
        bytes memory unknown = abi.encodeWithSelector(IViolationCourt.UnknownCase.selector, caseId);
        vm.expectRevert(unknown);
        court.appeal(caseId);
        vm.expectRevert(unknown);
        court.execute(caseId);
        vm.expectRevert(unknown);
        court.partiesOf(caseId);
        vm.expectRevert(unknown);
        court.rule(caseId, Ruling.Upheld, 1);
        quorate(a);
        appealBy(cold(APPELLANT), caseId);
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        appealBy(cold(2), caseId);
        vm.warp(T0 + 8);
        vm.expectRevert(wrongState(caseId, CaseState.Inconclusive));
        appealBy(cold(2), caseId);
        court.execute(caseId);
        vm.expectRevert(wrongState(caseId, CaseState.Executed));
        appealBy(cold(2), caseId);
    }

    /// @dev Governance reaches only new jobs.
    function test_ParametersAndArbitratorAreThoseOfTheJob() public {
        bytes32 caseId = quorate(a);
        Params memory p = longParams();
        (p.arbitrationFee, p.appealShareBps, p.arbitrator) = (9 ether, 9_000, address(0xA5B1));
        (p.arbitration, p.unbonding, p.treasury) = (100, 115, address(0x7EA6));
        params.add(p);
        appealBy(cold(APPELLANT), caseId);
        Arbitration memory d = court.getArbitration(caseId);
        eq(d.bond, APPEAL_BOND, "bond");
        eq(d.arbitrator, address(arbitrator), "arbitrator");
        eq(d.until, T0 + 8, "until");
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        eq(credits(treasury), 35 ether, "treasury");
    }

    function test_AHotKeyAppealsForItsAccount() public {
        bytes32 caseId = quorate(a);
        appealBy(hot(1), caseId);
        eq(court.getArbitration(caseId).party, cold(1), "the account");
        eq(locked(cold(1)), SLOT_STAKE, "from its lock, though it has free stake");
    }

    function test_OthersNeedFreeStake() public {
        bytes32 caseId = quorate(a);
        vm.expectRevert(
            abi.encodeWithSelector(IStakeVault.InsufficientFreeStake.selector, cold(50), APPEAL_BOND, 0)
        );
        appealBy(cold(50), caseId);
        stake(cold(50), APPEAL_BOND);
        appealBy(cold(50), caseId); // no hot key is needed
        eq(locked(cold(50)), APPEAL_BOND, "locked");
    }

    function test_BannedOthersCannotAppeal() public {
        Accusation memory b = accuse(jobId, 3, 0, 1);
        bytes32 other = quorate(b);
        vm.warp(T0 + 4);
        court.execute(other); // worker 2 is banned
        bytes32 caseId = quorate(a);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(2)));
        appealBy(cold(2), caseId);
    }

    // --- the bond from the lock

    function test_WithoutFreeStakeTheAccusedPledgesItsLock() public {
        strip();
        bytes32 caseId = quorate(a);
        uint256 lockId = held(jobId, 0).lockId;
        appealBy(cold(1), caseId);
        eq(court.getArbitration(caseId).bondLockId, lockId, "no lock of its own");
        eq(vault.getLock(lockId).pledged, APPEAL_BOND, "pledged");
        eq(locked(cold(1)), SLOT_STAKE, "nothing more is locked");
    }

    function test_ThePledgeEndsWhereTheSlashBegins() public {
        deploy();
        Params memory p = longParams();
        p.submitterShareBps = 0;
        p.arbitrationFee = 44 ether - 3; // with the share of 6, all that the slash leaves, less what may be rounded
        begin(p);
        strip();
        appealBy(cold(1), quorate(a));
        eq(vault.getLock(held(jobId, 0).lockId).pledged, 50 ether - 3, "the bond just fits");
        // A job whose locks could not carry one is refused.
        JobTerms memory t = terms();
        p.arbitrationFee = 44 ether - 2;
        t.paramsVersion = params.add(p);
        vm.expectPartialRevert(IJobMarket.BadTerm.selector);
        market.postJob(t, "");
    }

    function test_AQuorumCannotOutnumberAWorkersAppeals() public {
        strip();
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 9 ether, 0));
        // The lock could pledge five bonds at once.
        for (uint256 i = 0; i < 6; ++i) {
            Accusation memory next = accuse(jobId, 0, 0, i + 1);
            bytes32 caseId = quorate(accuse(jobId, 0, 0, i));
            reportRefused(next, 7, reportOpen(caseId));
            appealBy(cold(1), caseId);
            reportRefused(next, 7, reportOpen(caseId));
            rules(caseId, Ruling.Overturned);
            reportRefused(next, 7, reportOpen(caseId));
            court.execute(caseId);
            settles(caseId);
        }
        vm.warp(T0 + 54);
        eq(draw(c, 0), 9 ether, "no cap stays");
        eq(bonded(cold(1)), SLOT_STAKE, "stake untouched");
        nothingStays();
    }

    function test_ASeatHasOneReportAtATime() public {
        bytes32 caseId = quorate(ofSeat(3, 1));
        reportBy(ofSeat(0, 1), 14); // seats share a queue of cases, but no lock
        reportRefused(ofSeat(3, 2), 7, reportOpen(caseId));
        appealBy(cold(104), caseId);
        decided(caseId, Ruling.Overturned);
        isState(quorate(ofSeat(3, 2)), CaseState.Appealable);
    }

    function test_OnlyAReportOfTheSameLockBlocksAReport() public {
        claimSlot(jobId, 6, 1);
        equivocation(6, 0);
        quorate(accuse(jobId, 6, 0, 1));
        complained();
        bytes32 caseId = quorate(a);
        complainBy(cold(2), a);
        equivocation(0, 0);
        reportRefused(accuse(jobId, 0, 0, 2), 7, reportOpen(caseId));
    }

    function test_AnExhaustedLockHoldsNoPledge() public {
        strip();
        bytes32 first = equivocation(0, 0);
        bytes32 late = quorate(a);
        court.execute(first);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(1)));
        appealBy(cold(1), late);
        vm.warp(T0 + 4);
        court.execute(late);
        eq(court.getCase(late).slashed, 0, "nothing left");
    }

    function test_OthersAppealForABannedAccused() public {
        bytes32 first = upheldComplaint(2);
        vm.warp(T0 + 2);
        bytes32 second = quorate(a);
        vm.warp(T0 + 4);
        court.execute(first);
        yes(vault.isBanned(cold(1)), "banned meanwhile");
        // The first took 50 of 100; the second asks for all that is left, so there is nothing to pledge.
        vm.expectPartialRevert(IStakeVault.Banned.selector);
        appealBy(cold(1), second);
        vm.warp(T0 + 5);
        appealBy(cold(APPELLANT), second); // but anyone may for it
        rules(second, Ruling.Overturned);
        court.execute(second);
        settles(second);
        eq(credits(cold(1)), 30 ether, "compensated all the same");
        eq(bonded(cold(1)), STAKE - ASK, "only the first case cost stake");
        eq(locked(cold(1)), 0, "the rest of the lock is free");
        nothingStays();
    }

    function test_ABannedAccusedPledgesFromALockThatIsWhole() public {
        deploy();
        Params memory p = longParams();
        p.slashBadComputeBps = 2_000;
        begin(p);
        bytes32 first = upheldComplaint(2);
        vm.warp(T0 + 2);
        bytes32 second = quorate(a);
        vm.warp(T0 + 4);
        court.execute(first); // 20 of 100
        appealBy(cold(1), second);
        yes(!court.getArbitration(second).bondOnly, "pledged: a banned account cannot lock");
        eq(vault.getLock(court.getCase(second).lockId).pledged, 5.4 ether, "fee 3, share 2.4");
    }

    /// @dev Other slashes leave what is pledged; slash and bond together never exceed the lock.
    function test_PledgedBondsOutliveOtherSlashes() public {
        strip();
        bytes32[3] memory ids = [upheldComplaint(2), upheldComplaint(3), quorate(a)];
        uint256 lockId = held(jobId, 0).lockId;
        appealBy(cold(1), ids[2]);
        vm.warp(T0 + 4);
        court.execute(ids[0]);
        eq(vault.getLock(lockId).amount, 50 ether, "half");
        court.execute(ids[1]);
        eq(court.getCase(ids[1]).slashed, 41 ether, "up to the pledge");
        eq(vault.getLock(lockId).amount, APPEAL_BOND, "the pledge stands");
        rules(ids[2], Ruling.Upheld);
        court.execute(ids[2]);
        eq(court.getCase(ids[2]).slashed, 0, "nothing else is left");
        Lock memory l = vault.getLock(lockId);
        yes(l.state == LockState.Released && l.amount == 0, "all of it is gone");
        eq(bonded(cold(1)), 0, "the whole lock, not more");
        settles(ids[2]);
        eq(credits(address(arbitrator)), 3 * FEE, "each fee came in whole");
        eq(court.getCase(ids[2]).rewardEach, 2 ether, "the share of the bond");
        nothingStays();
    }
}
